cimport cython

from proxy.dialog.encoding.fields cimport (
    copy_with_optional_field, is_in_dialog_profile, list_profile_keys,
    mutable_copy_with_optional_field,
    copy_dialog_with_profile_added, read_optional_field_value,
)
from proxy.dialog.encoding.header cimport (
    count_profiles, read_answered_ms, read_created_ms, read_ended_ms, read_leg_answered_ms, read_leg_state,
    read_state, read_version, write_end_code,
)
from proxy.dialog.encoding.record cimport (
    read_dialog_id, format_dialog_id, find_leg_offset, read_leg_field,
)
from proxy.dialog.store cimport DialogStore
from proxy.dialog.transitions cimport (
    CalleeResponse, apply_bye_response_to_dialog, apply_1xx_to_dialog, apply_2xx_to_dialog, apply_ack_to_dialog,
    mark_leg_answered_without_2xx, copy_with_rewritten_uris, mark_dialog_ended, is_bye_successful,
    was_call_setup_timer_restarted_recently,
)
from proxy.dialog.view cimport DialogView, Party
from proxy.shm.packed cimport immutable_copy, mutable_copy
from proxy.sip.message cimport Message

cdef bytes _NEXT_STATE_BY_STATE_AND_EVENT
cdef int DIALOG_EVENT_COUNT, STATE_EARLY, STATE_DELETED, EVENT_ACK, EVENT_BYE, EVENT_INVITE_FAILED
cdef int EVENT_LIFETIME_EXPIRED, END_REASON_FAILED
cdef int END_REASON_CANCELLED
cdef int MAX_COMMIT_ATTEMPTS
cdef int LEG_TAG_INDEX
cdef bytes EMPTY_BYTES, PARALLEL_FORWARDS_FIELD
cdef unsigned long long _NOT_YET_REPLICATED_SENTINEL, WRITE_FAILED_SENTINEL
cdef int MAX_PROFILES_PER_DIALOG, MAX_PROFILES_WITH_FORWARDS
cdef int ANSWERED_DIALOGS, EXPIRED_DIALOGS, FAILED_DIALOGS, CALLS_OVER_DIALOG_PROFILE_LIMIT
cdef int DIALOG_PROFILE_TABLE_FULL_ERRORS


@cython.final
cdef class Dialog(DialogView):
    cdef public DialogStore store
    cdef public unsigned long long cas_token, bye_received_ms
    cdef public Py_ssize_t callee_leg_offset
    cdef public bint from_caller, cancelled, commit_failed, keeps_owner
    cdef public dict staged_optional_fields
    cdef public bytes forward_key
    cdef int _previous_state

    cpdef bint has_leg(self) noexcept
    cpdef Party sender(self)
    cpdef Party recipient(self)
    cpdef bint select_sender(self, bytes callee_tag, bint is_caller) except -1
    cpdef bint has_gateway(self) except -1
    cpdef bint is_owned(self) except -1
    cpdef bint is_current(self) except -1
    @cython.locals(before=bytes, draft=bytearray, is_tombstone=bint, _=int)
    cpdef commit_change(self, object change, tuple arguments, bint retries)
    cpdef remove(self)
    cpdef set_optional_field(self, bytes name, bytes value)
    cpdef queue_optional_field_for_next_write(self, bytes name, bytes value)
    cpdef bint join_profile(self, bytes name, bytes value, unsigned int limit) except -1
    cpdef on_provisional(
        self, Message response, bytes socket, bytes destination, bytes contact=*, bytes nat_address=*, int flags=*
    )
    cpdef on_answer(
        self, Message response, bytes socket, bytes destination, bytes contact=*, bytes nat_address=*, int flags=*
    )
    cpdef on_ack(self, bint is_for_2xx=*)
    cpdef bint on_bye_response(self, unsigned int cseq, int status) except -1
    cpdef on_in_dialog_request(self, Message request)
    cpdef store_rewritten_uris(self, bytes contact, bytes from_uri, bytes to_uri)
    cpdef bint on_failure(self, int status) except -1
    cpdef extend_setup_deadline(self)
    cpdef bint end(self, int event, int reason, int code, bint sends_byes=*) except -1
    @cython.locals(cas_token="unsigned long long", name=bytes, value=bytes, payload=bytes, has_forwards=bint)
    cdef bint _write(self, bytearray mutable_record) except -1
    @cython.locals(cas_token="unsigned long long", payload=bytes, leg=Py_ssize_t, tag=bytes)
    cpdef bint reload(self) except -1
    @cython.locals(leg=Py_ssize_t)
    cdef bint _may_have_missed_2xx(self) except -1
    @cython.locals(rejected_by=bytes, ringing_ms="long long")
    cdef unsigned int _inferred_end_flags(self, int reason) except? 1
    @cython.locals(payload=bytes, old_record=bytes, offset=int)
    cdef bytearray _with_system_clock_adjustment(self, bytearray mutable_record)
    cdef _on_state_changed(self)
    cdef bint _has_room_for_profile(self) except -1
    cdef bint _has_just_ended(self) except -1
    @cython.locals(store=DialogStore, did=bytes, hash32="unsigned int")
    cdef bint _add_profile_member(self, bytes key, unsigned int limit) except *
    cdef _remove_profile_member(self, bytes key)
    cpdef release_profiles(self)


@cython.locals(dialog=Dialog)
cpdef Dialog make_dialog(
    DialogStore store, bytes key, bytes encoded_dialog, unsigned long long cas_token
)
cpdef bytearray _apply_provisional(Dialog dialog, CalleeResponse callee)
cpdef bytearray _apply_answer(Dialog dialog, CalleeResponse callee)
@cython.locals(leg=Py_ssize_t, has_missed_2xx=bint)
cpdef bytearray _apply_ack(Dialog dialog, bint is_for_2xx)
cpdef bytearray _apply_bye_response(Dialog dialog, unsigned int cseq, int status)
@cython.locals(state=int)
cpdef bytearray _apply_end(Dialog dialog, int event, int reason, int code, bint sends_byes)
cpdef bytearray _apply_rewritten_uris(Dialog dialog, bytes contact, bytes from_uri, bytes to_uri)
cpdef bytearray _apply_optional_field(Dialog dialog, bytes name, bytes value)
cpdef bytearray _add_profile(Dialog dialog, bytes name, bytes value)
