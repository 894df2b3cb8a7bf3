cimport cython

from proxy.sip.grammar cimport (
    PARAM_CHARS,
    TOKEN_CHARS,
    Bytes,
    find_byte,
    equals_ignore_case,
    scan_number,
    skip_lws,
    span_param,
    word_at,
)
from proxy.sip.scanner cimport hash_call_id_in_header

cdef int _MAX_MESSAGE_BYTES, _CONTENT_LENGTH_MISSING, _CONTENT_LENGTH_INVALID
cdef int _CONTENT_LENGTH_TOO_LARGE
cdef unsigned long long _BRANCH_PARAM_PREFIX, _CALL_ID_HEADER_PREFIX, _CONTENT_LENGTH_PREFIX
cdef unsigned long long _CONTENT_LENGTH_NAME_SUFFIX
cdef unsigned long long _CSEQ_HEADER_PREFIX, _VIA_HEADER_PREFIX
cdef unsigned long long _FIVE_BYTE_MASK, _SIX_BYTE_MASK
cdef bytes _ZERO_CONTENT_LENGTH_LINE


@cython.final
cdef class HeaderScanner:
    cdef bytes data
    cdef readonly int branch_start
    cdef readonly int branch_end
    cdef readonly int ack_or_cancel_marker
    cdef readonly unsigned int call_id_hash
    cdef readonly bint has_invite_cseq
    @cython.locals(
        p=Bytes, length=int, i=int, offset=int, content_length=int, first_letter=int, value=int,
        has_call_id=bint,
    )
    cdef int scan_message(self, bytes data, int start, int end) except? -1
    @cython.locals(p=Bytes, end=int, i=int)
    cdef scan_transaction_id(self, bytes data, bint with_method)
    cdef int reset(self, Bytes data, int start, int end) noexcept
    cdef bint _read_cseq_method(self, Bytes data, int position, int end) noexcept
    @cython.locals(offset=int, header_end=int)
    cdef int _find_branch(self, Bytes data, int position, int end) noexcept


cdef HeaderScanner _cached_header_scan

cpdef int message_size(bytes data, int start, int end) except? -1
cpdef cache_header_scan_result(bytes message, int start)
cpdef HeaderScanner scan_headers(bytes message)
cpdef HeaderScanner scan_transaction_key(bytes message, bint read_cseq_method)
@cython.locals(p=Bytes, end=int, offset=int, i=int, first_letter=int)
cpdef bytes ensure_content_length(bytes message)
@cython.locals(p=Bytes)
cpdef bint is_response(bytes data) except *
@cython.locals(offset=int)
cdef int _skip_header_name(Bytes data, int position, int end, bytes name) noexcept
cdef int _next_header_offset(Bytes data, int position, int end) noexcept
@cython.locals(offset=int, number="long long")
cdef int _parse_content_length(Bytes data, int position, int end) noexcept
@cython.locals(comma=int, start=int)
cdef int _find_branch_value(Bytes data, int position, int end) noexcept
cdef int _find_method(Bytes data, int position, int end) noexcept
cdef int _classify_method(Bytes data, int position, int end) noexcept
