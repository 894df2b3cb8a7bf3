cimport cython
from proxy.shm.process_table cimport Counters
from proxy.shm.shared_cluster_state cimport SharedClusterState

@cython.final
cdef class LeaseFence:
    cdef SharedClusterState cluster_state
    cdef object tag_by_listener, on_change, read_own_hosts, own_hosts
    cdef Counters counters
    cdef readonly set closed_listeners
    cdef readonly object held_datagrams
    cdef long long change_count
    cdef readonly bint is_restricting
    cpdef follow_sharing_tags(self)
    cdef _update_closed_listeners(self)
