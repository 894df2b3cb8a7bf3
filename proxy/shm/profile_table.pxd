cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena, hash64
from proxy.shm.packed cimport get_u32

cdef uint64_t _MASK32
cdef size_t _CACHE_LINE_BYTES, _LOCK_STRIPE_COUNT, _LOCK_STRIPES_OFFSET, _KEY_HASH_ARRAY_OFFSET
cdef size_t _PENDING_OP_CODE_OFFSET, _PENDING_OP_ENTRY_INDEX_OFFSET, _PENDING_OP_SLOT_INDEX_OFFSET
cdef size_t _PENDING_OP_OLD_COUNT_OFFSET
cdef uint32_t _OP_ADD_DIALOG, _OP_REMOVE_DIALOG, _MEMBER_SLOT_BEING_FILLED_BIT
cdef size_t _PROFILE_ENTRY_BYTES, _ENTRY_REUSE_COUNT_OFFSET, _DIALOG_COUNT_OFFSET
cdef size_t _PROFILE_KEY_LENGTH_OFFSET
cdef size_t _PROFILE_KEY_OFFSET, _PEER_DIALOG_COUNTS_OFFSET, _BYTES_PER_PEER_DIALOG_COUNT
cdef Py_ssize_t _MAX_DIALOG_PROFILE_KEY_BYTES
cdef size_t _MEMBER_SLOT_BYTES, _PROFILE_NUMBER_OF_MEMBER_OFFSET, _DIALOG_JOIN_TIME_OFFSET
cdef size_t _DIALOG_HASH_OFFSET
cdef size_t _DIALOG_ID_OFFSET
cdef uint32_t _MAX_PROBES_FOR_PROFILE_ENTRY, _MAX_PROBES_FOR_MEMBER_SLOT
cdef uint64_t _MAX_SLOTS_SCANNED_PER_RESULT


