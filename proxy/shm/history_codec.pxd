cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.event_ring cimport EventRing, hash_byte_range_to_bucket
from proxy.shm.packed cimport (
    immutable_copy, get_u16, get_u64, put_u16, put_u32, put_u64, zeroed_buffer,
)
from proxy.sip.bytes_builder cimport put_bytes
from proxy.sip.grammar cimport find_byte, ranges_equal

cdef Py_ssize_t _MAX_TEXT_BYTES, _MAX_DETAILS_BYTES, _STATUS_CODE_OFFSET, _NODE_ID_OFFSET
cdef Py_ssize_t _TIMESTAMP_OFFSET, _TEXT_FIELDS_OFFSET
cdef size_t EVENT_HEADER_BYTES
cdef int _USER_TEXT_INDEX, _CALLEE_TEXT_INDEX, _SOURCE_ADDRESS_TEXT_INDEX, _CALL_ID_TEXT_INDEX
cdef int _GATEWAYS_TEXT_INDEX
cdef int _TRANSFEROR_TEXT_INDEX, _DETAILS_TEXT_INDEX, _TEXT_FIELD_COUNT
cdef int _MAX_EVENTS_CHECKED_FOR_DUPLICATE, _COLON, _LEFT_SQUARE_BRACKET, _RIGHT_SQUARE_BRACKET
cdef int _PLUS_SIGN, _AT_SIGN
cdef unsigned int _STATUS_OK
cdef uint64_t _MAX_U32
cdef bytes _TEXT_LENGTH_OFFSETS

@cython.locals(offsets="const unsigned char *", size=Py_ssize_t, field=int, body=bytearray,
               p="unsigned char *", offset=Py_ssize_t, text=bytes)
cpdef bytes encode_event(int kind, uint64_t at_ms, tuple texts, unsigned int code,
                         uint64_t duration_ms, unsigned int occurrences, unsigned int repeat_span_s,
                         unsigned int node)
@cython.locals(size=Py_ssize_t, body=bytes, batch=bytearray, offset=Py_ssize_t)
cpdef bytes concatenate_events(list encoded_events)
@cython.locals(p="const unsigned char *", bodies=list, offset=Py_ssize_t)
cpdef list split_events(bytes batch)
cdef Py_ssize_t _truncated_text_length(bytes text, int field_index) except -1
@cython.locals(offsets="const unsigned char *", offset=Py_ssize_t, i=int)
cdef Py_ssize_t _text_offset(const unsigned char *event, int field_index) except -1
@cython.locals(p="const unsigned char *")
cpdef bint is_answered_call(bytes encoded_event) except -1
@cython.locals(p="const unsigned char *", bucket="unsigned int", position=uint64_t, _=int,
               earlier=bytes, has_gateways=bint)
cpdef bint add_answered_call_to_history(EventRing ring, bytes body) except -1
@cython.locals(p="const unsigned char *", bucket="unsigned int", position=uint64_t, _=int,
               earlier=bytes, events=list, is_repeat=bint)
cpdef list find_similar_recent_events(EventRing ring, bytes encoded_event, int search_depth)
cdef bint _have_same_parties(bytes body, bytes other_body) except -1
@cython.locals(p="const unsigned char *", q="const unsigned char *",
               offsets="const unsigned char *", size=int, offset=Py_ssize_t)
cdef bint _have_same_text(bytes body, bytes other_body, int field_index) except -1
@cython.locals(
    p="const unsigned char *", has_transferor_aor=bint, source="unsigned int",
    user_bucket="unsigned int", position=uint64_t, head=size_t, previous=uint64_t,
    link_offset=size_t,
)
cpdef append_and_index_history_event(EventRing ring, bytes encoded_event, int category)
@cython.locals(offset=Py_ssize_t, end=Py_ssize_t)
cdef unsigned int _search_bucket_for_text_field(
    const unsigned char *event, int field_index
) except? 4294967295
@cython.locals(offset=Py_ssize_t, end=Py_ssize_t, colon=Py_ssize_t)
cdef unsigned int _search_bucket_for_source_host(const unsigned char *event) except? 4294967295

cdef int _MAX_PADDING_BYTES
cpdef bytes append_cause(bytes encoded_event, bytes cause)
