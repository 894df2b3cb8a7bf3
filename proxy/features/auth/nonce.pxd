cimport cython

from proxy.core.signing.signer cimport format_fixed_width_hex, matches_hex16
from proxy.core.signing.siphash cimport SipHash, siphash
from proxy.sip.grammar cimport parse_hex, slice_bytes, word_at

cdef extern from *:
    """
    static inline unsigned long long fold_multiply(unsigned long long a, unsigned long long b)
    {
        unsigned __int128 product = (unsigned __int128)a * b;
        return (unsigned long long)(product >> 64) ^ (unsigned long long)product;
    }
    """
    unsigned long long fold_multiply(unsigned long long a, unsigned long long b) noexcept

cdef Py_ssize_t _NONCE_BYTES
cdef long long _MAX_CLOCK_SKEW_MS
cdef unsigned long long _NONCE_TABLE_PAGE_MASK, _CONSECUTIVE_NONCES_PER_MEMORY_PAGE
cdef SipHash _mac_hasher


@cython.final
cdef class DigestNonceIssuer:
    cdef readonly unsigned long long siphash_key0
    cdef readonly unsigned long long siphash_key1
    cdef readonly unsigned long long issuer_id
    cdef public long long lifetime_ms
    cdef public bint binds_nonce_to_source
    cdef readonly unsigned long long node_id
    cdef unsigned long long _issued_count, _serial_bits_selecting_memory_page

    @cython.locals(head=bytes)
    cpdef bytes generate(self, unsigned long long now_ms, bytes realm, int algorithm, bytes source)
    @cython.locals(serial="unsigned long long")
    cdef unsigned long long _new_serial(self, unsigned long long now_ms) except? 0
    @cython.locals(head=bytes)
    cpdef long long verified_issue_time_ms(
        self, bytes nonce, bytes realm, int algorithm, bytes source
    ) except? 0
    @cython.locals(p="const unsigned char *", aligned_size=Py_ssize_t, offset=Py_ssize_t,
                   hash_value="unsigned long long")
    cpdef unsigned long long hash_datagram_and_source(self, bytes data, bytes hostport) except? 0
    cpdef bint was_issued_by_this_node(self, bytes nonce) except *
    cpdef bint is_fresh(self, long long issued_ms, long long now_ms) except *
    @cython.locals(signed_data=bytes)
    cdef unsigned long long _mac(
        self, bytes time_and_serial, bytes realm, int algorithm, bytes source
    ) except? 0


@cython.locals(serial="unsigned long long")
cpdef unsigned long long nonce_serial(bytes nonce) except 0
