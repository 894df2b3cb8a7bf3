cimport cython

from proxy.core.context cimport WorkerContext
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.feature_state.topology_hiding cimport (
    TopologyHidingState,
    build_topology_hiding_contact,
    are_own_record_routes_stored,
)
from proxy.features.topology_hiding.b2bua_tags cimport (
    header_changes_to_restore_dialog_ids, header_changes_to_mask_dialog_ids,
)
from proxy.features.topology_hiding.call_ids cimport external_call_id
from proxy.features.topology_hiding.via_token cimport ViaToken, read_via_token
from proxy.features.topology_hiding.external_headers cimport (
    header_changes_to_hide_contacts,
    remove_header_lines,
    rewrite_message,
)
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.sip.grammar cimport contains_text, ranges_equal
from proxy.sip.headers cimport Via, parse_via, split_commas
from proxy.sip.message cimport Message, parse

cdef int CONTACT, RECORD_ROUTE, VIA
cdef bytes VIA_TOKEN_KIND_INITIAL_REQUEST, DIRECTION_TO_CALLEE, DIRECTION_TO_CALLER

@cython.locals(hiding_state=TopologyHidingState, top_via_index=int, changes=dict, lines=bytes)
cpdef Message restore_topology_in_response(
    WorkerContext worker, Message response, ViaToken via_token=*
)
@cython.locals(kind=bytes, hiding_state=TopologyHidingState, message=Message, first_route=int,
               changes=dict, lines=bytes, party=bytes, has_timers=bint)
cpdef bytes hide_topology_in_response(
    WorkerContext worker, Message response, bytes datagram, Dialog dialog=*, ViaToken via_token=*
)
@cython.locals(top_via_index=int, head=int, rest_at=int, rest=int)
cdef bint _is_response_minus_top_via(bytes datagram, Message response) except -1
@cython.locals(token=ViaToken)
cpdef store_contact_from_stateless_2xx(WorkerContext worker, Message response)
@cython.locals(next_via=Via)
cpdef Dialog _find_response_dialog(
    WorkerContext worker, Message response, TopologyHidingState hiding_state, bint is_new
)
@cython.locals(
    start=Py_ssize_t, end=Py_ssize_t, callee_routes=list, own_routes=bytes, to_callee=bytes
)
cdef TopologyHidingState _with_callee_routes(TopologyHidingState hiding_state, list routes)
@cython.locals(external_id=bytes, call_id=bytes)
cdef _store_hiding_state(BranchAndRouteSigner signer, Message response,
    TopologyHidingState hiding_state, Dialog dialog)
