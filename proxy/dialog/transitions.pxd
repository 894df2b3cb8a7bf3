cimport cython

from proxy.dialog.timers.renewal_time cimport read_renewal_time
from proxy.dialog.encoding.record cimport (
    end_all_legs, find_leg_offset, mutable_copy_with_added_leg, read_leg_field,
    read_dialog_string,
    copy_with_added_leg, replace_leg_field,
    replace_dialog_field,
)
from proxy.dialog.legs.route_set cimport (
    has_contact_uri, extract_route_set_to_callee, remote_target,
)
from proxy.dialog.store cimport DialogStore
from proxy.dialog.view cimport DialogView
from proxy.shm.packed cimport (
    mutable_copy, immutable_copy, get_u16, get_u32, get_u64, put_u16, put_u32, put_u64,
)
from proxy.sip.message cimport Message

cdef bytes _TRANSITION_TABLE
cdef int DIALOG_EVENT_COUNT, STATE_EARLY, STATE_AWAITING_ACK, STATE_CONFIRMED, STATE_DELETED
cdef int EVENT_INVITE_1XX, EVENT_INVITE_2XX, EVENT_INVITE_2XX_AFTER_BYE, EVENT_ACK, EVENT_BYE
cdef int _END_REASON_CALLEE_BYE, _END_REASON_CALLER_BYE
cdef int ANSWERED_MS_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET, END_STATUS_CODE_OFFSET, END_REASON_OFFSET
cdef int ENDED_MS_OFFSET
cdef int FLAGS_OFFSET, INVITE_CSEQ_OFFSET
cdef int LEG_COUNT_OFFSET, LIFETIME_S_OFFSET, OWNER_NODE_OFFSET, STATE_OFFSET, TIMEOUT_AT_S_OFFSET
cdef int CALLER_CONTACT_INDEX, RECORD_HEADER_BYTES, LEG_HEADER_BYTES
cdef int LEG_ANSWERED_MS_OFFSET, LEG_CALLER_CSEQ_OFFSET, LEG_CONTACT_INDEX, LEG_CALLEE_CSEQ_OFFSET
cdef int LEG_END_REASON_OFFSET, LEG_ENDED_MS_OFFSET
cdef int LEG_FLAGS_OFFSET, LEG_FLAG_BYE_SEEN, LEG_ROUTES_INDEX, LEG_STATE_OFFSET
cdef int LEG_NAT_ADDRESS_INDEX, LEG_DESTINATION_INDEX, LEG_SOCKET_INDEX
cdef int LEG_TAG_INDEX
cdef unsigned int FLAG_CANCEL_CROSSED_2XX, FLAG_CANCELLED, CLEANUP_PENDING_FLAGS, FLAG_END_REQUESTED
cdef unsigned int FLAG_CDR_WRITE_STARTED
cdef unsigned int FLAGS_NEEDING_CHECK_BEFORE_EXPIRY
cdef unsigned int FLAG_ANSWER_INFERRED_FROM_BYE, ENDED_ONLY_BY_TIMEOUT_FLAGS
cdef unsigned int FLAG_END_INFERRED_FROM_TIMEOUT, OPTIONS_PING_FLAGS
cdef int STATUS_REQUEST_TIMEOUT
cdef int REWRITTEN_FROM_URI_INDEX, REWRITTEN_TO_URI_INDEX, MAX_DIALOG_URI_BYTES
cdef bytes EMPTY_BYTES
cdef int _SDP_FIRST_BYTE, MAX_DIALOG_SDP_BYTES, LEG_FLAG_STORE_SDP, LEG_SDP_INDEX
cdef int STATUS_OK, MAX_DIALOG_LEGS, _SETUP_TIMEOUT_RESET_INTERVAL_S, BYE_RECHECK_INTERVAL_S
cdef int ACK_TIMEOUT_S

@cython.final
cdef class CalleeResponse:
    cdef Message response
    cdef bytes local_socket_address, branch_destination, contact, public_address_behind_nat
    cdef int dialog_leg_flags

@cython.locals(data=bytes, text=bytes, start=int, end=int, is_sdp_only=bint)
cpdef bytes extract_sdp_to_store(Message message)
@cython.locals(min_remaining_s="long long")
cpdef bint was_call_setup_timer_restarted_recently(bytes record, DialogStore store) except *
@cython.locals(p="const unsigned char *", state=int, next_state=int, tag=bytes, leg=Py_ssize_t,
               draft=bytearray, response=Message)
cpdef bytearray apply_1xx_to_dialog(
    bytes record, DialogStore store, bytes dialog_id, CalleeResponse callee
)
@cython.locals(p="const unsigned char *", leg=Py_ssize_t, contact=bytes, routes=bytes, event=int,
               draft=bytearray, to=int, cseq="unsigned int", tag=bytes, response=Message,
               address=bytes, socket=bytes, destination=bytes)
cpdef bytearray apply_2xx_to_dialog(bytes record, DialogStore store, bytes dialog_id,
        CalleeResponse callee,
                              bint is_cancelled)
cdef bytes _leg_contact(bytes record, Py_ssize_t leg_offset)
@cython.locals(p="const unsigned char *", offset=Py_ssize_t)
cdef Py_ssize_t _find_reusable_leg(bytes record) except -2
@cython.locals(p="unsigned char *", timeout_at="long long", flags="unsigned int")
cdef _mark_answered(bytearray mutable_record, DialogStore store, int status, bint is_cancelled)
@cython.locals(
    p="const unsigned char *", q="unsigned char *", offset=Py_ssize_t, ends_dialog=bint,
    draft=bytearray, reason=int, has_higher_cseq=bint, is_successful=bint,
    ended_ms="unsigned long long", state=int, is_first_bye=bint,
)
cpdef bytearray apply_bye_response_to_dialog(bytes record, DialogStore store,
        Py_ssize_t leg_offset,
    bint from_caller,
                          unsigned int cseq, int status, unsigned long long bye_received_ms,
                          bint is_cancelled)
@cython.locals(p="const unsigned char *", draft=bytearray, bye_ms="unsigned long long")
cpdef bytearray apply_ack_to_dialog(
    bytes record, DialogStore store, Py_ssize_t leg_offset, bint has_missed_2xx,
    bint is_cancelled
)
cpdef bint is_bye_successful(int status) except -1
@cython.locals(
    p="unsigned char *", flags="unsigned int", due_at="long long", answered_at="long long",
    interval="long long",
)
cdef _schedule_timers_of_flags(bytearray mutable_record, DialogStore store)
@cython.locals(p="unsigned char *", renewal_time="long long")
cpdef schedule_next_dialog_timer(bytearray mutable_record, DialogStore store)
@cython.locals(p="const unsigned char *")
cdef bint _bye_implies_missed_2xx(
    bytes record, DialogStore store, Py_ssize_t leg_offset, bint from_caller
) except *
@cython.locals(p="const unsigned char *", draft=bytearray)
cpdef bytes mark_leg_answered_without_2xx(
    bytes record, DialogStore store, Py_ssize_t leg_offset, unsigned long long wall_ms,
    bint is_inferred
)
@cython.locals(p="unsigned char *", pending_flags="unsigned int")
cpdef mark_dialog_ended(
    bytearray mutable_record, DialogStore store, int reason, unsigned long long ended_ms,
    bint is_cancelled
)
@cython.locals(field=int, value=bytes)
cpdef bytes copy_with_rewritten_uris(
    bytes record, bytes contact, bytes from_uri, bytes to_uri
)
@cython.locals(p="const unsigned char *", offset=Py_ssize_t, count=int)
cdef int _count_confirmed_legs(bytearray record) except -1
