cimport cython

from proxy.gateways.gateway cimport Gateway, GatewaySet

cdef int ORDER_AS_LISTED, ORDER_BY_WEIGHT

cpdef bint has_user_affinity(GatewaySet gateway_set, str method) except -1
@cython.locals(first=Gateway)
cpdef bint follows_registrations(GatewaySet gateway_set) except -1

cdef class GatewayAuthChallengeTracker:
    cdef readonly dict _gateway_by_call_id_hash
    cpdef Gateway pop_challenging_gateway(self, bytes call_id, GatewaySet gateway_set)
