cimport cython

from proxy.core.branch cimport Branch
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.cseq_shift cimport translate_cseq_for_forwarding
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.header cimport has_flag, read_leg_answered_ms
from proxy.dialog.legs cimport (
    host_of, is_gateway_party, read_party_address, read_party_routes, read_party_socket, read_party_trunk,
)
from proxy.dialog.validation cimport contact_of_request_recipient
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address

cdef int FLAG_SPIRALLED, MAX_DIALOG_ROUTES_BYTES, TARGET_FROM_SIGNED_ROUTE_FLAG
cdef unsigned int MAX_CSEQ_TO_GATEWAY

cpdef bint leads_to_gateway(
    GatewayAndTrustedAddresses protected, ForwardingState forwarding, Target target, Address address
) except -1
@cython.locals(address=Address)
cpdef store_callee_trunk(ForwardingState forwarding, Dialog dialog, Branch branch)
cpdef store_caller_trunk(ForwardingState forwarding, Dialog dialog)
@cython.locals(record=bytes, leg=Py_ssize_t, own=bytes, other=bytes)
cpdef bint is_party_at(WorkerContext worker, Dialog dialog, bint is_caller, Address address) except -1
@cython.locals(trunk=bytes)
cpdef identify_sender(ForwardingState forwarding, Dialog dialog)
@cython.locals(record=bytes, leg=Py_ssize_t, to_caller=bint)
cpdef bint exhausts_cseq(Dialog dialog, unsigned int cseq) except -1
@cython.locals(
    record=bytes, leg=Py_ssize_t, to_caller=bint, contact=bytes, routes=bytes, received_routes=bytes, is_spiral=bint,
)
cpdef route_by_record(ForwardingState forwarding, Dialog dialog)
@cython.locals(index=int, listener=Address)
cdef _use_listener(ForwardingState forwarding, bytes socket)
cdef bint _is_addressed_to_us(ForwardingState forwarding) except -1
@cython.locals(address=Address)
cpdef bint has_reached_recipient(ForwardingState forwarding, Dialog dialog, Branch branch) except -1
