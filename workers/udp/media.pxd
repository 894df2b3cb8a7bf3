cimport cython

cdef int _MAX_RESPONSES_PER_READ

@cython.final
cdef class MediaRelaySockets:
    cdef object _socket_opened_callback
    cdef dict _fd_by_relay_address, _relay_address_by_fd
    cdef public object on_port_closed
    cdef readonly dict socket_by_fd
    cpdef send(self, str relay_address, bytes datagram)
    @cython.locals(_=int)
    cpdef receive(self, object fd, object client, object core)
