from proxy.core.forwarding cimport ForwardingState
from proxy.core.hooks cimport Feature

cdef class LegGuard(Feature):
    cdef public str mode
    cpdef object on_in_dialog_request(self, ForwardingState forwarding_state, object policy)
