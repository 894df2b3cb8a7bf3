cimport cython

from proxy.gateways.gateway cimport Gateway
from proxy.sip.address cimport Address

cdef class GatewaysBySourceAddress:
    cdef dict _gateways_by_host, _addresses_by_gateway
    cdef object _networks
    cdef bint _has_networks
    cdef readonly object hosts
    @cython.locals(gateways_by_key=dict, candidates=dict, gateway=Gateway)
    cpdef Gateway find_gateway(self, Address source, bytes socket)
