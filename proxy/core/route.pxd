cimport cython
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.core.local_names cimport ServerIdentity
from proxy.core.forwarding cimport ForwardingState
from proxy.sip.grammar cimport Bytes, slice_bytes, find_byte, contains_text, slice_equals
from proxy.sip.headers cimport NameAddr
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri

cdef int _ROUTE_COOKIE_BYTES, ROUTE
cdef bytes CALLER_CONTACT_TOKEN_PARAM

@cython.locals(routes=list, identity=ServerIdentity, request_uri=Uri, uri=Uri, route=NameAddr,
               cookie_seen=bint)
cpdef bint remove_own_routes(ForwardingState forwarding_state) except *
@cython.locals(message=Message, index=int, data=bytes, route=bytes, start=Py_ssize_t,
               own_end=Py_ssize_t, end=Py_ssize_t, offset=Py_ssize_t, did=bytes,
               did_end=Py_ssize_t, tokens=bytes)
cdef bint try_remove_own_route_fast(ForwardingState forwarding_state) except -1
@cython.locals(p=Bytes, end=Py_ssize_t)
cpdef bint is_topology_hiding_contact(bytes uri) except *
cdef bint _is_own_record_route(ServerIdentity identity, Uri uri) except *
@cython.locals(cookie=bytes, did=bytes)
cdef bint _has_valid_route_signature(ForwardingState forwarding_state, Uri uri) except *
@cython.locals(message=Message, signer=BranchAndRouteSigner, call_id=bytes)
cdef bint _verify_route_signature(
    ForwardingState forwarding_state, bytes data, Py_ssize_t offset, bytes dialog_id
) except -1
