from libc.stdint cimport uint64_t

cdef uint64_t _GOLDEN_RATIO_32, _MASK32

cpdef uint64_t sliding_window_count(
    uint64_t previous_count, uint64_t current_count, uint64_t elapsed, uint64_t period
) noexcept
cpdef bint is_in_sampled_fraction(
    uint64_t sequence_number, uint64_t numerator, uint64_t denominator
) noexcept
