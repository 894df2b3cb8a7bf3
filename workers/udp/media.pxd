cimport cython

@cython.final
cdef class MediaRelaySockets:
    cdef object _watch_socket
    cdef dict _socket_by_relay_address
    cdef readonly dict socket_by_fd
    cdef bytearray _buffer
    cpdef send(self, str relay_address, bytes datagram)
    @cython.locals(_=int, size=Py_ssize_t, p="const unsigned char *")
    cpdef receive(self, object fd, object client, object core)
