"""Cython declarations for the start line and header line scanners."""

cimport cython

from proxy.sip.grammar cimport (
    CALL_ID_CHARS,
    DIGIT_CHARS,
    LWS_CHARS,
    TOKEN_CHARS,
    URI_CHARS,
    Bytes,
    skip_scheme,
    find_byte,
    ranges_equal,
    equals_ignore_case,
    scan_number,
    span_call_id,
    span_uri,
    word_at,
)

cdef tuple _METHODS
cdef bytes _METHOD_INDEX_BY_HASH
cdef bytes _PACKED_METHOD_NAMES
cdef Bytes METHOD_INDEX_BY_HASH
cdef Bytes PACKED_METHOD_NAMES
cdef unsigned long long _SIP_VERSION_AND_SPACE, _SIP_VERSION_AND_CR
cdef int _MAX_CALL_ID_BYTES
cdef int _MAX_URI_BYTES
cdef int _MAX_HEADER_NAME_BYTES
cdef int _MAX_REQUEST_LINE_BYTES

@cython.locals(normalized=list, first_values=dict, line=bytes, name=bytes, colon=bytes, value=bytes)
cdef bytes normalize_message(bytes data, int start)
cdef int skip_sip_version(Bytes data, int pos, int end) except -1
@cython.locals(i=int)
cdef int skip_request_uri(Bytes data, int start, int end) except -1
@cython.locals(i=int, status=int)
cdef int skip_status_line(Bytes data, int start, int end) except -2
@cython.locals(i=int, offset=int, at_sign=int)
cdef int request_uri_end(Bytes data, int start, int end) except -1
@cython.locals(length=int, method_index=int, offset=int)
cdef str decode_method_name(Bytes buffer, int start, int end, bytes data)
@cython.locals(i=int)
cdef int skip_header_name(Bytes data, int start, int end) except -2
@cython.locals(offset=int)
cdef int _check_header_name_without_colon(Bytes data, int start, int pos, int end) except -2
@cython.locals(byte="unsigned char", next_byte="unsigned char")
cdef int skip_control_or_non_ascii_byte(Bytes data, int start, int pos, int end) except -2
@cython.locals(offset=int)
cdef int _skip_fold(Bytes data, int pos) except -1
@cython.locals(quoted=bint, i=int, byte="unsigned char", escaped="unsigned char")
cdef int _skip_quoted_pairs(Bytes data, int start, int end) except -2
cdef int raise_if_call_id_is_invalid(Bytes data, int start, int end) except -1