@cython.final
cdef class DialogProfileTable:
    cdef readonly Arena arena
    cdef readonly uint32_t profile_entry_capacity, member_slot_count
    cdef readonly uint64_t hash_seed
    cdef readonly size_t profile_entries_offset, member_slots_offset

    @cython.locals(hash32=uint32_t, stripe_offset=size_t, entry_index=int64_t, entry_offset=size_t,
                   count=uint32_t, member=int64_t, member_at=size_t)
    cpdef bint add_dialog_within_limit(self, bytes key, bytes dialog_id, uint32_t dialog_hash,
        uint32_t limit,
                    uint64_t now, bint check_for_duplicate=*) except -1
    @cython.locals(hash32=uint32_t, stripe_offset=size_t, entry_index=int64_t, member=int64_t)
    cpdef bint remove_dialog_from_profile(self, bytes key, bytes dialog_id, uint64_t now) except -1
    @cython.locals(hash32=uint32_t, stripe_offset=size_t, entry_index=int64_t, offset=size_t)
    cpdef bint store_peer_dialog_count(self, bytes key, uint32_t node, uint32_t incarnation,
        uint32_t count,
                      uint32_t expires_at, uint64_t now) except -1
    @cython.locals(hash32=uint32_t, entry_index=int64_t, entry_offset=size_t, generation=uint32_t,
                   size=uint32_t)
    cpdef uint32_t member_count(self, bytes key, uint64_t now) except? 0
    @cython.locals(entry_index=int64_t, entry_offset=size_t, offset=size_t)
    cpdef uint32_t find_counting_peer(self, bytes key, uint64_t now) except? 0
    cpdef bint has_profile_entry(self, bytes key) except *
    @cython.locals(stripe=size_t)
    cpdef _finish_interrupted_ops(self)
    cpdef bytes read_entry_key(self, uint32_t entry_index)
    @cython.locals(
        counts=list, entry_index=uint32_t, entry_offset=size_t, key=bytes, count=uint32_t
    )
    cpdef list dialog_counts_by_key_prefix(self, bytes prefix, uint64_t now)
    @cython.locals(offset=size_t)
    cpdef list list_members(self, bytes key)
    @cython.locals(offset=size_t)
    cpdef list list_dialog_hashes(self, bytes key)
    @cython.locals(
        members=list, member=uint32_t, end=uint64_t, offset=size_t, owner=uint32_t, key=bytes,
        dialog_id=bytes, dialog_hash=uint32_t,
    )
    cpdef tuple scan_members(self, uint32_t cursor, Py_ssize_t limit)
    @cython.locals(entry_index=uint32_t, end=uint32_t, offset=size_t)
    cpdef uint32_t free_empty_entries(self, uint32_t cursor, uint32_t limit, uint64_t now) except? 1
    @cython.locals(offset=size_t, owner=uint32_t, entry_index=uint32_t, stripe_offset=size_t)
    cpdef bint reclaim_slot_leaked_by_crash(self, uint32_t member_slot_index) except -1
    @cython.locals(hash32=uint32_t, stripe_offset=size_t)
    cpdef bint _lock_and_free_entry_if_empty(self, uint32_t entry_index, uint64_t now) except -1
    cpdef uint32_t hash_profile_key(self, bytes key) except 0
    @cython.locals(offset=size_t)
    cdef size_t _lock_stripe(self, uint32_t hash32) except 0
    @cython.locals(
        op=uint32_t, entry_index=uint32_t, old_count=uint32_t, offset=size_t, owner=uint32_t,
        is_member=bint, count=uint32_t,
    )
    cdef int _repair_stripe(self, size_t stripe_offset) except -1
    cdef int _record_pending_op(
        self, size_t stripe_offset, uint32_t op, uint32_t entry_index, uint32_t member,
        uint32_t old_count,
    ) except -1
    @cython.locals(entry_offset=size_t, count=uint32_t)
    cdef int _remove_member_locked(
        self, size_t stripe_offset, uint32_t entry_index, uint32_t member, uint64_t now
    ) except -1
    @cython.locals(entry_index=int64_t, offsets=list, member=uint32_t, offset=size_t)
    cdef list _member_offsets(self, bytes key)
    @cython.locals(mask=uint32_t, start_index=uint32_t, before_wrap=uint32_t, hashes=bytes,
                   p="const unsigned char *", step=uint32_t)
    cdef int64_t _find_profile_entry(self, bytes key, uint32_t hash32) except -2
    @cython.locals(offset=size_t)
    cdef bint _entry_has_key(self, uint32_t entry_index, bytes key, uint32_t hash32) except -1
    @cython.locals(mask=uint32_t, step=uint32_t, entry_index=uint32_t, offset=size_t)
    cdef int64_t _create_profile_entry(self, bytes key, uint32_t hash32) except -1
    @cython.locals(offset=size_t)
    cdef bint _free_entry_if_empty_locked(self, uint32_t entry_index, uint64_t now) except -1
    @cython.locals(
        mask=uint32_t, step=uint32_t, member=uint32_t, start_index=uint64_t, offset=size_t
    )
    cdef int64_t _claim_member_slot(self, uint32_t entry_index, bytes dialog_id) except -1
    @cython.locals(
        mask=uint32_t, step=uint32_t, member=uint32_t, start_index=uint64_t, offset=size_t
    )
    cdef int64_t _find_member(self, uint32_t entry_index, bytes dialog_id) except -2
    @cython.locals(total=uint32_t, offset=size_t)
    cdef uint32_t _sum_peer_dialog_counts(self, size_t entry_offset, uint64_t now) except? 0
    @cython.locals(free_offset=size_t, offset=size_t)
    cdef size_t _find_peer_slot(self, size_t entry_offset, uint32_t node, uint64_t now) except? 0
    @cython.locals(length=Py_ssize_t)
    cdef bytes _read_profile_key(self, size_t entry_offset)


cdef uint32_t _round_up_to_power_of_two(long long minimum) except 0
