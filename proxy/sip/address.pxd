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
cdef dict _cache_by_sockaddr
cdef list _recent_address_cache
cdef bytearray _ipv4_sockaddr_buffer

@cython.locals(address=Address, text=bytes, raw=bytes)
cpdef Address parse_address(bytes host, int port)
@cython.locals(raw="unsigned char *", address=Address, index=int, byte=int, number=int, start=int, offset=int)
cpdef Address parse_ipv4_hostport(bytes hostport)
@cython.locals(address=Address, slot="unsigned int", p="const unsigned char *", size=Py_ssize_t)
cpdef Address address_from_sockaddr(bytes raw)
cpdef Address address_with_transport(
    Address address, int transport, unsigned long long flow=*, bytes name=*
)
cpdef Address parse_hostport_with_uri_params(bytes uri_target)
cdef bytes _ipv6_sockaddr(str text, int port)
@cython.locals(address=Address, family=int, bracketed=bytes, tail=bytes)
cdef Address _build_address(bytes raw)
cdef _parse_transport_suffix(Address address, bytes suffix)
