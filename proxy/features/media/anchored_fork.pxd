cimport cython
from proxy.core.branch cimport Branch
from proxy.core.fork cimport Fork
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.features.media.receiving_leg cimport CallLegs, ReceivingLeg, produce_sdp
from proxy.features.media.stateless_sdp cimport find_call_legs
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

cdef int RESOLVING_DNS

@cython.locals(anchored_fork=SdpRewritingFork)
cpdef Fork create_sdp_rewriting_fork(ForwardingState forwarding_state, Dialog dialog)

cdef class SdpRewritingFork(Fork):
    cdef CallLegs legs
    cdef readonly Message original_request
    cdef readonly dict rewritten_offers
    cdef dict branches_awaiting_offer
    cdef readonly list queued_responses
    cdef long long own_cseq_before_relay
    cdef init_sdp_rewriting(self, CallLegs legs, Message message)
    @cython.locals(message=Message, receiver=ReceivingLeg, offer_key=bytes, offer=Message, branches=list)
    cpdef send_branch(self, Branch branch, double now)
    @cython.locals(dialog=Dialog)
    cdef long long _read_own_cseq(self) except -1
    @cython.locals(count=int, other=Branch)
    cdef int _count_rejected_offers(self, Branch branch) except -1
    cdef bytes _offer_key(self, Branch branch)
    @cython.locals(now=double, branch=Branch)
    cpdef _on_offer_rewritten(self, bytes offer_key, Message offer)
    cdef _refresh_dialog(self, bint has_changed)
    cpdef discard_failure_responses(self)
    cpdef on_branch_response(self, Branch branch, Message message, double now)
    @cython.locals(branch=Branch, message=Message)
    cdef _process_queued_responses(self)
    @cython.locals(branch=Branch, message=Message)
    cpdef _on_response_rewritten(self, Message response)
    @cython.locals(now=double)
    cdef _process_response(self, Branch branch, Message message)
    cdef bint _has_another_offer(self, Branch branch, int status) except -1
    cdef _send_next_offer(self, Branch branch, Message rejection, double now)

cdef Address _phone_address(Branch branch)
