"""Cython declarations for the message builders."""

cimport cython

from proxy.sip.address cimport Address, parse_address
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport (
    Bytes,
    slice_bytes,
    equals_ignore_case,
    slice_equals,
    scan_param,
    skip_lws,
)
from proxy.sip.headers cimport Via
from proxy.sip.message cimport Message
from proxy.sip.values cimport scan_name_addr

cdef int FROM
cdef int TO
cdef int VIA
cdef int CALL_ID
cdef int REASON
cdef int ROUTE
cdef int MAX_FORWARDS
cdef list _DECIMAL_TEXT_BY_NUMBER
cdef bytes _EMPTY_BODY_TRAILER
cdef BytesBuilder _reusable_message_builder
cdef MessageEdits _reusable_message_edits
cdef int _MAX_EDITS_PER_MESSAGE
cdef unsigned long long _HEADERS_COPIED_TO_RESPONSE_MASK
cdef unsigned long long _RECORD_ROUTE_HEADER_BIT
cdef unsigned long long _TIMESTAMP_HEADER_BIT

@cython.locals(
    data=bytes, draft=BytesBuilder, copied_bits="unsigned long long", start=int, index=int,
    line_id=int, first_via=bint, fills_rport=bint, via_offsets="int *", has_empty_rport=bint,
)
cpdef bytes build_response(
    Message request, int status, bytes reason, bytes to_tag=*, bytes headers=*, bytes body=*,
    bytes via_params=*, bint record_route=*, Address source=*,
)
@cython.locals(data=bytes, via_offsets="int *", value=bytes, draft=BytesBuilder)
cpdef bytes top_via_with_received(Message request, Address source)
cpdef bint via_matches_source(Message request, Address source) except *
cdef bint _via_matches_source(bytes data, int *via_offsets, Address source) except -1
@cython.locals(p=Bytes, offsets="int[24]", pieces=list, i=int, end=int)
cdef bytes _rewrite_top_via(bytes data, int *via_offsets, Address source)
@cython.locals(port=int, address=Address)
cpdef Address response_address(Via via)

@cython.final
cdef class MessageEdits:
    cdef int start_offsets[160]
    cdef int end_offsets[160]
    cdef list replacements
    cdef int count
    cdef int clear(self) except -1
    @cython.locals(position=int)
    cdef int add(self, int start, int end, bytes text) except -1
    @cython.locals(p=Bytes, offsets="int[24]", index=int, end=int, i=int)
    cdef int remove_routes(self, Message request, int count) except -1
    @cython.locals(index=int, value=bytes)
    cdef int add_header_edits(self, Message message, tuple edits) except -1
    @cython.locals(data=bytes, copied_end=int, index=int, text=bytes)
    cdef bytes apply(self, BytesBuilder output_buffer, Message message)

@cython.locals(index=int, number=bytes, draft=BytesBuilder, message_edits=MessageEdits)
cpdef bytes build_forwarded_request(
    Message request, bytes request_uri, bytes own_via, bytes sender_via, int max_forwards,
    int drop_routes=*, bytes added_headers=*, tuple edits=*, bytes branch=*,
)
@cython.locals(
    data=bytes, p=Bytes, index=int, end=int, next_via_start=int, message_edits=MessageEdits,
    draft=BytesBuilder,
)
cpdef bytes build_forwarded_response(
    Message response, tuple header_edits=*, bytes extra_header_lines=*
)
@cython.locals(index=int, pieces=list)
cdef bytes _raw_header_lines(Message message, int header_id)
cdef bytes _build_hop_by_hop_request(
    Message request_sent, bytes method, bytes to_line, int max_forwards, bytes extra_headers=*
)
cpdef bytes build_ack(Message request_sent, Message response, int max_forwards=*)
cpdef bytes build_cancel(Message request_sent, int max_forwards=*, bytes reason=*)
cpdef bytes reason_header_lines(Message cancel)
