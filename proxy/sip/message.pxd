"""Cython declarations for `Message` and its parser."""

cimport cython

from proxy.sip.grammar cimport (
    slice_bytes,
    TOKEN_CHARS,
    Bytes,
    PRINTABLE_CHARS,
    header_id_at,
    contains_text,
    name_length,
    equals_ignore_case,
    scan_number,
    span_printable,
    word_at,
)
from proxy.sip.headers cimport NameAddr, Via, parse_name_addr, parse_via, split_commas
from proxy.sip.lines cimport (
    raise_if_call_id_is_invalid,
    decode_method_name,
    request_uri_end,
    normalize_message,
    skip_header_name,
    skip_control_or_non_ascii_byte,
    skip_request_uri,
    skip_status_line,
    skip_sip_version,
)
from proxy.sip.uri cimport Uri, parse_uri
from proxy.sip.values cimport scan_cseq, scan_from_and_to, scan_via

cdef unsigned long long SINGLE_VALUE_HEADER_BITS
cdef unsigned long long REQUIRED_HEADER_BITS
cdef int _MAX_DATAGRAM_BYTES
cdef int _MAX_HEADER_LINES
cdef int _MAX_HEADER_LINE_BYTES
cdef int _MAX_FORWARDS_LIMIT
cdef int _MAX_VIA_HOPS
cdef int _MAX_METHOD_BYTES
cdef unsigned long long _BRANCH_PARAM_PREFIX
cdef int CALL_ID
cdef int CONTENT_LENGTH
cdef int CSEQ
cdef int FROM
cdef int MAX_FORWARDS
cdef int TO
cdef int VIA


@cython.final
cdef class Message:
    cdef readonly bytes data
    cdef readonly bint is_request
    cdef readonly str method
    cdef readonly int status
    cdef readonly bytes request_uri
    cdef readonly bytes call_id
    cdef readonly bytes from_tag
    cdef readonly bytes to_tag
    cdef readonly unsigned int cseq
    cdef readonly str cseq_method
    cdef readonly bytes branch
    cdef public bytes transaction_key  # b"" until the transaction layer computes it
    cdef readonly int max_forwards
    cdef readonly int content_length
    cdef readonly int start
    cdef readonly int first_line_end
    cdef readonly int headers_end
    cdef readonly int body_start
    cdef readonly int body_end
    cdef readonly int header_count
    cdef readonly int via_count
    cdef public bint has_prefixed_emergency_number
    cdef Uri _parsed_request_uri
    cdef Via _via
    cdef unsigned long long _present_headers_mask
    # One entry per header line. Lines of the same header are chained by index + 1; 0 ends a chain.
    cdef unsigned char header_id[128]
    cdef unsigned short name_start[129]
    cdef unsigned short value_start[128]
    cdef unsigned short value_end[128]
    cdef unsigned char _next_line_of_same_header[128]
    cdef unsigned char _first_line_by_header_id[64]
    cdef unsigned char _last_line_by_header_id[64]
    # Offsets from `scan_via` and `scan_name_addr`, whose docstrings list the indexes.
    cdef int via_offsets[24]
    cdef int from_offsets[24]
    cdef int to_offsets[24]

    cdef int _init_fields(self, bytes data) except -1
    cpdef int first_header_index(self, int header_id) except -2
    cpdef int next_header_index(self, int index) except -2
    cpdef bint has(self, int header_id) except -1
    @cython.locals(text=bytes)
    cpdef bytes value(self, int index)
    cpdef bytes sent_by(self)
    @cython.locals(offset=int, sent_by_end=int)
    cpdef bytes sent_by_and_branch(self)
    @cython.locals(host=bytes)
    cpdef bytes sent_by_host(self)
    cpdef int sent_by_port(self) except -1
    cpdef bint wants_rport(self) except *
    cpdef tuple header_line_offsets(self, int index)
    @cython.locals(index=int)
    cpdef header(self, int header_id)
    @cython.locals(index=int, values=list)
    cpdef list headers(self, int header_id)
    cpdef list values(self, int header_id)
    cpdef list named(self, bytes name)
    @cython.locals(
        index=int, start=int, end=int, own=bytes, known_id=int, indexes=list, matches=bint
    )
    cpdef list header_indexes_by_name(self, bytes name)


@cython.locals(message=Message, p=Bytes, i=int, end=int)
cpdef Message parse(bytes data)
@cython.locals(plain=bytes)
@cython.locals(i=int, uri_start=int)
cdef int _read_request_line(Message message, Bytes data, int start, int end) except -2
@cython.locals(
    count=int, start=int, offset=int, line_id=int, value=int, length=int, previous=int,
    seen_mask="unsigned long long", bit="unsigned long long", is_crlf=bint,
)
cdef int _read_headers(Message message, Bytes data, int pos, int end) except -2
@cython.locals(
    start="unsigned short *", end="unsigned short *", index=int, offset=int, to_index=int
)
cdef int _read_required_headers(Message message, Bytes data) except -1
@cython.locals(index=int, offsets="int[24]", end=int, i=int, count=int)
cdef int _read_vias(Message message, Bytes data) except -1
@cython.locals(index=int, offsets="int[24]")
cdef int _read_cseq(Message message, Bytes data) except -1
@cython.locals(index=int, number="long long")
cdef int _read_numeric_headers(Message message, Bytes data) except -1
