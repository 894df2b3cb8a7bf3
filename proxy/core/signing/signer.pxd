cimport cython
from proxy.core.signing.siphash cimport SipHash, siphash
from proxy.sip.message cimport Message
from libc.string cimport memcmp, memcpy

cdef inline unsigned long long hex8_word(unsigned long long n) noexcept:
    """Return the eight hex digits of a 32-bit number as a word, highest digit first in memory."""
    n = n >> 16 | (n & 0xFFFF) << 32
    n = (n >> 8 & 0x000000FF000000FFULL) | (n & 0x000000FF000000FFULL) << 16
    n = (n >> 4 & 0x000F000F000F000FULL) | (n & 0x000F000F000F000FULL) << 8
    # adding 6 to a digit of 10 or more sets bit 4; "a" is 39 above "0" + 10
    return n + 0x3030303030303030ULL + (
        (n + 0x0606060606060606ULL) >> 4 & 0x0101010101010101ULL
    ) * 39

cdef inline void put_hex16(unsigned char *out, unsigned long long number) noexcept:
    """Write a 64-bit number as sixteen hex digits."""
    cdef unsigned long long high = hex8_word(number >> 32)
    cdef unsigned long long low = hex8_word(number & 0xFFFFFFFFULL)
    memcpy(out, &high, 8)
    memcpy(out + 8, &low, 8)

cdef inline bytes _hex16(unsigned long long number):
    """Return a 64-bit number as sixteen hex digits."""
    cdef unsigned char digits[16]
    put_hex16(digits, number)
    return digits[:16]

cdef inline bint matches_hex16(
    const unsigned char *p, Py_ssize_t offset, unsigned long long number
) noexcept:
    """Return True if the sixteen characters at `offset` are the hex digits of `number`."""
    cdef unsigned char digits[16]
    put_hex16(digits, number)
    return memcmp(p + offset, digits, 16) == 0

cdef unsigned long long _LOW_32_BITS, _ROUTE_COOKIE_MAC_DOMAIN_SEPARATOR
cdef unsigned long long _FLOW_TOKEN_MAC_DOMAIN_SEPARATOR
cdef unsigned long long _TO_TAG_MAC_DOMAIN_SEPARATOR
cdef unsigned long long _OWN_BRANCH_MAC_DOMAIN_SEPARATOR
cdef Py_ssize_t OWN_VIA_BRANCH_LENGTH
cdef bytes _MAGIC_COOKIE
cdef SipHash _shared_hasher

cdef inline bytes _format_branch(unsigned long long mac, unsigned long long suffix):
    """Format a Via branch from its MAC and suffix."""
    cdef unsigned char text[39]
    memcpy(text, b"z9hG4bK", 7)
    put_hex16(text + 7, mac)
    put_hex16(text + 23, suffix)
    return text[:39]

cpdef bytes format_fixed_width_hex(unsigned long long value, int width)

@cython.final
cdef class BranchAndRouteSigner:
    cdef readonly unsigned long long mac_key_first_half, mac_key_second_half, hash_key_first_half
    cdef readonly unsigned long long hash_key_second_half
    cdef readonly object token_cipher
    cdef public long long cipher_switch_time
    cdef public bint issues_released_tokens
    cdef readonly dict encrypted_call_id_and_tag_cache, decrypted_token_cache
    @cython.locals(hasher=SipHash)
    cpdef unsigned long long loop_hash(
        self, Message request, bytes request_uri, bytes routes
    ) except? 0
    @cython.locals(hasher=SipHash)
    cpdef unsigned long long hash_target_for_via_branch(
        self, bytes uri, bytes received_address, bytes path, unsigned int attempt
    ) except? 0
    @cython.locals(suffix="unsigned long long")
    cpdef bytes make_via_branch(
        self, Message request, bytes source_host_id, unsigned long long loop_hash,
        unsigned long long target_hash
    )
    @cython.locals(suffix="unsigned long long")
    cpdef bint verify_via_branch(
        self, bytes branch, bytes second_via_branch, bytes source_host_id, Message response
    ) except *
    @cython.locals(hasher=SipHash)
    cdef unsigned long long _branch_mac(
        self, bytes branch, bytes origin, Message message, unsigned long long suffix
    ) except? 0
    cpdef bytes sign_record_route(self, bytes call_id, bytes caller_tag, bytes dialog_id=*)
    cpdef bint verify_record_route_signature(
        self, bytes data, Py_ssize_t offset, bytes call_id, bytes caller_tag, bytes dialog_id
    ) except -1
    @cython.locals(hasher=SipHash)
    cdef unsigned long long _route_signature_mac(self, bytes call_id, bytes caller_tag,
        bytes dialog_id) except? 0
    @cython.locals(hasher=SipHash)
    cpdef unsigned long long flow_token_mac(
        self, bytes call_id, bytes host, unsigned long long port, bytes nat_address
    ) except? 0
    @cython.locals(hasher=SipHash)
    cpdef bytes local_to_tag(self, Message request)
    cpdef bytes via_branch_for_own_request(self, bytes request_id)
