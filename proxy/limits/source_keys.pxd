cimport cython
from libc.stdint cimport uint64_t

cdef uint64_t _IPV4_SOURCE_KEY_PREFIX, _V4_MAPPED_PREFIX, _SOURCE_KEY_FOR_ALL_ZERO_IPV6_PREFIX
cdef int _AF_INET6

@cython.locals(p="const unsigned char *", prefix=uint64_t)
cpdef uint64_t source_key_from_sockaddr(bytes sockaddr) except 0
@cython.locals(number=uint64_t, i=int)
cdef uint64_t _read_big_endian(const unsigned char *p, int start, int end) noexcept


@cython.final
cdef class TrustedNetworks:
    cdef list _source_key_ranges
