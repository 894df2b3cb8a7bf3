cimport cython

from proxy.core.branch cimport Branch, BranchEventHandler
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.core.hooks cimport FailoverObserver
from proxy.core.request cimport ServerRequest
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.record cimport dialog_key
from proxy.dialog.store cimport DialogStore
from proxy.dialog.tracker cimport DialogTracker
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

cdef int END_REASON_FAILED, STATE_UNCONFIRMED, STATE_DELETED


cdef class FailoverHooks(FailoverObserver):
    cdef readonly WorkerContext worker
    cdef readonly DialogTracker dialog_tracker
    cdef readonly GatewayAndTrustedAddresses trusted_addresses
    cdef public object call_setup_takeover
    @cython.locals(invite=ServerRequest, message=Message, dialog=Dialog)
    cdef on_initial_invite(self, object request)
    cdef bint is_call_owned_by_other_worker_or_node(self, BranchEventHandler fork) except -1
    cdef bint take_over_orphaned_call_setup(
        self, Message message, bytes data, Address source, int listener
    ) except -1
    @cython.locals(dialog=Dialog, store=DialogStore, current=Dialog)
    cdef bint are_responses_routed_to_anycast_peer(
        self, ForwardingState forwarding_state, bint has_response, list unresponsive_branches
    ) except *
