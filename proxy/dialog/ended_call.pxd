cimport cython

from proxy.dialog.fields cimport read_optional_field_value
from proxy.dialog.record cimport read_dialog_string
from proxy.shm.history_codec cimport append_cause, encode_event
from proxy.shm.packed cimport get_u16, get_u32, get_u64

cdef int ANSWERED_MS_OFFSET, CREATED_MS_OFFSET, END_STATUS_CODE_OFFSET, ENDED_MS_OFFSET
cdef int END_REASON_OFFSET, FLAGS_OFFSET
cdef unsigned int FLAG_ACK_MISSING, FLAG_HAS_BRIDGE_STATE, FLAG_USES_MEDIA_RELAY, _AUDIO_OVERDUE_MS
cdef dict _CAUSE_BY_END_REASON
cdef int FROM_URI_INDEX, SOURCE_ADDRESS_INDEX, TO_URI_INDEX
cdef unsigned int FLAG_CALLER_ANONYMOUS, FLAG_CALLER_AUTHENTICATED, STATUS_OK
cdef bytes CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD, CLOCK_ADJUSTMENT_AT_CALL_END_FIELD, EMPTY_BYTES
cdef int _HISTORY_EVENT_KIND_CALL, COLON, _QUESTION_MARK, SEMICOLON
cdef Py_ssize_t _MAX_EVENT_TEXT_BYTES, _MAX_CLOCK_STEP_MS

@cython.locals(p="const unsigned char *", key_bytes="const unsigned char *", is_answered=bint,
               is_anonymous="unsigned int", account=bytes, texts=tuple, connected_ms="long long",
               duration_ms="long long", code="unsigned int")
cpdef bytes encode_call_event(bytes key, bytes encoded_dialog, unsigned int node)
@cython.locals(p="const unsigned char *", answered_ms="unsigned long long", flags="unsigned int")
cpdef bytes read_failure_cause(bytes encoded_dialog)
@cython.locals(p="const unsigned char *")
cpdef bint awaits_media_statistics(bytes encoded_dialog, unsigned long long now) except -1
@cython.locals(step=bytes, wall_ms=Py_ssize_t, step_ms=Py_ssize_t)
cpdef Py_ssize_t read_time_without_clock_jumps_ms(
    bytes encoded_dialog, int timestamp_offset, bytes clock_jump_field
) except? -1
@cython.locals(account=bytes)
cpdef bytes read_caller_account(bytes encoded_dialog)
@cython.locals(p="const unsigned char *", offset=Py_ssize_t)
cpdef bytes extract_user_at_host(bytes uri)
cdef Py_ssize_t _index_of(
    const unsigned char *data, Py_ssize_t offset, Py_ssize_t end, int byte
) noexcept
cdef Py_ssize_t _find_start_of_user_at_host(const unsigned char *data, Py_ssize_t end) noexcept
@cython.locals(host_end=Py_ssize_t, port_start=Py_ssize_t)
cdef Py_ssize_t _find_end_of_user_at_host(
    const unsigned char *data, Py_ssize_t offset, Py_ssize_t end
) noexcept
