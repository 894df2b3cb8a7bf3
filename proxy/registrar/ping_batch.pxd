cimport cython

from proxy.shm.packed cimport get_u16, get_u32, put_u16, put_u32
from proxy.sip.address cimport Address, address_from_sockaddr, pack_ipv4_sockaddr, parse_address
from proxy.sip.bytes_builder cimport BytesBuilder

cdef int LISTENER_OFFSET, SOCKADDR_SIZE_OFFSET, SOCKADDR_OFFSET
cdef bytes _IPV4_ENTRY_HEAD

@cython.final
cdef class PingBatch:
    cdef BytesBuilder builder
    cdef readonly Py_ssize_t count, unsent_offset, end_offset
    cdef clear(self)
    @cython.locals(builder=BytesBuilder, offset=Py_ssize_t)
    cdef bint begin_entry(self, int listener, const unsigned char *text, int start, int end) except -1
    cdef end_entry(self)
    cpdef int listener_at(self, Py_ssize_t offset) noexcept

cdef Address _parse_udp_address(bytes received)
