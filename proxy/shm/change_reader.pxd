cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.changes cimport ChangeLogRingBuffer, change_log_entry_size_in_slots

cdef int _ENTRY_OVERWRITTEN, _ENTRY_SKIPPED, _ENTRY_ANY_RECORD_IN_STRIPE_CHANGED
cdef int _ENTRY_NOT_YET_WRITTEN
cdef long long _STALLED_WRITER_TIMEOUT_MS


@cython.final
cdef class TableChange:
    cdef readonly int table
    cdef readonly bytes key
    cdef readonly long long lock_stripe_index


@cython.locals(change=TableChange)
cpdef TableChange make_change_log_entry(int table, bytes key, long long lock_stripe=*)


@cython.final
cdef class TableChangeLogReader:
    cdef readonly ChangeLogRingBuffer ring
    cdef readonly uint64_t position
    cdef readonly bint has_missed_changes
    cdef uint64_t _last_seen_count_of_lost_changes
    cdef long long _writer_stalled_since_ms

    cpdef skip_to_ring_head(self)
    @cython.locals(table_changes=list, ring=ChangeLogRingBuffer, state=int)
    cpdef list read_next_changes(self, Py_ssize_t limit, long long now_ms)
    @cython.locals(ring=ChangeLogRingBuffer, state=int)
    cpdef int read_next_entry(self, long long now_ms) except -1
    cpdef bint skip_own_change(self, bytes key, uint64_t end_position) except -1
    cdef bint _has_stalled_writer_timed_out(self, long long now_ms) except *
