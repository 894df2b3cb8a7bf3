cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.forwarding cimport ForwardingState
from proxy.registrar.lookup cimport Target, target_for

cdef class EdgeProxy(Feature):
    cdef tuple _registrar
    @cython.locals(target=Target)
    cpdef Target target_from_route_token(self, ForwardingState forwarding_state)
    cpdef on_fork_succeeded(self, ForwardingState forwarding_state)
