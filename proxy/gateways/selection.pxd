cimport cython
from libc.math cimport log
from libc.stdint cimport uint64_t

from proxy.gateways.gateway cimport Gateway, GatewaySet
from proxy.shm.gateway_table cimport GatewayTable
from proxy.shm.hash_functions cimport fnv1a, mix64

cdef int _ORDER_BY_WEIGHT, _ORDER_AS_LISTED, _ORDER_BY_KEY_HASH, _NO_PRIORITY
cdef int _MAX_GATEWAYS_COMPARED
cdef double _RECIPROCAL_OF_2_POW_53


@cython.final
cdef class RankedGateways(GatewaySet):
    cdef readonly GatewaySet source
    cdef readonly dict ranks

    @cython.locals(gateway=Gateway, total="long long")
    cdef _list_lowest_rank(self)


@cython.final
cdef class GatewaySelector:
    cdef dict ranks
    cdef readonly list gateways_in_set, top_priority_gateways, cumulative_weights
    cdef readonly int selection_order
    cdef readonly bint first_try_ignores_priority
    cdef readonly GatewayTable gateway_state_table
    cdef readonly object random_float_function, call_count_function
    cdef readonly uint64_t affinity_key_hash
    cdef readonly list tried_gateways
    cdef readonly bint ignores_health

    @cython.locals(gateway=Gateway)
    cpdef bint _has_available_gateway(self, uint64_t wall_ms) except *
    @cython.locals(best=list, priority=int, level=int, gateway=Gateway, selected=Gateway,
                   first_choice=Gateway)
    cpdef Gateway next_gateway(self, uint64_t wall_ms)
    @cython.locals(gateways=list, last_index=int, threshold=double, low=int, high=int, middle=int)
    cpdef Gateway _pick_top_priority_gateway(self)
    @cython.locals(size=Py_ssize_t, index=Py_ssize_t, second_index=Py_ssize_t)
    cpdef list pick_two_random_gateways(self, list candidates)
    @cython.locals(total=double, remaining=double, gateway=Gateway)
    cpdef Gateway _pick_by_weight(self, list candidates)
    @cython.locals(best=Gateway, best_score=double, tie_count=int, score=double, gateway=Gateway)
    cpdef Gateway _pick_by_hash_or_capacity(self, list candidates)
    @cython.locals(calls=int)
    cpdef double _free_capacity_score(self, Gateway gateway) except *
    @cython.locals(best=Gateway, best_score=uint64_t, score=uint64_t, gateway=Gateway)
    cpdef Gateway _pick_by_key(self, list candidates)


cdef double _rendezvous_score(uint64_t hash_value, int weight) except *
