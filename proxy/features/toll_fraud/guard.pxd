cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.local_names cimport ServerIdentity
from proxy.core.forwarding cimport ForwardingState
from proxy.core.request cimport ServerRequest
from proxy.features.toll_fraud.destinations cimport (
    is_destination_allowed, trusted_party_route_params,
)
from proxy.features.toll_fraud.protected cimport ProtectedAddresses
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

cdef class TollFraudGuard(Feature):
    cdef ProtectedAddresses protected_addresses
    cdef object messages_awaiting_replication
    cpdef object on_in_dialog_request(self, ForwardingState forwarding, object policy)
    @cython.locals(received=ServerRequest)
    cpdef before_relay(self, object request, list targets)
    cpdef on_relay_to_default_target(
        self, ForwardingState forwarding, Target target, bint has_own_route
    )
    @cython.locals(protected=ProtectedAddresses, identity=ServerIdentity, is_suspect=bint,
                   to_protected=bint, from_trusted=bint)
    cpdef int check_destination(
        self, ForwardingState forwarding, Target target, Address address,
        bint is_from_dns) except -1

cdef bint _is_refer(Message request) except -1
