cimport cython

from proxy.core.branch cimport Branch
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.legs.cseq_shift cimport translate_cseq_for_forwarding
from proxy.dialog.view cimport Party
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
@cython.locals(own=bytes, other=bytes)
cpdef bint is_party_at(WorkerContext worker, Party party, Address address) except -1
cpdef identify_sender(ForwardingState forwarding, Dialog dialog)
@cython.locals(recipient=Party)
cpdef bint exhausts_cseq(Dialog dialog, unsigned int cseq) except -1
@cython.locals(
    recipient=Party, contact=bytes, routes=bytes, received_routes=bytes, is_spiral=bint,
)
cpdef route_by_record(ForwardingState forwarding, Dialog dialog)
@cython.locals(index=int, listener=Address)
cdef _use_listener(ForwardingState forwarding, bytes socket)
cdef bint _is_addressed_to_us(ForwardingState forwarding) except -1
@cython.locals(address=Address)
cpdef bint has_reached_recipient(ForwardingState forwarding, Dialog dialog, Branch branch) except -1
