"""Cython declarations and inline helpers for SipHash."""

cimport cython
from libc.string cimport memcpy
from proxy.sip.grammar cimport word_at

cdef unsigned long long _SIPHASH_INIT_0, _SIPHASH_INIT_1, _SIPHASH_INIT_2, _SIPHASH_INIT_3

cdef inline unsigned long long _last_word(
    const unsigned char *p, Py_ssize_t start, Py_ssize_t size
) noexcept:
    """Return the final word: the bytes of `p` from `start`, with the length in the top byte."""
    cdef unsigned long long word = 0
    if size >= 8:  # load the last eight bytes; shift twice, because a shift by 64 is undefined
        word = word_at(p, size - 8) >> 1 >> (63 - 8 * (size - start))
    else:
        memcpy(&word, p, size)  # assumes little-endian, like the whole module
    return word | <unsigned long long>((size + 8) & 0xFF) << 56

cdef inline unsigned long long _rotate_left(unsigned long long number, int bits) noexcept:
    """Rotate a 64-bit number left by `bits`."""
    return number << bits | number >> (64 - bits)

cdef inline void _sip_round(unsigned long long *v) noexcept:
    """Apply one SipRound to the state `v`."""
    v[0] += v[1]
    v[1] = _rotate_left(v[1], 13) ^ v[0]
    v[0] = _rotate_left(v[0], 32)
    v[2] += v[3]
    v[3] = _rotate_left(v[3], 16) ^ v[2]
    v[0] += v[3]
    v[3] = _rotate_left(v[3], 21) ^ v[0]
    v[2] += v[1]
    v[1] = _rotate_left(v[1], 17) ^ v[2]
    v[2] = _rotate_left(v[2], 32)

cdef inline void _absorb_word(
    unsigned long long *v, unsigned long long word, bint fewer_rounds
) noexcept:
    """Absorb one 64-bit word into the state `v`."""
    v[3] ^= word
    _sip_round(v)
    if not fewer_rounds:
        _sip_round(v)
    v[0] ^= word

@cython.final
cdef class SipHash:
    cdef unsigned long long state[4]
    cdef bint uses_fewer_rounds
    @cython.locals(v="unsigned long long *")
    cdef int reset_with_key(
        self, unsigned long long key0, unsigned long long key1, bint fewer_rounds
    ) noexcept
    cdef int add_number(self, unsigned long long number) noexcept
    @cython.locals(v="unsigned long long[4]", state="unsigned long long *",
                   p="const unsigned char *", size=Py_ssize_t, aligned_size=Py_ssize_t,
                   offset=Py_ssize_t, fewer_rounds=bint)
    cdef int add_bytes(self, bytes text) noexcept
    @cython.locals(v="unsigned long long *")
    cdef unsigned long long finalize(self) noexcept

cdef SipHash _shared_hasher

cpdef unsigned long long siphash(
    unsigned long long key0, unsigned long long key1, unsigned long long prefix_u64, bytes data
) except? 0
