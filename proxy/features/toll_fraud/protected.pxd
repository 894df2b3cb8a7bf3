cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.local_names cimport ServerIdentity
from proxy.features.auth.address_groups cimport AddressGroups
from proxy.gateways.sources cimport GatewaysBySourceAddress
from proxy.sip.address cimport Address


@cython.final
cdef class GatewayAndTrustedAddresses:
    cdef readonly AddressGroups address_groups
    cdef readonly object gateways
    cdef public object trunk_accounts
    cdef GatewaysBySourceAddress _gateway_sources
    cdef bint _has_recorders
    cdef readonly frozenset cluster_hosts
    @cython.locals(host=bytes, sources=GatewaysBySourceAddress)
    cpdef bint contains(self, ServerIdentity server_identity, Address address) except -1
    cpdef Py_ssize_t address_group_id(self, bytes host) except -2
    cpdef bint has_trusted_source(self, ForwardingState forwarding) except -1
    cpdef bint is_trusted_source(self, Address source) except -1


cpdef bytes normalize_host_of_address(Address address)
