"""Cython declarations for the Via and name-addr scanners."""

cimport cython

from proxy.sip.grammar cimport (
    DISPLAY_NAME_CHARS,
    LWS_CHARS,
    TOKEN_CHARS,
    URI_CHARS,
    Bytes,
    skip_scheme,
    packed_name_at,
    equals_ignore_case,
    scan_host,
    scan_param,
    skip_lws,
    skip_quoted,
    span_uri,
    word_at,
)

cdef long long _MAX_CSEQ
cdef int _MAX_TAG_BYTES
cdef unsigned long long _VIA_PROTOCOL_PREFIX
cdef unsigned long long _BRANCH_PARAM, _RPORT_PARAM, _RECEIVED_PARAM, _MADDR_PARAM, _TTL_PARAM
cdef unsigned long long _TAG_PARAM, _Q_PARAM, _EXPIRES_PARAM, _REG_ID_PARAM

cdef int _skip_via_protocol_and_version(Bytes data, int pos, int end) except -1
@cython.locals(i=int, offset=int, limit=int, port="long long")
cdef int scan_via(Bytes data, int start, int end, int *offsets) except -1
@cython.locals(name="unsigned long long", slot=int)
cdef int _scan_via_params(Bytes data, int pos, int end, int *offsets) except -1
@cython.locals(offset=int)
cdef int _scan_display_name(Bytes data, int pos, int end, int *offsets) except -1
@cython.locals(i=int)
cdef int scan_name_addr(Bytes data, int start, int end, int *offsets) except -1
@cython.locals(offset=int, name="unsigned long long", slot=int)
cdef int _scan_address_params(Bytes data, int pos, int end, int *offsets) except -1
@cython.locals(i=int, length=int)
cdef bint _second_tag_equals_first(Bytes data, int *offsets) noexcept
@cython.locals(i=int, digits_end=int, method_start=int, number="long long")
cdef int scan_cseq(Bytes data, int start, int end, int *offsets) except -1
cdef int scan_single_address(Bytes data, int start, int end, int *offsets) except -1
@cython.locals(i=int)
cdef bint _scan_display_name_with_comma(Bytes data, int start, int end, int *offsets) except *
cdef int _scan_from_or_to(Bytes data, int start, int end, int *offsets) except -1
cdef int _check_tag_length(int *offsets) except -1
cdef int _scan_from_or_to_lenient(Bytes data, int start, int end, int *offsets, str name) except -1
cdef int scan_from_and_to(
    Bytes data, int from_start, int from_end, int *from_offsets, int to_start, int to_end,
    int *to_offsets,
) except -1
