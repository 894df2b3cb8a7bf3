cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.arena cimport Arena

cdef size_t _CLUSTERER_RUN_ID_OFFSET, _TOMBSTONE_CUTOFF_OFFSET
cdef size_t _REPLICATION_WATERMARK_OFFSET, _ADOPTED_NODES_OFFSET, _MAX_ADOPTED_NODES
cdef size_t _EXPIRY_GRACE_SECONDS_OFFSET, _SHARING_TAG_CHANGE_COUNT_OFFSET
cdef uint64_t _CLUSTER_SYNCED_BIT, _SHARING_TAG_ACTIVE_BIT, _SHARING_TAG_STATE_VERSION_MASK


@cython.final
cdef class SharedClusterState:
    cdef readonly Arena arena
    cdef readonly uint64_t local_node_id
    cdef readonly tuple sharing_tags
    cdef readonly dict offset_by_sharing_tag
    cdef readonly dict offset_by_cluster_id

    cpdef bint is_sharing_tag_active_here(self, bytes tag) except *
    cpdef bint is_this_node_responsible_for_record(
        self, bytes sharing_tag, uint64_t owner_node_id
    ) except *
    @cython.locals(index=size_t, adopted="uint64_t")
    cpdef bint has_adopted(self, uint64_t node) except *
    cpdef bint has_sharing_tag(self, bytes tag) except *
    cpdef uint64_t version_of_sharing_tag(self, bytes tag) except? 0
    @cython.locals(state="uint64_t")
    cpdef int set_sharing_tag_state(
        self, bytes tag, uint64_t state_version, bint is_active
    ) except -1
    cpdef uint64_t sharing_tag_change_count(self) except? 0
    @cython.locals(local_node="uint64_t", grace_s="uint64_t")
    cpdef tuple expiry_cutoffs(self, bytes sharing_tag=*)
    cpdef uint64_t replication_watermark(self) except? 0
    cpdef int set_expiry_cutoffs(
        self, uint64_t tombstone_cutoff, uint64_t replicated_version, uint64_t grace_s
    ) except -1
    cpdef bint is_synced(self, uint64_t cluster) except *
    @cython.locals(state="uint64_t")
    cpdef int set_node_in_sync_with_cluster(self, uint64_t cluster_id, bint is_in_sync) except -1
    cpdef uint64_t clusterer_instance_id(self) except? 0
    cpdef int set_clusterer_instance_id(self, uint64_t instance_id) except -1
