cimport cython

from proxy.core.context cimport WorkerContext
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.feature_state.topology_hiding cimport (
    TopologyHidingState,
    read_hiding_state,
    move_user_part_to_parameters,
)
from proxy.features.topology_hiding.b2bua_tags cimport (
    DecodedB2buaTag,
    header_changes_to_restore_dialog_ids,
    decode_b2bua_tag,
    encode_masking_flags_and_cseq_offset,
)
from proxy.features.topology_hiding.external_headers cimport remove_header_lines, rewrite_message
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.sip.grammar cimport contains_text
from proxy.sip.headers cimport split_commas
from proxy.sip.message cimport Message, parse
from proxy.sip.uri cimport Uri, parse_uri

cdef bytes DIRECTION_TO_CALLEE, DIRECTION_TO_CALLER
cdef int REPLACES, ROUTE

@cython.locals(party=DecodedB2buaTag, request_uri=bytes, uri=Uri, tag_flag=bytes, restored=Message,
               from_callee=bint, signer=BranchAndRouteSigner, direction=bytes, did=bytes,
               match=tuple)
cpdef tuple restore_topology_in_request(WorkerContext worker, Message request)
cdef bint _is_b2bua_contact(Uri uri, TopologyHidingState hiding_state) except -1
cdef Message _with_internal_ids(BranchAndRouteSigner signer, Message request, bytes translation)
@cython.locals(lines=bytes, dialog_state=TopologyHidingState, changes=dict)
cdef tuple _restore_target_and_route(
    BranchAndRouteSigner signer, Message request, bytes party, bytes contact,
    TopologyHidingState hiding_state
)
@cython.locals(dialog=Dialog, hiding_state=TopologyHidingState, is_caller=bint, payload=bytes,
               leg=Py_ssize_t,
               contact=bytes)
cdef tuple _hiding_state_from_dialog(
    WorkerContext worker, Message request, bytes dialog_id, bytes party
)
@cython.locals(own_routes=bytes, hidden_routes=bytes)
cdef bytes _build_unhidden_route_value(TopologyHidingState hiding_state, bytes party)
