"""Cython declarations for `Address`."""

cimport cython


@cython.final
cdef class Address:
    cdef readonly bytes host
    cdef readonly int port
    cdef readonly bytes sockaddr
    cdef readonly bytes hostport
    cdef readonly bint is_v6
    cdef readonly bint is_unicast
    cdef readonly bytes via_rport_received_params
    cdef readonly int transport
    cdef readonly unsigned long long flow
    cdef readonly bytes tls_server_name
    cdef readonly bytes hostport_with_uri_params
    cdef public bytes via_flow_param


cdef dict _cache_by_text
cdef list _cache_by_sockaddr
cdef unsigned int _slot_hashes[8192]  # twice _MAX_CACHED_ADDRESSES
cdef unsigned int _MAX_CACHED_ADDRESSES, _HASH_MULTIPLIER, _HASH_MASK
cdef bytearray _ipv4_sockaddr_buffer

@cython.locals(address=Address, text=bytes, raw=bytes)
cpdef Address parse_address(bytes host, int port)
@cython.locals(index=int, byte=int, number=int, offset=int)
cdef int pack_ipv4_sockaddr(const unsigned char *text, int start, int end, unsigned char *raw, Py_ssize_t at) noexcept
@cython.locals(raw="unsigned char *", address=Address, start=int)
cpdef Address parse_ipv4_hostport(bytes hostport)
@cython.locals(address=Address, slot=int, key="unsigned int", word=int, p="const unsigned char *", index=Py_ssize_t)
cpdef Address address_from_sockaddr(bytes raw)
cpdef Address address_with_transport(
    Address address, int transport, unsigned long long flow=*, bytes name=*
)
cpdef Address parse_hostport_with_uri_params(bytes uri_target)
cdef bytes _ipv6_sockaddr(str text, int port)
@cython.locals(address=Address, family=int, bracketed=bytes, tail=bytes)
cdef Address _build_address(bytes raw)
cdef _parse_transport_suffix(Address address, bytes suffix)
