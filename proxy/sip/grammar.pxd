"""Cython declarations and inline helpers for the SIP grammar scanners."""

cimport cython
from libc.string cimport memchr, memcmp, memcpy

ctypedef const unsigned char *Bytes

cdef bytes _TOKEN_CHAR_TABLE
cdef bytes _LWS_TABLE
cdef bytes _DIGIT_TABLE
cdef bytes _HEX_TABLE
cdef bytes _HOST_CHAR_TABLE
cdef bytes _PARAM_CHAR_TABLE
cdef bytes _CALL_ID_CHAR_TABLE
cdef bytes _URI_CHAR_TABLE
cdef bytes _DISPLAY_NAME_CHAR_TABLE
cdef bytes _PRINTABLE_TABLE
cdef bytes _LOWERCASE_BY_BYTE_TABLE
cdef bytes _HEADER_ID_BY_HASH_TABLE
cdef bytes _HEADER_NAME_LENGTH_TABLE
cdef bytes _LOWERCASE_HEADER_NAME_TABLE
cdef bytes _HEADER_NAME_CASE_MASK_TABLE
cdef bytes _ID_BY_COMPACT_NAME_TABLE
cdef Bytes TOKEN_CHARS
cdef Bytes LWS_CHARS
cdef Bytes DIGIT_CHARS
cdef Bytes HEX_CHARS
cdef Bytes HOST_CHARS
cdef Bytes PARAM_CHARS
cdef Bytes CALL_ID_CHARS
cdef Bytes URI_CHARS
cdef Bytes DISPLAY_NAME_CHARS
cdef Bytes PRINTABLE_CHARS
cdef Bytes LOWERCASE_BY_BYTE
cdef Bytes HEADER_ID_BY_HASH
cdef Bytes HEADER_NAME_LENGTHS
cdef Bytes LOWERCASE_HEADER_NAMES_BY_ID
cdef Bytes MASKS_TO_LOWERCASE_HEADER_NAMES
cdef Bytes HEADER_ID_BY_COMPACT_NAME
cdef unsigned long long _MASK_TO_LOWERCASE_8_BYTES, _SIP_SCHEME_AS_INTEGER
cdef unsigned long long _MASK_TO_LOWERCASE_SIP_SCHEME
cdef unsigned long long _SIP_SCHEME_MASK

cdef extern from "proxy/sip/spans.h":
    int span_printable(Bytes p, int i, int end, Bytes members) noexcept
    int span_uri(Bytes p, int i, int end, Bytes members) noexcept
    int span_call_id(Bytes p, int i, int end, Bytes members) noexcept
    int span_param(Bytes p, int i, int end, Bytes members) noexcept
    int span_host(Bytes p, int i, int end, Bytes members) noexcept
    int name_length(Bytes p, int i, int end) noexcept
    bint matches_lowercase(
        Bytes p, int i, int length, int end, Bytes text, Bytes case_bits, int at
    ) noexcept

cdef inline int find_byte(Bytes p, int start, int end, int byte) noexcept:
    """Return the index of a byte in p[start:end], or -1."""
    cdef Bytes match = <Bytes>memchr(p + start, byte, end - start)
    return -1 if match == NULL else <int>(match - p)

cdef inline bint slice_equals(Bytes p, Py_ssize_t start, Py_ssize_t end, bytes text) noexcept:
    """Return True if p[start:end] equals `text`."""
    return end - start == len(text) and memcmp(p + start, <Bytes>text, end - start) == 0

cdef inline bint ranges_equal(Bytes p, int i, Bytes other, int offset, int length) noexcept:
    """Return True if p[i:i + length] equals other[offset:offset + length]."""
    return memcmp(p + i, other + offset, length) == 0

