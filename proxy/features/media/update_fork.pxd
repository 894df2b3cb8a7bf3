cimport cython
from proxy.core.branch cimport Branch
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.features.media.anchored_fork cimport SdpRewritingFork
from proxy.sip.message cimport Message

cdef class BridgedUpdateFork(SdpRewritingFork):
    cpdef on_branch_response(self, Branch branch, Message message, double now)

@cython.locals(fork=BridgedUpdateFork)
cpdef BridgedUpdateFork create_bridged_update_fork(ForwardingState forwarding_state, Dialog dialog)
