cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.core.hooks cimport DialogObserver
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.record cimport dialog_key
from proxy.dialog.tracker cimport DialogTracker
from proxy.dialog.transitions cimport extract_sdp_to_store
from proxy.dialog.validation cimport remote_target_and_route_set
from proxy.features.dialog_tracking.call_setup.creation cimport DialogCreator
from proxy.features.dialog_tracking.call_setup.fork_tracker cimport ForkTracker
from proxy.features.dialog_tracking.failover.failover_hooks cimport FailoverHooks
from proxy.features.dialog_tracking.in_dialog.bye_tracker cimport ByeTracker
from proxy.features.dialog_tracking.in_dialog.cseq cimport (
    restore_refer_event_id, translate_in_dialog_request_cseq, restore_response_cseq,
)
from proxy.features.dialog_tracking.in_dialog.gateway_legs cimport exhausts_cseq, identify_sender, route_by_record
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

cdef int STATE_ANSWERED, _BRIDGE_RESULT_FORWARD_NORMALLY
cdef unsigned int FLAGS_NEEDING_STORED_SDP, KEEPALIVE_FLAGS


cdef class CallTracker(DialogObserver):
    cdef readonly WorkerContext worker
    cdef readonly DialogTracker dialog_tracker
    cdef readonly ByeTracker byes
    cdef readonly object sender, bridged_calls
    cdef DialogCreator _creator
    @cython.locals(dialog=Dialog)
    cdef int before_forward(self, ForwardingState forwarding_state, list targets) except -1
    cpdef bint create_dialog(
        self, ForwardingState forwarding_state, unsigned int flags, unsigned int lifetime_s, bytes sharing_tag
    ) except -1
    @cython.locals(dialog=Dialog)
    cpdef Dialog find_dialog(self, ForwardingState forwarding_state)
    @cython.locals(
        method=str, status=int, has_gateway=bint, is_replicated_bye=bint, may_need_gap=bint, is_repeated=bint
    )
    cdef int on_in_dialog_request(self, ForwardingState forwarding_state, Dialog dialog) except -1
    @cython.locals(dialog=Dialog)
    cdef on_invite_rejected(self, ForwardingState forwarding_state, int status)
    @cython.locals(dialog=Dialog)
    cdef bint before_stateless_forwarding(self, ForwardingState forwarding_state) except -1
    @cython.locals(dialog=Dialog, is_proof=bint)
    cpdef on_ack_sent(self, ForwardingState forwarding_state)
    cdef Message restore_cseq_and_dialog_ids(self, Message response)
    cdef bint on_unmatched_response(self, Message response) except -1
    cpdef on_stateless_response(self, Message response, Address source, int listener)
    cpdef bint restore_route_from_dialog(self, ForwardingState forwarding_state) except *
