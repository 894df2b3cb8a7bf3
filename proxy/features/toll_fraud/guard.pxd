cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.local_names cimport ServerIdentity
from proxy.core.forwarding cimport ForwardingState
from proxy.features.toll_fraud.destinations cimport (
    is_destination_allowed, build_route_params_for_trusted_parties,
)
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.features.topology_hiding.dialog_references cimport is_refer
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address

cdef class TollFraudGuard(Feature):
    cdef GatewayAndTrustedAddresses protected_addresses
    cdef object messages_awaiting_replication
    cpdef object on_in_dialog_request(self, ForwardingState forwarding_state, object policy)
    cpdef on_relay_without_explicit_target(
        self, ForwardingState forwarding_state, Target target, bint has_own_route
    )
    @cython.locals(protected=GatewayAndTrustedAddresses, identity=ServerIdentity, is_suspect=bint,
                   to_protected=bint, from_trusted=bint)
    cpdef int check_destination(
        self, ForwardingState forwarding_state, Target target, Address address,
        bint is_from_dns) except -1
