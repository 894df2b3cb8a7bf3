cimport cython
from libc.math cimport log
from libc.stdint cimport uint64_t

from proxy.gateways.gateway cimport Gateway, GatewaySet
from proxy.shm.gateway_table cimport GatewayTable
from proxy.shm.hash_functions cimport fnv1a, mix64

cdef int _ORDER_BY_WEIGHT, _ORDER_AS_LISTED, _ORDER_BY_KEY_HASH, _NO_PRIORITY
cdef int _MAX_GATEWAYS_COMPARED
cdef double _HASH_TO_UNIT_INTERVAL


@cython.final
cdef class GatewaySelector:
    cdef readonly list members, top_priority_gateways, cumulative_weights
    cdef readonly int selection_order
    cdef readonly bint first_try_ignores_priority
    cdef readonly GatewayTable table
    cdef readonly object random_float, get_call_count
    cdef readonly uint64_t key_hash
    cdef readonly list tried_gateways
    cdef readonly bint ignores_health

    @cython.locals(gateway=Gateway)
    cpdef bint _has_available_gateway(self, uint64_t wall_ms) except *
    @cython.locals(best=list, priority=int, level=int, gateway=Gateway, chosen=Gateway,
                   first_choice=Gateway)
    cpdef Gateway next_gateway(self, uint64_t wall_ms)
    @cython.locals(first=list, last=int, mark=double, low=int, high=int, middle=int)
    cpdef Gateway _pick_top_priority_gateway(self)
    @cython.locals(size=Py_ssize_t, index=Py_ssize_t, other=Py_ssize_t)
    cpdef list pick_two_random_gateways(self, list candidates)
    @cython.locals(total=double, mark=double, gateway=Gateway)
    cpdef Gateway _pick_by_weight(self, list candidates)
    @cython.locals(chosen=Gateway, highest=double, equals=int, score=double, gateway=Gateway)
    cpdef Gateway _pick_by_hash_or_capacity(self, list candidates)
    @cython.locals(calls=int)
    cpdef double _free_capacity_score(self, Gateway gateway) except *
    @cython.locals(chosen=Gateway, highest=uint64_t, drawn=uint64_t, gateway=Gateway)
    cpdef Gateway _pick_by_key(self, list candidates)


cdef double _rendezvous_score(uint64_t hash_value, int weight) except *
