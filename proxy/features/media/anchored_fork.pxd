cimport cython
from proxy.core.branch cimport Branch
from proxy.core.fork cimport Fork
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.features.media.stateless_sdp cimport get_sdp_rewriter
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

cdef int RESOLVING_DNS

@cython.locals(anchored_fork=SdpRewritingFork)
cpdef Fork create_sdp_rewriting_fork(ForwardingState forwarding_state, Dialog dialog)

cdef class SdpRewritingFork(Fork):
    cdef object media_anchor
    cdef readonly Message original_request
    cdef readonly dict rewritten_offers
    cdef dict branches_awaiting_offer
    cdef Dialog anchored_dialog
    cdef readonly list queued_responses
    cdef init_sdp_rewriting(self, object media, Message message, Dialog dialog)
    @cython.locals(message=Message, address=Address, offer_key=bytes, offer=Message, branches=list)
    cpdef send_branch(self, Branch branch, double now)
    cdef bytes _offer_key(self, Branch branch)
    @cython.locals(now=double, branch=Branch)
    cpdef _on_offer_rewritten(self, bytes offer_key, Message offer)
    cpdef discard_failure_responses(self)
    cpdef on_branch_response(self, Branch branch, Message message, double now)
    @cython.locals(branch=Branch, message=Message)
    cdef _process_queued_responses(self)
    @cython.locals(branch=Branch, message=Message)
    cpdef _on_response_rewritten(self, Message response)
    @cython.locals(now=double)
    cdef _process_response(self, Branch branch, Message message)
