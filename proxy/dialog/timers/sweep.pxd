cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.header cimport count_legs, has_flag, read_created_ms, read_flags, read_state, read_version
from proxy.dialog.encoding.record cimport is_record_well_formed, read_dialog_string
from proxy.dialog.replication.outcome_certainty cimport is_answer_or_hang_up_inferred
from proxy.dialog.encoding.tombstone cimport is_dialog_tombstone
from proxy.dialog.store cimport DialogStore
from proxy.dialog.tracker cimport DialogTracker

cdef int STATE_DELETED, STATE_EARLY, _SWEEPS_TO_WAIT_AFTER_PEER_RESYNC
cdef unsigned int FLAG_CDR_WRITE_STARTED, CLEANUP_PENDING_FLAGS, FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL


cdef class DialogSweep:
    cdef readonly DialogTracker dialog_tracker
    cdef public object profile_member_cursor, tombstone_cursor, profile_entry_scan_cursor
    cdef object _peer_sync_times
    cdef long long _sweeps_since_peer_sync
    cdef bint _has_seen_split_brain
    cdef set _keys_of_messages_to_retry

    @cython.locals(dialog=Dialog, payload=bytes, state=int)
    cdef _process_due_dialog(self, bytes key)
    cdef bint _must_delay_cdr_for_peer(self, bytes encoded_dialog) except -1
    @cython.locals(
        store=DialogStore, key=bytes, scanned_payload=bytes, version="unsigned long long",
        early_cutoff="unsigned long long", has_capacity=bint,
    )
    cpdef Py_ssize_t sweep_tombstones(
        self, unsigned long long cutoff_version, unsigned long long replicated_version=*
    ) except -1
