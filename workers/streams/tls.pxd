cimport cython

from proxy.sip.grammar cimport Bytes

cdef object _incoming_bio, _outgoing_bio


@cython.final
cdef class TlsLayer:
    cdef object _wrapper
    cdef readonly object ssl_object
    cdef bint is_input_at_record_boundary
    cdef readonly bytes pending_output
    cdef readonly bint is_peer_closed
    cpdef bytes do_handshake(self, bytes data)
    @cython.locals(plaintext=bytes, chunk=bytes, size=Py_ssize_t, is_single_record=bint)
    cpdef bytes decrypt(self, bytes data)
    @cython.locals(p=Bytes, offset=Py_ssize_t, count=int, size=Py_ssize_t)
    cdef bint _is_single_record(self, bytes data) except *
    cpdef bytes encrypt(self, bytes data)
    cpdef bytes build_close_notify_alert(self)
