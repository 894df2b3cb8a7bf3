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

cdef class RegistrarNodeRouter(Feature):
    cdef readonly BranchAndRouteSigner signer
    cdef readonly bytes own_address
    cdef readonly dict peer_addresses
    cpdef on_unsigned_route_header(self, object request)
    cpdef object on_request(self, object request, object policy)
    @cython.locals(best=dict, targets=list, target=Target, home_address=bytes, q=int)
    cpdef list select_contacts(self, object request, bytes called_uri, list contacts)
    @cython.locals(home_address=bytes)
    cpdef Target build_target_after_push_wakeup(
        self, Message message, bytes called_uri, Target phone
    )
    @cython.locals(target=Target)
    cdef Target _target_via_home_node(
        self, bytes home_address, int q, object message, bytes called_uri
    )
    @cython.locals(route_suffix=bytes)
    cpdef bint is_from_peer(self, Message message) except *
    cdef bytes _route_signature(self, object message, bytes home_address)
