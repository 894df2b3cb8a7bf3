cimport cython

from proxy.dialog.view cimport Party
from proxy.sip.address cimport Address
from proxy.core.hooks cimport Feature, get_topology_hiding_hooks
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.legs.nat cimport is_private_address
from proxy.dialog.validation cimport is_same_user_host_and_port
from proxy.registrar.lookup cimport Target, is_sips, has_tls_transport, lookup, target_for
from proxy.core.next_hop.flows cimport (
    switch_target_to_reconnected_flow,
    is_reachable,
    filter_reachable_targets,
    party_address_after_reconnect,
)
from proxy.core.next_hop.moved_phones cimport find_moved_party, find_moved_phone
from proxy.dialog.view cimport Party
from proxy.core.forwarding cimport ForwardingState
from proxy.core.context cimport WorkerContext
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, aor_key, parse_uri, uri_with

cdef int FIRST_STREAM_LISTENER_ID, TARGET_FROM_SIGNED_ROUTE_FLAG
cdef int REPLACES, SIP_PORT

@cython.locals(target=Target, token_target=Target, feature=Feature)
cpdef Target target_for_request_uri(ForwardingState forwarding_state)
@cython.locals(dialog=Dialog)
cdef _set_nat_address(ForwardingState forwarding_state, Target target)
@cython.locals(dialog=Dialog, routes=list, recipient=Party, hop=bytes)
cdef bint _needs_leg_route(ForwardingState forwarding_state, Target target) except -1
cdef _lead_to_party(WorkerContext worker, Target target, Party party)
cdef _lead_to_device(Target target, object device)
cdef _set_leg_route(ForwardingState forwarding_state, Target target)
cpdef retarget_if_flow_closed(ForwardingState forwarding_state, Target target)
@cython.locals(uri=Uri, caller=Uri, contact_uri=Uri, key=bytes, phone=Target)
cpdef Target _out_of_dialog_target(WorkerContext worker, Message request, bytes request_uri)
@cython.locals(target=Target)
cdef Target _target_from_replaces(WorkerContext worker, bytes replaces, bytes request_uri)
@cython.locals(phone=Target, target=Target, feature=Feature)
cpdef list reachable_targets(WorkerContext worker, object request, bytes called_uri, list contacts)
@cython.locals(feature=Feature, status=int)
cpdef int check_destination_allowed(
    ForwardingState forwarding_state, Target target, Address address, bint is_from_dns
) except -1
