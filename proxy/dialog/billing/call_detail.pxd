cimport cython

from proxy.dialog.billing.account cimport read_caller_account
from proxy.dialog.billing.call_accounts cimport is_caller_withheld
from proxy.dialog.billing.charge cimport Charge, find_priced_charge, read_duration_ms
from proxy.dialog.billing.ended_call cimport read_failure_cause, read_hangup_reason
from proxy.dialog.billing.rate cimport Rate
from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.dialog.encoding.header cimport (
    count_legs, leg_offset_at, read_answered_ms, read_created_ms, read_creator_node, read_end_code, read_end_reason,
    read_ended_ms, read_flags, read_id_epoch, read_id_number, read_leg_answered_ms, read_leg_ended_ms,
    read_steady_answer_ms, read_steady_end_ms, read_steady_start_ms,
)
from proxy.dialog.encoding.record cimport read_dialog_string, read_leg_field
from proxy.dialog.legs.nat cimport host_of
from proxy.dialog.view cimport DialogView
from proxy.shm.named_values cimport decode_pairs, find_value_by_name
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport find_byte

cdef unsigned int FLAG_END_UNCONFIRMED, FLAG_RECORDED, GATEWAY_BYE_PENDING_FLAGS
cdef int FROM_URI_INDEX
cdef int PROFILES_INDEX
cdef int SOURCE_ADDRESS_INDEX, TO_URI_INDEX, VARIABLES_INDEX
cdef int LEG_DESTINATION_INDEX
cdef int LEG_ROUTES_INDEX, LEG_TAG_INDEX
cdef unsigned int FLAG_ANSWER_INFERRED_FROM_BYE, FLAG_END_INFERRED_FROM_TIMEOUT, END_REASON_FAILED
cdef unsigned int STATUS_OK
cdef bytes CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD, CLOCK_ADJUSTMENT_AT_CALL_END_FIELD
cdef bytes CLOCK_ADJUSTMENT_AT_CALL_START_FIELD
cdef bytes HEX_DIGITS
cdef bytes EMPTY_BYTES
cdef bytes _IS_PLAIN_JSON_BYTE
cdef tuple _ENDING_PARTY_BY_REASON_ID, END_REASON_NAMES, REMOTE_REJECTION_SOURCES
cdef BytesBuilder _cdr_buffer

@cython.locals(line=BytesBuilder, leg=Py_ssize_t)
cpdef bytes format_cdr(DialogView call, tuple variables)
@cython.locals(p="const unsigned char *", key_bytes="const unsigned char *", line=BytesBuilder,
               tag_at=Py_ssize_t, tag_end=Py_ssize_t, account=bytes, forwarder=bytes, source=bytes,
               bridge=bytes, destination=bytes)
cdef int _add_party_fields_to_cdr(bytes key, bytes encoded_dialog, Py_ssize_t leg_offset) except -1
@cython.locals(p="const unsigned char *", answered_ms="unsigned long long", start="long long",
               answer_time_ms="long long", end="long long")
cdef int _add_time_fields_to_cdr(bytes encoded_dialog) except -1
@cython.locals(
    p="const unsigned char *", is_answered=bint, reason="unsigned int", rejected_by=bytes,
    is_local=bint,
)
cdef int _add_outcome_fields_to_cdr(bytes encoded_dialog) except -1
@cython.locals(line=BytesBuilder, separator=bytes, name=bytes, value=bytes, variable=bytes,
               index=Py_ssize_t)
cdef int _add_profiles_and_variables_to_cdr(bytes encoded_dialog, tuple variables) except -1
@cython.locals(p="const unsigned char *", line=BytesBuilder, attest=bytes,
               verstat=bytes, flags="unsigned int")
cdef int _add_optional_fields_to_cdr(bytes encoded_dialog, Py_ssize_t leg_offset) except -1
@cython.locals(prefix=bytes, reasons=bytes)
cdef int _add_reason_headers_to_cdr(bytes encoded_dialog) except -1
@cython.locals(numbers=bytes, separator=Py_ssize_t, end=Py_ssize_t, user=bytes)
cdef int _add_invoice_fields_to_cdr(bytes encoded_dialog) except -1
@cython.locals(charge=Charge, rate=Rate, duration_ms="long long")
cdef int _add_cost_to_cdr(bytes encoded_dialog) except -1
@cython.locals(line=BytesBuilder, rest="unsigned int", unit="unsigned int")
cdef int _add_decimal_to_cdr(unsigned long long value, unsigned int scale, int min_digits) except -1
cdef int _add_amount_to_cdr(bytes prefix, unsigned long long amount) except -1
cdef int _add_stored_json_to_cdr(bytes prefix, bytes stored) except -1
@cython.locals(p="const unsigned char *", line=BytesBuilder, has_forks=bint, leg=Py_ssize_t)
cdef int _add_other_answered_legs_to_cdr(bytes encoded_dialog, Py_ssize_t main_leg_offset) except -1
@cython.locals(
    p="const unsigned char *", answering_leg=Py_ssize_t, last_leg=Py_ssize_t, leg=Py_ssize_t,
    answered_ms="unsigned long long",
)
cdef Py_ssize_t _find_answering_leg_offset(bytes encoded_dialog) except -1
@cython.locals(p="const unsigned char *", is_plain="const unsigned char *", line=BytesBuilder,
               index=Py_ssize_t)
cdef int _add_json_string_to_cdr(bytes prefix, bytes text) except -1
cdef int _add_seconds_to_cdr(bytes prefix, unsigned long long milliseconds) except -1
cdef int _add_time_or_null_to_cdr(bytes prefix, unsigned long long milliseconds) except -1
@cython.locals(digits="unsigned char[16]", start=int)
cdef int _add_hex_number_to_cdr(unsigned long long number) except -1
