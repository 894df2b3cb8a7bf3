cimport cython

from proxy.sip.address cimport Address, parse_address
from proxy.sip.uri cimport Uri, parse_uri

cdef int SIP_PORT


@cython.final
cdef class NextHop:
    cdef readonly bytes host, transport
    cdef readonly int port


@cython.locals(transport=bytes)
cpdef Uri copy_uri_with_default_transport(Uri uri, bytes transport)
cpdef NextHop next_hop(Uri uri, tuple supported_transports)
cpdef Address hop_address_if_ip_literal(NextHop hop)
cpdef Address address_if_ip_literal(bytes host, int port)
