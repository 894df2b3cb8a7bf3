cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from proxy.limits.rates cimport sliding_window_count, is_in_sampled_fraction
from proxy.shm.arena cimport Arena, hash64

cdef uint32_t _TAILDROP_ALGORITHM, _RED_ALGORITHM, _SLIDING_WINDOW_ALGORITHM
cdef uint32_t _NETWORK_LOAD_ALGORITHM
cdef uint32_t _PER_SECOND_ALGORITHM, _MAX_EVICTION_SCAN_ENTRIES
cdef Py_ssize_t _MAX_PIPE_NAME_BYTES
cdef int _MAX_CAS_ATTEMPTS
cdef size_t _MAX_PEERS_PER_PIPE
cdef uint64_t _MAX_RATE_LIMIT, _MASK32, _MAX_CLOCK_SKEW_INTERVALS, _MAX_LOAD_SAMPLE_AGE_MS
cdef uint64_t _LAST_USE_TIME_RESOLUTION_MS
cdef uint64_t _PEER_REPORT_TTL_DECISECONDS
cdef uint64_t _DELETED_HASH_SLOT_MARKER
cdef size_t _LOCK_OFFSET, _HASH_INDEX_OFFSET, _RECEIVE_QUEUE_BYTES_OFFSET, _LOAD_SAMPLE_TIME_OFFSET
cdef size_t _PIPE_COUNT_OFFSET, _NEXT_FREE_ENTRY_HINT_OFFSET
cdef size_t _PIPE_NAME_LENGTH_OFFSET, _RATE_LIMIT_ALGORITHM_OFFSET, _DROP_RATE_OFFSET
cdef size_t _RATE_LIMIT_OFFSET
cdef size_t _LAST_USE_TIME_OFFSET, _IS_PIPE_FROM_CONFIG_OFFSET, _STORED_PEER_REPORT_COUNT_OFFSET
cdef size_t _PIPE_NAME_OFFSET
cdef size_t _OFFERED_REQUEST_COUNTS_OFFSET, _ADMITTED_REQUEST_COUNTS_OFFSET
cdef size_t _PEER_REQUEST_COUNTS_OFFSET, _BYTES_PER_PEER_REPORT
cdef size_t _REQUESTS_PER_TIME_SLOT_OFFSET


