cimport cython
from libc.stdint cimport uint64_t

from proxy.registrar.lookup cimport Target, target_for
from proxy.shm.hash_functions cimport fnv1a, mix64


@cython.final
cdef class Gateway:
    cdef readonly object definition
    cdef readonly str name
    cdef readonly bytes name_bytes, uri
    cdef readonly int state_table_row, weight, priority, max_concurrent_calls, max_calls_per_second
    cdef readonly bytes prefix
    cdef readonly int strip
    cdef readonly bytes socket
    cdef readonly bint keeps_request_uri
    cdef readonly str attrs
    cdef readonly bytes username, password, advertised_hostport, fixed_request_uri_user
    cdef readonly uint64_t name_hash
    cdef readonly bytes address

    @cython.locals(target=Target)
    cpdef Target build_target(self, bytes request_uri, bytes user, bint skip_strip_and_prefix=*)


cdef class GatewaySet:
    cdef public list members, top_priority_gateways, cumulative_weights
    cdef public int selection_strategy
    cdef public bint balances_across_priorities

    @cython.locals(gateway=Gateway, lowest=int, total="long long")
    cpdef list compute_top_priority_gateways(self)
