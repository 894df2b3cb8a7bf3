cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.relay cimport Relay
from proxy.registrar.lookup cimport Target, target_for

cdef class EdgeProxy(Feature):
    cdef tuple _registrar
    @cython.locals(target=Target)
    cpdef Target target_encoded_in_own_route_entry(self, Relay relay)
    cpdef on_fork_succeeded(self, Relay relay)
