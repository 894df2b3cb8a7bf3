cimport cython
from proxy.registrar.lookup cimport Target
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.legs.nat cimport caller_nat_address
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.core.signing.flow_token cimport (
    rewrite_contact_with_nat_address, build_flow_token, nat_address_from_flow_tokens,
)
from proxy.core.next_hop.flows cimport format_connection_id
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.next_hop.locate cimport (
    NextHop,
    hop_address_if_ip_literal,
    next_hop,
    copy_uri_with_default_transport,
)
from proxy.core.privacy cimport asks_for_identity_privacy, has_passport_of_anonymous_caller
from proxy.core.local_names cimport ServerIdentity
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address, parse_hostport_with_uri_params
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport contains_text
from proxy.sip.headers cimport Via, contact_uri
from proxy.sip.message cimport Message
from proxy.sip.patching cimport build_forwarded_request, top_via_with_received
from proxy.sip.uri cimport Uri, parse_uri

cdef int _DEFAULT_MAX_FORWARDS
cdef int _DEFAULT_MAX_BREADTH
cdef Py_ssize_t _MAX_ADDRESS_CACHE_KEY_BYTES
cdef int _ADDRESS_CACHE_SIZE
cdef int FIRST_STREAM_LISTENER_ID
cdef bytes _DEFAULT_MAX_BREADTH_LINE
cdef dict _NO_REWRITTEN_HEADERS
cdef list _NO_ROUTES
cdef BytesBuilder _request_buffer
cdef int CONTACT, FROM, MAX_BREADTH, ROUTE, TO
cdef tuple PRIVATE_HEADERS, _TARGET_REFRESH_METHODS
cdef bytes CALLEE_FLOW_TOKEN_PARAM, CALLER_FLOW_TOKEN_PARAM, CALLER_CONTACT_TOKEN_PARAM
cdef bytes FROM_TO_TOKEN_PARAM

@cython.final
cdef class ForwardingState:
    cdef readonly WorkerContext worker
    cdef public Message message
    cdef readonly int listener
    cdef readonly bint is_invite
    cdef public bytes request_uri, addressed_uri
    cdef public bytes top_via
    cdef public bytes source_host_and_connection
    cdef readonly Address source
    cdef public int own_route_count
    cdef public bint drops_last_route_value
    cdef public bint adds_record_route
    cdef public HeaderChanges pending_header_changes
    cdef readonly dict headers_before_rewrite
    cdef public int outgoing_listener, forward_number
    cdef public long long loop_hash
    cdef public list remaining_routes
    cdef public bytes dialog_id
    cdef public Dialog dialog
    cdef public unsigned int original_cseq
    cdef public bytes flow_tokens
    cdef public bint is_sent_by_caller
    cdef bytes cached_route_params_for_caller
    cdef public list gateways_tried
    cdef public bint is_media_relay_available
    cdef public bytes authenticated_caller
    cdef public bytes extra_route_params, uri_from_3xx_or_refer
    cdef public bytes path_flow_tokens
    cdef public bint strips_path_from_response
    cdef public object topology_hiding_state, leg_route, command, number_formats, upstream_registration
    cdef public bint is_uri_set_by_policy, follows_record, is_sender_unverified
    cdef public bint is_source_checked, is_source_trusted
    cdef public bytes our_name_in_responses
    cpdef init_forwarding_state(
        self, WorkerContext worker, Message message, Address source, int listener
    )
    @cython.locals(source=Address)
    cpdef bytes top_via_with_received(self)
    cpdef HeaderChanges header_changes(self)
    cpdef rewrite_from_to_or_call_id(self, int header_id, bytes value)
    cpdef set_request_uri(self, bytes uri)
    cpdef replace_route(self, bytes request_uri, list routes)
    cpdef bytes nat_address_from_flow_token(self, bytes contact)
    @cython.locals(message=Message, index=int, nat_address=bytes, contact=bytes)
    cpdef fix_contact_after_nat_change(self)
    @cython.locals(values=list)
    cpdef list get_remaining_routes(self)
    @cython.locals(routes=list, route_text=bytes)
    cpdef long long get_loop_hash(self) except *
    @cython.locals(address=Address, hop=NextHop)
    cpdef Address resolve_target(self, Target target, object dns_result_receiver)
    @cython.locals(address=Address)
    cpdef Address get_cached_target_address(self, Target target)
    @cython.locals(text=bytes)
    cpdef cache_target_address(self, Target target, Address address)
    cdef bytes _address_cache_key(self, Target target)
    @cython.locals(routes=list, uri=Uri)
    cpdef Uri next_hop(self, Target target)
    @cython.locals(identity=ServerIdentity, listener=int)
    cpdef int select_listener(self, Target target, Address address) except -2
    @cython.locals(signer=BranchAndRouteSigner, target_hash="unsigned long long")
    cpdef bytes make_via_branch(self, Target target, int attempt)
    @cython.locals(identity=ServerIdentity, changes=HeaderChanges, new_lines=BytesBuilder,
                   request_uri=bytes,
                   drop_count=int, edits=tuple, message=Message, hops=int, routes=list,
                   is_strict=bint,
                   own_lines=bytes, via=bytes, top_via=bytes, lines=bytes, datagram=bytes,
                   local_hostport=bytes, contact=bytes)
    cpdef bytes build_branch_request(
        self, Target target, bytes branch, int listener, int max_breadth
    )
    @cython.locals(index=int)
    cdef tuple _set_max_breadth(self, tuple edits, BytesBuilder header_buffer, int breadth)
    @cython.locals(value=bytes)
    cpdef int max_breadth(self) except -1
    @cython.locals(identity=ServerIdentity, message=Message, cookie=bytes, tokens=bytes,
                   called=bytes,
                   route=bytes)
    cdef add_path(self, BytesBuilder header_buffer, int listener, Target target)
    cdef _add_record_routes(self, BytesBuilder header_buffer, int listener, Target target)
    @cython.locals(uri=Uri, identity=ServerIdentity)
    cpdef object find_sender_trunk(self)
    @cython.locals(message=Message)
    cdef bint _must_replace_contact(self, Target target) except -1
    @cython.locals(uri=Uri)
    cdef put_caller_contact_in_request_uri(self)
    @cython.locals(
        signer=BranchAndRouteSigner, call_id=bytes, nat_address=bytes, contact=bytes, tokens=bytes
    )
    cdef bytes _build_route_params(self, Target target)
    @cython.locals(message=Message, name_addrs=list)
    cpdef rewrite_from_and_to_headers_in_dialog(self)
    cdef _add_record_route_entry(
        self, BytesBuilder header_buffer, bytes route_prefix, bytes r2_param, bytes tokens,
        bytes cookie,
    )
