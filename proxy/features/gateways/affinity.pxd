from proxy.gateways.gateway cimport Gateway, GatewaySet

cdef int LISTED, WEIGHT

cpdef bint is_user_affine(GatewaySet members, str method) except -1

cdef class Challengers:
    cdef readonly dict _names
    cpdef Gateway pop(self, bytes call_id, GatewaySet members)
