cimport cython

from proxy.dialog.encoding.header cimport (
    has_flag, read_creator_node, read_next_check_s, read_owner_node, read_state, read_steady_answer_ms,
    read_timeout_s, read_version, write_version,
)
from proxy.versions.hlc cimport HybridClock
from proxy.dialog.encoding.record cimport (
    is_record_well_formed, read_dialog_string, packed_early_and_active_count,
)
from proxy.dialog.profiles cimport DialogProfiles
from proxy.dialog.rules cimport DialogTrackingSettings
from proxy.shm.shared_cluster_state cimport SharedClusterState
from proxy.shm.dialog_table cimport DialogTable
from proxy.shm.process_table cimport Counters
from proxy.shm.packed cimport zeroed_buffer, immutable_copy, put_u16, put_u32, put_u64

cdef int SHARING_TAG_INDEX
cdef int CLEANUP_PENDING_FLAGS, FLAG_END_REQUESTED, FLAG_CDR_WRITE_STARTED
cdef int STATE_AWAITING_ACK, STATE_CONFIRMED, STATE_DELETED
cdef size_t HEADER_OFFSET_OF_STEADY_CLOCK_BASE
cdef long long _OVERDUE_DIALOG_ABANDONED_AFTER_S, ANYCAST_TAKEOVER_DELAY_S, MIN_CLOCK_STEP_MS
cdef int CORRUPT_SHM_RECORDS, DIALOG_UPDATES_LOST, LOCK_TIMEOUTS
cdef unsigned long long _DIALOG_ID_BLOCK_SIZE, WRITE_FAILED_SENTINEL


@cython.final
cdef class DialogStore:
    cdef readonly DialogTable table
    cdef readonly DialogProfiles profiles
    cdef public DialogTrackingSettings rules
    cdef readonly HybridClock version_clock
    cdef readonly Counters counters
    cdef readonly SharedClusterState cluster
    cdef public object on_dialog_state_change, on_unmatched_ack_or_bye
    cdef double monotonic_time_s
    cdef bint has_lock_timed_out
    cdef readonly long long wall, wall_ms
    cdef unsigned long long next_dialog_id, reserved_dialog_ids_end
    cdef readonly object commit_retry_queue, changes_awaiting_replication
    cdef public double next_commit_retry_at

    cpdef set_time(self, long long wall_ms, double monotonic=*)
    cpdef Py_ssize_t ms_since_answer(self, bytes record) except? -1
    @cython.locals(base="long long", monotonic_ms="long long", step="long long")
    cpdef Py_ssize_t clock_step_ms(self) except? -1
    @cython.locals(dialog_id=bytearray, p="unsigned char *")
    cpdef bytes new_dialog_id(self)
    @cython.locals(payload=bytes)
    cpdef tuple read_record(self, bytes key)
    @cython.locals(tag=bytes, p="const unsigned char *", owner="unsigned int")
    cpdef bint is_owned_by_this_node(self, bytes encoded_dialog) except *
    @cython.locals(p="unsigned char *")
    cpdef bytes encode_with_new_version(
        self, bytearray mutable_record, unsigned long long previous_version
    )
    @cython.locals(p="const unsigned char *")
    cpdef unsigned long long commit_record(self, bytes key, unsigned long long cas_token,
                                   bytes encoded_dialog) except? 2
    cpdef bint remove_ended_dialog(
        self, bytes key, unsigned long long cas_token, bytes encoded_dialog
    ) except *
    cpdef bint remove_record(self, bytes key, unsigned long long cas_token) except *
    @cython.locals(payload=bytes, cas_token="unsigned long long")
    cpdef bint remove_dialog_if_finished(self, bytes key) except *
    cpdef queue_commit_retry(self, object apply_change)
    cpdef defer_change_until_dialog_arrives(self, object apply_change)
    cpdef retry_failed_commits(self, double now)
    cpdef count_commit_error(self, object error)


@cython.locals(p="const unsigned char *", due_at="long long", is_answered=bint)
cpdef bint is_dialog_abandoned(bytes encoded_dialog, long long now_s) except *
