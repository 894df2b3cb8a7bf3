cimport cython

from proxy.dialog.fields cimport (
    copy_with_optional_field, is_in_dialog_profile, list_profile_keys,
    mutable_copy_with_optional_field,
    copy_dialog_with_profile_added, read_optional_field_value,
)
from proxy.dialog.record cimport (
    read_dialog_id, format_dialog_id, find_leg_offset, read_leg_field, read_dialog_string,
    replace_dialog_field,
)
from proxy.dialog.transitions cimport (
    CalleeResponse, apply_bye_response_to_dialog, apply_1xx_to_dialog, apply_2xx_to_dialog,
    apply_ack_to_dialog,
    mark_leg_answered_without_2xx, copy_with_rewritten_uris, mark_dialog_ended, is_bye_successful,
    was_call_setup_timer_restarted_recently, replace_remote_target,
)
from proxy.dialog.store cimport DialogStore, dialog_record_version
from proxy.shm.packed cimport immutable_copy, mutable_copy, get_u32, get_u64, put_u16, put_u32
from proxy.sip.message cimport Message
from proxy.shm.named_values cimport encode_pairs, decode_pairs, find_value_by_name

cdef bytes _NEXT_STATE_BY_STATE_AND_EVENT
cdef int DIALOG_EVENT_COUNT, STATE_EARLY, STATE_DELETED, EVENT_ACK, EVENT_BYE, EVENT_INVITE_FAILED
cdef int EVENT_LIFETIME_EXPIRED, END_REASON_FAILED
cdef int END_REASON_CANCELLED
cdef int MAX_COMMIT_ATTEMPTS
cdef int NEXT_TIMER_CHECK_AT_S_OFFSET, END_STATUS_CODE_OFFSET, FLAGS_OFFSET, PROFILE_COUNT_OFFSET
cdef int STATE_OFFSET
cdef int LEG_ANSWERED_MS_OFFSET, LEG_CALLER_CSEQ_OFFSET, LEG_CALLEE_CSEQ_OFFSET, LEG_STATE_OFFSET
cdef int LEG_TAG_INDEX, PROFILES_INDEX, VARIABLES_INDEX
cdef bytes EMPTY_BYTES
cdef unsigned long long _NOT_YET_REPLICATED_SENTINEL, WRITE_FAILED_SENTINEL
cdef int MAX_PROFILES_PER_DIALOG, MAX_VARIABLES_BYTES
cdef int ANSWERED_DIALOGS, EXPIRED_DIALOGS, FAILED_DIALOGS, CALLS_OVER_DIALOG_PROFILE_LIMIT
cdef int DIALOG_PROFILE_TABLE_FULL_ERRORS


@cython.final
cdef class Dialog:
    cdef public DialogStore store
    cdef public bytes key, encoded_record, did
    cdef public unsigned long long cas_token
    cdef public Py_ssize_t callee_leg_offset
    cdef public bint from_caller, cancelled, commit_failed
    cdef public unsigned long long bye_received_ms
    cdef public dict staged_optional_fields

    cpdef bytes get_optional_field(self, bytes name)
    cpdef bytes variable(self, bytes name)
    cpdef list profiles(self)
    @cython.locals(payload=bytes, draft=bytearray, _=int)
    cpdef set_optional_field(self, bytes name, bytes value)
    cpdef queue_optional_field_for_next_write(self, bytes name, bytes value)
    @cython.locals(store=DialogStore, key=bytes, payload=bytes, is_full=bint, is_final=bint,
                   is_member=bint, _=int)
    cpdef bint join_profile(self, bytes name, bytes value, unsigned int limit) except -1
    @cython.locals(draft=bytearray, _=int, callee=CalleeResponse)
    cpdef on_provisional(self, Message response, bytes socket, bytes destination,
                      bytes contact=*, bytes nat_address=*, int flags=*)
    @cython.locals(draft=bytearray, _=int, was_ended=bint, callee=CalleeResponse)
    cpdef on_answer(self, Message response, bytes socket, bytes destination,
                   bytes contact=*, bytes nat_address=*, int flags=*)
    @cython.locals(draft=bytearray, _=int, leg=Py_ssize_t, payload=bytes, has_missed_2xx=bint)
    cpdef on_ack(self, bint is_for_2xx=*)
    @cython.locals(draft=bytearray, _=int, was_live=bint, has_ended=bint)
    cpdef bint on_bye_response(self, unsigned int cseq, int status) except *
    @cython.locals(draft=bytearray, _=int, leg=Py_ssize_t, offset=Py_ssize_t)
    cpdef on_in_dialog_request(self, Message request)
    @cython.locals(payload=bytes, _=int, leg=Py_ssize_t)
    cpdef on_target_refresh(
        self, bytes contact, bytes nat_address, bytes other_party_contact,
        bytes other_party_nat_address
    )
    @cython.locals(payload=bytes, _=int)
    cpdef store_rewritten_uris(self, bytes contact, bytes from_uri, bytes to_uri)
    @cython.locals(reason=int)
    cpdef bint on_failure(self, int status) except *
    @cython.locals(draft=bytearray, _=int, p="const unsigned char *")
    cpdef extend_setup_deadline(self)
    @cython.locals(draft=bytearray, _=int, state=int, p="const unsigned char *",
                   inferred="unsigned int")
    cpdef bint end(self, int event, int reason, int code, unsigned int flags=*) except *
    @cython.locals(store=DialogStore, payload=bytes, cas_token="unsigned long long", name=bytes,
                   value=bytes, changed=bytearray)
    cdef bint _commit(self, bytearray mutable_record) except *
    @cython.locals(cas_token="unsigned long long", payload=bytes, leg=Py_ssize_t, tag=bytes)
    cpdef bint reload(self) except -1
    @cython.locals(leg=Py_ssize_t)
    cdef bint _may_have_missed_2xx(self) except -1
    @cython.locals(rejected_by=bytes, ringing_ms="long long")
    cdef unsigned int _inferred_end_flags(self, int reason) except? 1
    @cython.locals(payload=bytes, old_record=bytes, offset=int)
    cdef bytearray _with_system_clock_adjustment(self, bytearray mutable_record)
    cdef _count_ended_dialog(self, int event, int state)
    @cython.locals(store=DialogStore, did=bytes, hash32="unsigned int")
    cdef bint _add_profile_member(self, bytes key, unsigned int limit) except *
    cdef _remove_profile_member(self, bytes key)
    cdef _leave_all_profiles(self)
    cdef _rejoin_profiles(self)


@cython.locals(dialog=Dialog)
cpdef Dialog make_dialog(
    DialogStore store, bytes key, bytes encoded_dialog, unsigned long long cas_token
)
