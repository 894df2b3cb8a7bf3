cimport cython

from proxy.dialog.billing.account cimport extract_user_at_host
from proxy.dialog.billing.call_accounts cimport is_caller_withheld, list_callees, list_transferors
from proxy.dialog.billing.charge cimport read_cost, read_duration_ms
from proxy.dialog.billing.rate cimport format_amount
from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.dialog.encoding.header cimport (
    has_flag, read_answered_ms, read_created_ms, read_end_code, read_end_reason, read_ended_ms, read_flags,
)
from proxy.dialog.encoding.record cimport read_dialog_string
from proxy.dialog.view cimport DialogView
from proxy.shm.history_codec cimport append_cause, encode_accounts, encode_event

cdef unsigned int FLAG_ACK_MISSING, FLAG_HAS_BRIDGE_STATE, FLAG_RECORDED, FLAG_USES_MEDIA_RELAY, _AUDIO_OVERDUE_MS
cdef dict _CAUSE_BY_END_REASON, _REASON_FIELD_BY_END_REASON
cdef tuple _SUMMARY_BY_END_REASON
cdef int FROM_URI_INDEX, SOURCE_ADDRESS_INDEX, TO_URI_INDEX
cdef unsigned int FLAG_CALLER_ANONYMOUS, FLAG_CALLER_AUTHENTICATED, STATUS_OK
cdef bytes CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD, CLOCK_ADJUSTMENT_AT_CALL_END_FIELD, EMPTY_BYTES
cdef int _HISTORY_EVENT_KIND_CALL, NO_COST

@cython.locals(p="const unsigned char *", encoded_dialog=bytes, is_answered=bint,
               is_anonymous="unsigned int", account=bytes, texts=tuple,
               duration_ms="long long", code="unsigned int")
cpdef bytes encode_call_event(DialogView call, unsigned int node)
@cython.locals(p="const unsigned char *", answered_ms="unsigned long long", flags="unsigned int")
cpdef bytes read_failure_cause(bytes encoded_dialog)
@cython.locals(p="const unsigned char *")
cpdef bint awaits_media_statistics(DialogView call, unsigned long long now) except -1
@cython.locals(others=list, callee=bytes, user=bytes, lines=bytes, amount=Py_ssize_t)
cdef list _list_account_texts(bytes record, bytes caller)
@cython.locals(stored=bytes)
cdef bytes _format_forwards(bytes record)
cdef bytes _encode_summary(bytes encoded_dialog, bint is_answered)
cdef bytes _read_media_summary(bytes encoded_dialog)
cpdef bytes read_hangup_reason(bytes encoded_dialog)
@cython.locals(call=DialogView, record=bytes, gateways=bytes)
cpdef add_gateway_calls(object calls, object usage)
