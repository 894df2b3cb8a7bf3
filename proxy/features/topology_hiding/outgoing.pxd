cimport cython

from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.record cimport dialog_key
from proxy.dialog.feature_state.topology_hiding cimport TopologyHidingState, read_hiding_state
from proxy.dialog.legs.route_set cimport remote_target
from proxy.features.topology_hiding.b2bua_tags cimport (
    header_changes_to_mask_dialog_ids, encode_masking_flags_and_cseq_offset,
)
from proxy.features.topology_hiding.external_headers cimport (
    header_changes_to_hide_contacts,
    remove_header_lines,
    rewrite_message,
)
from proxy.core.signing.encryption cimport encrypt_token
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.registrar.lookup cimport Target
from proxy.sip.grammar cimport contains_text
from proxy.sip.message cimport Message, parse

cdef bytes FLAG_HAS_DIALOG_RECORD, DIRECTION_TO_CALLEE, DIRECTION_TO_CALLER
cdef int RECORD_ROUTE
cdef int VIA

@cython.locals(hiding_state=TopologyHidingState, outgoing_state=TopologyHidingState,
               message=Message, received=Message, dialog=Dialog, signer=BranchAndRouteSigner,
               from_caller=bint,
               to_callee=bint, has_timers=bint, kind=bytes, top_via_index=int, changes=dict,
               lower_vias=bytes,
               sender_target=bytes, encoded_timer=bytes, translation=bytes, token=bytes,
               lines=bytes, texts=list, routes_to_callee=bytes)
cpdef bytes build_request_with_topology_hidden(
    ForwardingState forwarding_state, Target target, bytes branch, int listener, int breadth
)
cdef TopologyHidingState _outgoing_leg_hiding_state(Dialog dialog, TopologyHidingState hiding_state)
@cython.locals(
    routes=list, flags=bytes, own_count=int, own_routes=bytes, to_caller=bytes, cseq="long long"
)
cdef TopologyHidingState _hiding_state_from_request(
    Message request, TopologyHidingState hiding_state, ForwardingState forwarding_state
)
