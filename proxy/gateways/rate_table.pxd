cimport cython
from libc.stdint cimport uint64_t

from proxy.dialog.billing.rate cimport Rate
from proxy.shm.arena cimport Arena

cdef size_t _KEYS_OFFSET, _TERMS_BYTES
cdef uint64_t _BLOCKED, _DELETED
cdef int _PRICE_BITS, _MAX_PREFIX_DIGITS, _MAX_SHORT_CODE_DIGITS, _MAX_CACHED_RATES


@cython.final
cdef class RateTable:
    cdef readonly Arena arena
    cdef readonly Py_ssize_t row_count
    cdef readonly uint64_t starts_at
    cdef size_t _values_offset, _terms_offset
    cdef dict _rate_by_value

    @cython.locals(end=Py_ssize_t, key=uint64_t, terms_at=size_t)
    cpdef Py_ssize_t find_row(self, uint64_t number_key, uint64_t now) except -2
    @cython.locals(start=Py_ssize_t, middle=Py_ssize_t)
    cdef Py_ssize_t _count_keys_up_to(self, uint64_t key, Py_ssize_t end) except -1
    cdef size_t _find_terms(self, uint64_t value) noexcept
    @cython.locals(value=uint64_t, rate=Rate, arena=Arena, terms_at=size_t, per_minute=uint64_t)
    cpdef Rate read_rate(self, Py_ssize_t row)


@cython.locals(key=uint64_t, digit_count=int, zero_count=int, has_plus=bint, character="unsigned char")
cpdef uint64_t pack_number(bytes user) except? 0
@cython.locals(shift=int)
cdef uint64_t _remove_last_digit(uint64_t key) noexcept
