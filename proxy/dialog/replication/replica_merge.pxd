cimport cython

from proxy.versions.record_codec cimport RecordCodec
from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.dialog.encoding.record cimport (
    read_dialog_id,
    end_all_legs,
    find_leg_offset,
    read_leg_field,
    copy_with_added_leg,
    replace_leg_field,
)
from proxy.dialog.encoding.record_checks cimport is_valid_dialog_key, is_valid_dialog_record
from proxy.dialog.encoding.tombstone cimport is_dialog_tombstone
from proxy.dialog.replication.outcome_certainty cimport (
    compare_dialog_copies_by_reliability, confidence_that_call_was_answered,
)
from proxy.shm.hash_functions cimport mix64
from proxy.shm.packed cimport (
    mutable_copy, immutable_copy, get_u16, get_u32, get_u64, put_u16, put_u32, put_u64,
)

cdef int ANSWERED_MS_OFFSET, CREATED_MS_OFFSET, DIALOG_ID_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET
cdef int FLAGS_OFFSET, ENDED_MS_OFFSET, END_REASON_OFFSET
cdef tuple _LATEST_FIELDS
cdef int LEG_COUNT_OFFSET
cdef int DIALOG_ID_NODE_OFFSET, OWNER_NODE_OFFSET, STATE_OFFSET
cdef int REPLICATION_VERSION_OFFSET
cdef int RECORD_HEADER_BYTES
cdef int MAX_DIALOG_LEGS, LEG_HEADER_BYTES, LEG_ANSWERED_MS_OFFSET, LEG_CALLER_CSEQ_OFFSET
cdef int LEG_CONTACT_INDEX, LEG_DESTINATION_INDEX
cdef int LEG_END_REASON_OFFSET, LEG_ENDED_MS_OFFSET, LEG_FLAGS_OFFSET, LEG_FLAG_BYE_SEEN
cdef int LEG_NAT_ADDRESS_INDEX, LEG_ROUTES_INDEX, LEG_SOCKET_INDEX
cdef int LEG_STATE_OFFSET, LEG_TAG_INDEX, STATE_UNCONFIRMED, STATE_EARLY, STATE_AWAITING_ACK
cdef int STATE_CONFIRMED, STATE_DELETED
cdef int INVITE_BRANCH_HASH_OFFSET, INVITE_CSEQ_OFFSET, LEG_CALLEE_CSEQ_OFFSET
cdef int LEG_OWN_CSEQ_TO_CALLER_OFFSET
cdef int _ENDED_DIALOG_RETENTION_S
cdef int LEG_FLAG_2XX_MISSED
cdef unsigned int FLAG_END_INFERRED_FROM_TIMEOUT, FLAG_TIMED_OUT_WHILE_NODE_ISOLATED
cdef unsigned int FLAG_CDR_WRITE_STARTED, FLAG_CDR_WRITTEN

@cython.locals(
    remote_value="unsigned long long", local_value="unsigned long long", did=bytes, our_did=bytes,
    outcome_order=int,
)
cpdef bint _is_peer_record_newer(bytes remote, bytes local) except -1
@cython.locals(remote_id="unsigned long long")
cpdef bint _is_same_call(bytes remote, bytes local) except -1
cdef bint _is_answer_of_same_invite(bytes answered, bytes other) except -1
@cython.locals(flags="unsigned int")
cpdef int cdr_write_status(bytes encoded_dialog) except -1
@cython.locals(
    w="const unsigned char *", p="const unsigned char *", offset=Py_ssize_t, leg=Py_ssize_t
)
cdef bytes _merge_2xx_details_of_dialog(bytes winner, bytes loser)
@cython.locals(draft=bytearray)
cdef bytes _with_earlier_answer_time(
    bytes winner, Py_ssize_t leg_offset, bytes loser, Py_ssize_t loser_leg_offset
)
@cython.locals(field=int, draft=bytearray)
cdef bytes _copy_2xx_details_of_leg(
    bytes winner, Py_ssize_t leg_offset, bytes loser, Py_ssize_t loser_leg_offset
)
@cython.locals(w="const unsigned char *", p="const unsigned char *", draft=bytearray,
               offset=Py_ssize_t, leg=Py_ssize_t, is_ahead=bint)
cpdef bytes _merge_ack_and_bye_state_of_legs(bytes winner, bytes loser)
cdef bint _may_have_better_end(bytes winner, bytes loser) except -1
@cython.locals(name=bytes, value=bytes, own_value=bytes)
cdef bytes _merge_latest_fields(bytes winner, bytes loser)
@cython.locals(field=int)
cdef bint _has_higher_cseq(
    const unsigned char *winner, Py_ssize_t leg_offset, const unsigned char *loser,
    Py_ssize_t loser_leg_offset,
) except -1
@cython.locals(last=int, generated=int, base=int, previous=int, field=int, local="long long",
               remote="long long")
cdef int _copy_higher_cseqs(
    bytearray mutable_record, Py_ssize_t leg_offset, const unsigned char *loser,
    Py_ssize_t loser_leg_offset
) except -1
@cython.locals(p="const unsigned char *", offset=Py_ssize_t, tag=bytes)
cdef bytes _add_missing_legs_ended_by_bye(bytes winner, bytes loser)
@cython.locals(state=int, answered_ms="unsigned long long")
cdef bint _has_later_leg_state(const unsigned char *winner, Py_ssize_t leg_offset,
                      const unsigned char *loser, Py_ssize_t loser_leg_offset) except -1
@cython.locals(state=int)
cdef int _copy_leg_state_and_end_details(
    bytearray mutable_record, Py_ssize_t leg_offset, const unsigned char *loser,
    Py_ssize_t loser_leg_offset
) except -1
@cython.locals(
    p="unsigned char *", max_state=int, last_leg=Py_ssize_t, offset=Py_ssize_t, state=int,
    ended_ms="unsigned long long", reason=int, is_later=bint,
)
cdef int _derive_state_from_legs(bytearray mutable_record) except -1


cdef class DialogCodec(RecordCodec):
    cpdef bint is_valid_key(self, bytes key) except -1
    @cython.locals(flags="unsigned int")
    cpdef bint is_valid_body(self, bytes record_data) except -1
    cpdef unsigned long long highest_replication_version(self, bytes record_data) except? 0
    @cython.locals(checksum="unsigned long long", version="unsigned long long",
                   fingerprint="unsigned long long", has_ended=bint)
    cpdef int compute_anti_entropy_checksums(self, bytes record_data) except -1
    cpdef bytes merge(self, bytes local, bytes remote)
    cpdef bytes copy_without_expired_entries(
        self, bytes record_data, unsigned int local_node_id, unsigned long long now_s,
        unsigned long long grace_s, unsigned long long tombstone_cutoff,
    )
