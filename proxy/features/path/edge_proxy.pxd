cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.forwarding cimport ForwardingState
from proxy.registrar.lookup cimport Target, target_for

cdef bytes BINDING_TOKEN_PARAM

cdef class EdgeProxy(Feature):
    cdef tuple _registrar
    @cython.locals(target=Target, uri=bytes, has_path=bint)
    cpdef Target target_from_route_token(self, ForwardingState forwarding_state)
    cpdef list select_contacts(self, object request, bytes called_uri, list contacts)
    cpdef object create_fork(self, ForwardingState forwarding_state)
    cpdef on_fork_succeeded(self, ForwardingState forwarding_state)

@cython.locals(target=Target)
cdef Target _target_from_path(ForwardingState forwarding_state, bytes request_uri, bytes aor)
