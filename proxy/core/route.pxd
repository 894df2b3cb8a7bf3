cimport cython
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.core.local_names cimport ServerIdentity
from proxy.core.forwarding cimport ForwardingState
from proxy.sip.grammar cimport Bytes, slice_bytes, contains_text, ranges_equal, slice_equals
from proxy.sip.headers cimport NameAddr, parse_routes
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, find_uri_param, parse_uri

cdef int _ROUTE_COOKIE_BYTES, ROUTE
cdef bytes CALLER_CONTACT_TOKEN_PARAM

@cython.locals(values=list, routes=list, is_signed=bint, did=bytes, params=bytes, listener=int)
cpdef bint remove_own_routes(ForwardingState forwarding_state) except *
@cython.locals(identity=ServerIdentity, request_uri=Uri)
cdef bint _undo_strict_routing(ForwardingState forwarding_state, list routes) except -1
@cython.locals(identity=ServerIdentity, listener=int, route=NameAddr, prefix=bytes, text=bytes, size=int, uri=Uri)
cdef tuple _read_own_route(ForwardingState forwarding_state, list routes, bint follows_signed_entry)
@cython.locals(p=Bytes, end=Py_ssize_t)
cpdef bint is_topology_hiding_contact(bytes uri) except *
cdef bint _is_own_record_route(ServerIdentity identity, Uri uri) except *
@cython.locals(cookie=bytes, did=bytes, message=Message, signer=BranchAndRouteSigner, is_from_caller=bint)
cdef bint _has_valid_route_signature(ForwardingState forwarding_state, bytes params) except *
