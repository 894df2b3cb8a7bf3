cimport cython
from proxy.core.proxy_request cimport ProxyRequest, make_proxy_request
from proxy.core.hooks cimport DialogObserver, get_topology_hiding_hooks
from proxy.dialog.legs.nat cimport nat_address_for_contact
from proxy.dialog.legs.route_set cimport remote_target
from proxy.registrar.lookup cimport Target, target_for
from proxy.core.targets cimport target_for_request_uri
from proxy.core.signing.flow_token cimport (
    rewrite_contact_with_nat_address, build_edits_to_add_callee_flow_token,
)
from proxy.core.forwarding cimport ForwardingState
from proxy.core.targets cimport check_destination_allowed
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address
from proxy.sip.headers cimport Via
from proxy.sip.message cimport Message
from proxy.sip.patching cimport build_forwarded_response
from proxy.sip.uri cimport parse_uri

cdef int CONTACT, RESPONSES_DROPPED, REQUESTS_DROPPED, RESPONSES_FORWARDED, REQUESTS_FORWARDED
cdef int LOCAL_TO_TAG_LENGTH, RECORD_ROUTE, ROUTE, ACKS_FOR_STATELESS_RESPONSES
cdef int STATELESS_REQUESTS_FORWARDED
cdef int STATELESS_RESPONSES_FORWARDED, VIA

@cython.locals(
    observer=DialogObserver, top_via=Via, next_via=Via, address=Address, out_listener=int,
    vias=list, received=bytes,
)
cpdef bytes handle_unmatched_response(
    WorkerContext worker, Message message, Address source, int listener
)
@cython.locals(observer=DialogObserver)
cpdef _forward_stateless_response(WorkerContext worker, Address address, int out_listener,
    Address source, int listener,
                Message message)
@cython.locals(observer=DialogObserver)
cpdef notify_dialog_tracker_of_ack(ProxyRequest ack)
@cython.locals(status=int)
cdef bint _has_forwardable_status(Message response) except *
@cython.locals(upstream=Message)
cdef bint _is_from_abandoned_branch(WorkerContext worker, Message response) except *
@cython.locals(contact=bytes, nat_address=bytes, route=bytes)
cdef tuple _callee_nat_header_edits(
    WorkerContext worker, Message response, Address source, int listener
)
@cython.locals(worker=WorkerContext, tag=bytes)
cpdef handle_unmatched_ack(ProxyRequest request, object route)
cpdef forward_ack_without_policy(bint may_rewrite_from_header, ProxyRequest ack)
@cython.locals(observer=DialogObserver)
cpdef bint forward_unmatched_cancel(ProxyRequest request, bint may_rewrite_from_header) except *
@cython.locals(observer=DialogObserver)
cdef bint _prepare_stateless_request(ProxyRequest request) except *
cdef bint _send_to_default_targets(ProxyRequest request, bint may_rewrite_from_header) except *
@cython.locals(target=Target, breadth=int)
cpdef bint send_stateless_request(ProxyRequest request, list targets) except *
cpdef list _stateless_targets(ProxyRequest request)
@cython.locals(worker=WorkerContext, host=bytes, phones=list, phone=Target, phone_uri=bytes)
cpdef bint _is_from_registered_host(ProxyRequest request) except *
@cython.locals(address=Address)
cpdef _send_to_target(ProxyRequest request, Target target, int max_breadth, int challenge_count)
@cython.locals(worker=WorkerContext, forwarding=ForwardingState, listener=int, branch=bytes)
cpdef _send_to_address(ProxyRequest request, Target target, Address address, int max_breadth,
                       int challenge_count)
