cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.view cimport Party
from proxy.features.toll_fraud.protected cimport (
    GatewayAndTrustedAddresses, normalize_host_of_address,
)
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport contains_text
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef int FLAG_CALLER_TLS_VERIFIED
cdef int TARGET_FROM_REGISTRATION_FLAG, TARGET_DENIED_AS_TOLL_FRAUD_FLAG
cdef int TARGET_FROM_SIGNED_ROUTE_FLAG
cdef int TARGET_FROM_3XX_OR_REFER_FLAG
cdef int TARGET_FROM_UNSIGNED_ROUTE_FLAG

cpdef bint is_destination_allowed(
    ForwardingState forwarding_state, Target target, Address address
) except -1
@cython.locals(protected=GatewayAndTrustedAddresses)
cpdef bint is_gateway_or_trusted_address(WorkerContext worker, Address address) except -1
@cython.locals(dialog=Dialog, method=str, seen_at=bytes, is_verified=bint, is_party=bint)
cdef bint _is_address_allowed_for_dialog(
    ForwardingState forwarding_state, Target target, Address address
) except -1
cdef bint _needs_no_address_check(Party party) except -1
cdef bint _reinvite_dials_new_number(Dialog dialog, bytes request_uri) except -1
@cython.locals(message=Message)
cdef bint _route_proves_recipient_is_trusted(ForwardingState forwarding_state) except -1
cdef bint _is_address_allowed_for_party(
    WorkerContext worker, bytes party_address, Address address, str method) except -1
@cython.locals(message=Message, tokens=bytes)
cpdef bytes build_route_params_for_trusted_parties(
    ForwardingState forwarding_state, bint is_caller_trusted, bint is_callee_trusted
)
cdef bytes _signed_trusted_host_route_param(
    ForwardingState forwarding_state, bytes name, bytes caller_tag
)