@cython.final
cdef class RateLimitTable:
    cdef readonly Arena arena
    cdef readonly object timing_settings
    cdef readonly uint32_t capacity
    cdef readonly size_t hash_index_slot_count
    cdef readonly size_t entries_offset
    cdef readonly size_t entry_bytes
    cdef readonly uint64_t hash_seed
    cdef uint64_t _counting_interval_ms
    cdef uint64_t _time_slot_length_ms
    cdef uint64_t _time_slots_per_window
    cdef uint64_t _time_slots_per_pipe
    cdef uint64_t _request_count_lifetime_ms
    cdef bint _is_limit_per_counting_interval

    @cython.locals(offset="size_t")
    cpdef int check_request(self, bytes name, uint64_t limit, uint32_t algorithm,
                    uint64_t now_ms) except -1
    @cython.locals(allowed="uint64_t")
    cpdef uint64_t requests_allowed_per_interval(self, uint64_t limit) noexcept
    @cython.locals(epoch="uint64_t", counter_offset="size_t")
    cdef int _check_sliding_window(self, size_t offset, uint64_t limit, uint32_t algorithm,
                          uint64_t now_ms) except -1
    @cython.locals(period="uint64_t", slots="uint64_t", epoch="uint64_t", oldest_epoch="uint64_t",
                   oldest_count="uint64_t", span="uint64_t")
    cdef uint64_t _admitted_in_last_second(self, size_t offset, uint64_t now_ms) except? 0
    @cython.locals(epoch="uint64_t")
    cdef int _check_taildrop(self, size_t offset, uint64_t limit, uint64_t now_ms) except -1
    @cython.locals(request_number="uint64_t", offered="uint64_t")
    cdef int _check_red(self, size_t offset, uint64_t limit, uint64_t now_ms) except -1
    @cython.locals(request_number="uint64_t")
    cdef bint _should_drop_for_cpu_load(self, size_t offset, uint64_t now_ms) except *
    @cython.locals(sampled_at="uint64_t")
    cdef bint _has_fresh_load_sample(self, uint64_t now_ms) except *
    @cython.locals(oldest_epoch="uint64_t", span="uint64_t")
    cpdef uint64_t recently_admitted_count(
        self, size_t limiter_offset, uint32_t algorithm, uint64_t now_ms
    ) except? 0
    @cython.locals(peer_count="uint32_t", used="uint64_t")
    cdef uint64_t _remaining_quota(self, size_t offset, uint64_t limit, uint64_t now_ms) except? 0
    @cython.locals(oldest="uint64_t", total="uint64_t", counter="uint64_t", index="size_t")
    cpdef uint64_t _sum_peer_request_counts(self, size_t offset, uint64_t now_ms) except? 0
    cdef uint64_t _increment_interval_counter(
        self, size_t counters_offset, uint64_t epoch
    ) except? 0
    @cython.locals(epoch="uint64_t", current="uint64_t", previous="uint64_t")
    cdef uint64_t _sliding_window_count(self, size_t counters_offset, uint64_t now_ms) except? 0
    @cython.locals(counter="uint64_t")
    cdef uint64_t _read_counter(self, size_t offset, uint64_t epoch) except? 0
    @cython.locals(counter="uint64_t", new_counter="uint64_t", is_current="bint", _=int)
    cdef uint64_t _increment_counter(self, size_t offset, uint64_t epoch) except? 0
    @cython.locals(counter="uint64_t", _=int)
    cdef int _undo_increment(self, size_t offset, uint64_t epoch) except -1
    cdef int _update_limit_and_last_use(self, size_t offset, uint64_t limit, uint32_t algorithm,
        uint64_t now_ms) except -1
    @cython.locals(tag="int64_t")
    cpdef size_t find_limiter_offset(self, bytes name) except? 0
    @cython.locals(
        name_hash="uint64_t", mask="size_t", index="size_t", _="size_t", index_entry="uint64_t",
        offset="size_t",
    )
    cdef int64_t _find_in_hash_index(self, bytes name) except? -1
    cdef size_t _entry_offset(self, size_t entry_index) noexcept
    cdef bytes _shorten_pipe_name(self, bytes name)
    @cython.locals(offset="size_t", entry_index="int64_t")
    cpdef size_t find_or_create_limiter(self, bytes name, uint64_t limit, uint32_t algorithm,
                      uint64_t now_ms) except? 0
    @cython.locals(
        offset="size_t", name_hash="uint64_t", index="size_t", index_entry="uint64_t",
        tag="uint64_t",
    )
    cdef size_t _init_entry(self, size_t entry_index, bytes name, uint64_t limit,
        uint32_t algorithm,
                      uint64_t now_ms) except? 0
    @cython.locals(hint="uint32_t", entry_index="int64_t", step="uint32_t", candidate="uint32_t")
    cdef int64_t _find_free_entry(self, uint64_t now_ms) except? -1
    cdef bint _is_idle(self, size_t offset, uint64_t now_ms, uint64_t min_idle_ms) except *
    @cython.locals(offset="size_t", length="uint32_t", index="int64_t", mask="int64_t")
    cdef int _remove_pipe(self, size_t entry_index) except -1
    @cython.locals(remaining="uint32_t", entry_index="uint32_t")
    cdef Py_ssize_t _end_of_used_entries(self) except -1
    @cython.locals(removed="int", lifetime_ms="uint64_t", entry_index="size_t")
    cpdef int remove_idle_pipes(self, uint64_t now_ms) except -1
    cdef bint _lock(self) except *
    @cython.locals(live_count="uint32_t", entry_index="uint64_t", index="size_t")
    cpdef int _repair_after_lock_holder_crash(self) except -1
    @cython.locals(entry_number="uint64_t", index="size_t", offsets="list")
    cpdef list all_limiter_offsets(self)
    @cython.locals(offsets=list, entry_index="uint32_t", offset="size_t", used_at="uint64_t")
    cpdef list active_limiter_offsets(self, uint64_t now_ms)
