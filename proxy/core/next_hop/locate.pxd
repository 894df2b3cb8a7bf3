cimport cython

from proxy.sip.address cimport Address, address_of
from proxy.sip.uri cimport Uri, parse_uri

cdef int SIP_PORT


@cython.final
cdef class NextHop:
    cdef readonly bytes host, transport
    cdef readonly int port


@cython.locals(transport=bytes)
cpdef Uri spoken_as(Uri uri, bytes transport)
cpdef NextHop next_hop(Uri uri, tuple served)
cpdef Address known_hop(NextHop hop)
cpdef Address literal(bytes host, int port)
