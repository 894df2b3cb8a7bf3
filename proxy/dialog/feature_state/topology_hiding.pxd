cimport cython

from proxy.dialog.view cimport DialogView, Party
from proxy.shm.named_values cimport encode_pairs, decode_pairs, find_value_by_name
from proxy.sip.grammar cimport (
    PARAM_CHARS, contains_text, find_text, slice_bytes, slice_equals, span_param,
)
from proxy.sip.headers cimport split_commas
from proxy.sip.uri cimport parse_uri

cdef bytes _HIDING_FIELD


@cython.final
cdef class TopologyHidingState:
    cdef readonly bytes flags, call_id_prefix, server_routes, routes_to_caller, routes_to_callee
    cdef readonly bint has_dialog_record, is_b2bua, has_session_timers
    cpdef list to_fields(self)
    cpdef bytes dialog_id(self)
    cpdef bint needs_callee_cseq_offset(self) except -1
    cpdef int cseq_offset(self, bint to_callee) except? -1


@cython.locals(hiding_field=bytes)
cpdef TopologyHidingState read_hiding_state(Party party)
@cython.locals(
    own_routes=bytes, flags=bytes, prefix=bytes, cseq_offset=bytes, shared_fields=bytes, space=int
)
cdef TopologyHidingState _parse_hiding_state(
    bytes hiding_field, bytes tag, bytes to_caller, bytes to_callee
)
cpdef bint are_own_record_routes_stored(
    DialogView call, bytes tag, TopologyHidingState hiding_state
) except -1
cpdef bint put_hiding_state(
    DialogView call, bytes callee_tag, TopologyHidingState hiding_state, bytes call_id
) except -1
@cython.locals(route=bytes, hostport=bytes, user=bytes, user_suffix=bytes, end=int)
cpdef bytes build_topology_hiding_contact(
    TopologyHidingState hiding_state, bytes direction, bytes contact, bytes call_info_param=*
)
@cython.locals(start=int)
cpdef bytes find_parameter_value(bytes text, bytes name)
cpdef bytes move_user_part_to_parameters(bytes uri)
