cimport cython
from libc.stdint cimport uint16_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena, hash64

cdef unsigned long long _MASK32
cdef size_t _RING_HEAD_OFFSET, _LOST_CHANGE_COUNT_OFFSET, _READER_STATES_OFFSET
cdef size_t _PROCESSED_POSITION_OFFSET, _CACHE_LINE_BYTES, _RING_DATA_OFFSET, _RING_SLOT_BYTES
cdef size_t _ENTRY_CHECKSUM_OFFSET, _ENTRY_TABLE_ID_OFFSET, _ENTRY_KEY_LENGTH_OFFSET
cdef size_t _ENTRY_KEY_OFFSET, _KEY_BYTES_IN_FIRST_SLOT, _KEY_BYTES_IN_CONTINUATION_SLOT
cdef uint64_t _RING_SLOT_PUBLISHED, _RING_SLOT_CONTINUATION, _RING_SLOT_SKIPPED
cdef uint32_t _KEY_LENGTH_MARKING_LOCK_STRIPE, _MAX_RING_READERS
cdef size_t _MAX_KEY_BYTES
cdef int _MAX_APPEND_ATTEMPTS, _RING_SLOT_STATE_BIT_COUNT, _ENTRY_NOT_YET_WRITTEN
cdef int _ENTRY_RECORD_CHANGED
cdef int _ENTRY_ANY_RECORD_IN_STRIPE_CHANGED, _ENTRY_SKIPPED, _ENTRY_OVERWRITTEN


@cython.final
cdef class ChangeLogRingBuffer:
    cdef readonly Arena arena
    cdef readonly uint64_t ring_slot_count, next_read_position, last_appended_position
    cdef readonly uint32_t last_read_table_id
    cdef readonly bytes last_read_key
    cdef uint64_t _cached_head_position

    cpdef uint64_t append_change(self, uint32_t table_id, bytes key) except? 0
    cpdef uint64_t mark_lock_stripe_dirty(self, uint32_t table_id, uint32_t stripe) except? 0
    @cython.locals(
        size="size_t", slot_count="uint64_t", attempt="int", position="uint64_t", offset="size_t",
        slot_header="uint64_t",
    )
    cdef uint64_t _append(self, uint32_t table_id, uint32_t key_length, bytes key) except? 0
    @cython.locals(copied="Py_ssize_t", offset="size_t")
    cdef int _write_long_key(self, uint64_t position, bytes key) except -1
    cdef uint64_t _record_lost_change(self) except? 0
    @cython.locals(offset="size_t", slot_header="uint64_t", table="uint32_t",
                   length="uint32_t", size="size_t", key="bytes")
    cpdef int read_entry(self, uint64_t position) except -1
    @cython.locals(offset="size_t", slot_header="uint64_t")
    cpdef bint skip_incomplete_entry(self, uint64_t position) except -1
    @cython.locals(key="bytes", copied="size_t")
    cdef bytes _read_key(self, uint64_t position, size_t size)
    cdef size_t _ring_slot_offset(self, uint64_t position)
    cdef uint32_t _checksum(self, uint64_t position, uint32_t table_id, uint32_t key_length,
                         bytes key) except? 0
    @cython.locals(offset="size_t")
    cpdef bint request_reader_wakeup(self, uint32_t reader, uint64_t cursor) except -1
    cpdef int cancel_reader_wakeup(self, uint32_t reader) except -1
    cpdef bint is_reader_sleeping(self, uint32_t reader) except -1
    cpdef int set_processed_position(self, uint32_t reader, uint64_t position) except -1
    cpdef uint64_t position_processed_by_reader(self, uint32_t reader_index) except? 0
    cdef size_t _reader_state_offset(self, uint32_t reader) except 0


@cython.locals(size="size_t")
cpdef uint64_t change_log_entry_size_in_slots(bytes key) except 0
