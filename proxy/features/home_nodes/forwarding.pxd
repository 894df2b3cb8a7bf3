cimport cython

from proxy.core.hooks cimport Feature
from proxy.registrar.lookup cimport Target, target_for
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.core.next_hop.flows cimport is_reachable
from proxy.core.context cimport WorkerContext
from proxy.sip.message cimport Message

cdef int RECORD_ROUTE, ROUTE
cdef bytes _HOME_NODE_ROUTE_PARAM, _PUSH_TOKEN_HASH_URI_PARAM
cdef double _HOME_NODE_RESPONSE_TIMEOUT_S


@cython.locals(phone=Target)
cpdef list filter_reachable_bindings(WorkerContext worker, list bindings)

cdef bytes _identify_flow(Target flow)
@cython.locals(target=Target)
cdef Target _target_with_identity(bytes uri, Target phone)
cdef _set_route(Target target, bytes home_address, bytes parameters, bytes signature)
cdef bint _prepare_direct_attempt(object message, Target phone) except -1

cdef class RegistrarNodeRouter(Feature):
    cdef readonly BranchAndRouteSigner signer
    cdef readonly bytes own_address
    cdef readonly dict peer_addresses, operations
    cpdef on_unsigned_route_header(self, object request)
    cpdef object on_request(self, object request, object policy)
    cpdef list select_contacts(self, object request, bytes called_uri, list contacts)
    @cython.locals(flows=list, targets=list, flow=Target, target=Target, fallback=Target)
    cpdef Target route_binding(self, WorkerContext worker, object message, bytes called_uri, Target phone)
    @cython.locals(flows=list, flow=Target)
    cdef list _list_flows(self, WorkerContext worker, Target phone)
    @cython.locals(selected=list, flow=Target, phone=Target)
    cdef list _select_own_flows(self, WorkerContext worker, Message message, list contacts)
    cpdef Target build_target_after_push_wakeup(self, Message message, bytes called_uri, Target phone)
    @cython.locals(target=Target)
    cdef Target _target_via_home_node(self, Target phone, object message, bytes called_uri, bytes parameters)
    cpdef bint is_from_peer(self, Message message) except *
    cdef bytes _route_signature(self, object message, bytes home_address)
