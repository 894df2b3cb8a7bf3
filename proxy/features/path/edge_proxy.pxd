cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.forwarding cimport ForwardingState
from proxy.registrar.lookup cimport Target, target_for

cdef class EdgeProxy(Feature):
    cdef tuple _registrar
    @cython.locals(target=Target)
    cpdef Target target_encoded_in_own_route_entry(self, ForwardingState forwarding)
    cpdef on_fork_succeeded(self, ForwardingState forwarding)
