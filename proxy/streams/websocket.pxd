cimport cython

from proxy.sip.grammar cimport Bytes

cdef int _FIN_BIT, _MASKED_BIT, _CONTROL_OPCODE_BIT, MAX_MESSAGE_BYTES


cpdef bytes build_frame(int opcode, bytes payload)
@cython.locals(unmasked=bytearray, buffer="unsigned char *", key=Bytes, i=Py_ssize_t)
cpdef bytes _unmask_payload(bytes payload, bytes mask)


@cython.final
cdef class WebSocketFrameReader:
    cdef bytearray partial_frame
    cdef Py_ssize_t min_bytes_for_next_parse
    cdef int fragmented_message_opcode
    cdef list fragments
    cdef Py_ssize_t total_fragment_size
    cdef readonly int close_code
    @cython.locals(frames=list, i=Py_ssize_t, end=Py_ssize_t, consumed=Py_ssize_t)
    cpdef list feed(self, bytes data)
    @cython.locals(p=Bytes, available=Py_ssize_t, size=Py_ssize_t, head=Py_ssize_t, payload=bytes)
    cdef Py_ssize_t _parse_frame(
        self, bytes data, Py_ssize_t start, Py_ssize_t end, list results
    ) except -1
    cdef _on_frame(self, int opcode, bint is_final, bytes payload, list results)
    cdef int _fail(self, int close_code) except -1
