cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.event_log cimport EventLog
from proxy.shm.packed cimport (
    immutable_copy, get_u16, get_u64, put_u16, put_u32, put_u64, zeroed_buffer,
)
from proxy.sip.bytes_builder cimport put_bytes
from proxy.sip.grammar cimport find_byte, ranges_equal

cdef Py_ssize_t _MAX_TEXT_BYTES, _MAX_DETAILS_BYTES, _STATUS_CODE_OFFSET, _NODE_ID_OFFSET
cdef Py_ssize_t _TIMESTAMP_OFFSET, _TEXT_FIELDS_OFFSET
cdef Py_ssize_t _MIN_INDEXED_DIGITS, _ACCOUNT_TEXT_COUNT, _MAX_KEYS, _RECENT_SEGMENTS
cdef int _KIND_CALL, _KIND_REGISTERED, _KIND_EXPIRED, _ACCOUNTS_MARKER
cdef bytes _SAME_TEXT
cdef tuple _CATEGORY_KEYS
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
@cython.locals(key=bytes, earlier=bytes, is_same_call=bint, has_gateways=bint)
cpdef bint add_answered_call_to_history(EventLog log, bytes body) except -1
@cython.locals(p="const unsigned char *", event=tuple, earlier=bytes, events=list, is_repeat=bint)
cpdef list find_similar_recent_events(EventLog log, bytes encoded_event, int search_depth)
cdef bytes _make_sender_key(bytes event)
cdef bint _have_same_parties(bytes body, bytes other_body) except -1
@cython.locals(p="const unsigned char *", q="const unsigned char *",
               offsets="const unsigned char *", size=int, offset=Py_ssize_t)
cdef bint _have_same_text(bytes body, bytes other_body, int field_index) except -1
@cython.locals(p="const unsigned char *", offsets="const unsigned char *", start=Py_ssize_t)
cdef bytes _read_text(bytes event, int field_index)
@cython.locals(
    count=Py_ssize_t, caller=bytes, payer=bytes, callee_account=bytes, size=Py_ssize_t, index=Py_ssize_t, text=bytes,
    encoded=bytearray, p="unsigned char *", offset=Py_ssize_t,
)
cpdef bytes encode_accounts(bytes user, bytes callee, list texts)
@cython.locals(start=Py_ssize_t, texts=list)
cpdef list decode_accounts(bytes event)
@cython.locals(start=Py_ssize_t)
cpdef Py_ssize_t find_end_of_accounts(bytes event) except -1
@cython.locals(p="const unsigned char *", offset=Py_ssize_t, end=Py_ssize_t, start=Py_ssize_t, index=int)
cdef _add_account_keys(list keys, bytes event, bytes user, bytes callee)
@cython.locals(p="const unsigned char *", start=Py_ssize_t)
cdef _add_account_key(list keys, bytes account)
@cython.locals(keys=list, user=bytes, callee=bytes, call_id=bytes, transferor=bytes, gateways=bytes)
cpdef list list_index_keys(bytes event, int category)
cdef _add_key(list keys, bytes key)
@cython.locals(key=bytes)
cpdef bytes make_category_key(int category, bytes gateway)
@cython.locals(p="const unsigned char *", start=Py_ssize_t, end=Py_ssize_t, offset=Py_ssize_t, is_number=bint)
cpdef bytes make_name_key(bytes text)
@cython.locals(p="const unsigned char *", start=Py_ssize_t, end=Py_ssize_t, colon=Py_ssize_t)
cdef bytes _read_source_host(bytes event)

cdef int _MAX_PADDING_BYTES
cpdef bytes append_cause(bytes encoded_event, bytes cause)