cdef inline int find_text(bytes text, bytes part) noexcept:
    """Return the index of the first occurrence of the non-empty `part` in `text`, or -1."""
    cdef Bytes p = text
    cdef Bytes q = part
    cdef int size = <int>len(part)
    cdef int offset = 0
    cdef int last_start = <int>len(text) - size
    while offset <= last_start:
        offset = find_byte(p, offset, last_start + 1, q[0])
        if offset < 0 or memcmp(p + offset, q, size) == 0:
            return offset
        offset += 1
    return -1

cdef inline bint contains_text(bytes text, bytes part) noexcept:
    """Return True if the non-empty `part` occurs in `text`."""
    return find_text(text, part) >= 0

cdef inline unsigned long long word_at(const unsigned char *p, Py_ssize_t i) noexcept:
    """Return the eight bytes at index `i` as a little-endian integer."""
    cdef unsigned long long word
    memcpy(&word, p + i, sizeof(word))
    return word

cdef inline unsigned long long packed_name_at(Bytes p, int start, int end, int limit) noexcept:
    """Pack the lower-cased token in `p[start:end]` into an integer for fast comparison.

    Return 0 if it is longer than eight characters.
    """
    cdef unsigned long long name = 0
    cdef int offset = end
    cdef int unused_bits = 64 - 8 * (end - start)
    if not 0 <= unused_bits < 64:
        return 0
    if start + 8 <= limit:
        return (word_at(p, start) | _MASK_TO_LOWERCASE_8_BYTES) << unused_bits >> unused_bits
    while offset > start:
        offset -= 1
        name = name << 8 | p[offset] | 32
    return name

cdef inline int header_id_at(Bytes p, int start, int end, int limit) noexcept:
    """Return the ID of the header name p[start:end], or 0; `limit` is the end of the message."""
    cdef int length = end - start
    cdef int header_id
    if length == 1:
        return HEADER_ID_BY_COMPACT_NAME[p[start]]
    header_id = HEADER_ID_BY_HASH[
        (length * 2 + (p[start] | 32) * 43 + (p[end - 1] | 32) * 62) & 255
    ]
    if header_id == 0 or HEADER_NAME_LENGTHS[header_id] != length:
        return 0
    if matches_lowercase(
        p, start, length, limit, LOWERCASE_HEADER_NAMES_BY_ID, MASKS_TO_LOWERCASE_HEADER_NAMES,
        header_id * 32,
    ):
        return header_id
    return 0

cdef inline int skip_lws(Bytes p, int i, int end) noexcept:
    """Return the first index from `i` that is not linear white space."""
    while i < end and p[i] <= 32 and LWS_CHARS[p[i]]:
        i += 1
    return i

@cython.locals(p="const unsigned char *")
cdef bytes slice_bytes(bytes data, Py_ssize_t start, Py_ssize_t end)
cpdef object as_bytes(object text)
cpdef object ensure_str(object text)
cdef int skip_digits(Bytes data, int pos, int end) noexcept
@cython.locals(i=int, digit=int, value="long long")
cdef long long scan_number(Bytes data, int start, int end, long long limit) noexcept
@cython.locals(i=int, digit="unsigned long long", value="unsigned long long")
cdef unsigned long long parse_hex(Bytes data, int start, int end) noexcept
cdef int skip_quoted(Bytes data, int pos, int end) except -1
@cython.locals(start=int, quoted=bint)
cdef int scan_param(Bytes data, int pos, int end, int *offsets) except -1
@cython.locals(index=int, name_bytes=Bytes)
cdef bint equals_ignore_case(Bytes data, int start, int end, bytes name) noexcept
@cython.locals(i=int, octet=int, part_start=int, value=int)
cdef bint _is_valid_ipv4(Bytes data, int start, int end) noexcept
@cython.locals(i=int, groups=int, group_start=int, compressed=bint)
cdef bint _is_valid_ipv6(Bytes data, int start, int end) noexcept
@cython.locals(start=int)
cdef int scan_host(Bytes data, int pos, int end) except -1
cdef int parse_port(Bytes data, int start, int end) except -1
@cython.locals(i=int)
cdef int skip_scheme(Bytes data, int start, int end) except -1
