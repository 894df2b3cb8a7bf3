cimport cython
from libc.stdint cimport uint64_t

from proxy.registrar.lookup cimport Target, target_for
from proxy.shm.hash_functions cimport fnv1a, mix64


@cython.final
cdef class Gateway:
    cdef readonly object entry
    cdef readonly str name
    cdef readonly bytes encoded_name, uri
    cdef readonly int row, weight, priority, calls, per_second
    cdef readonly bytes prefix
    cdef readonly int strip
    cdef readonly bytes socket
    cdef readonly bint keeps_request_uri
    cdef readonly str attrs
    cdef readonly bytes username, password, our_name, user
    cdef readonly uint64_t hash
    cdef readonly bytes address

    @cython.locals(target=Target)
    cpdef Target target(self, bytes request_uri, bytes user, bint keeps_number=*)


cdef class GatewaySet:
    cdef public list members, top_priority_gateways, cumulative_weights
    cdef public int order
    cdef public bint first_try_ignores_priority

    @cython.locals(gateway=Gateway, lowest=int, total="long long")
    cpdef list compute_top_priority_gateways(self)
