cimport cython

from proxy.dialog.encoding.header cimport (
    count_legs, has_flag, has_higher_cseq, has_leg_flag, has_opensips_id, leg_offset_at, read_answered_ms,
    read_branch_hash, read_created_ms, read_creator_node, read_end_reason, read_ended_ms, read_flags,
    read_id_number, read_invite_cseq, read_leg_answered_ms, read_leg_state, read_owner_node, read_state,
    read_version,
)
from proxy.versions.record_codec cimport RecordCodec
from proxy.dialog.encoding.fields cimport copy_with_optional_field, read_optional_field_value
from proxy.dialog.encoding.record cimport find_leg_offset, read_dialog_id, read_leg_field
from proxy.dialog.encoding.record_checks cimport is_valid_dialog_key, is_valid_dialog_record
from proxy.dialog.encoding.tombstone cimport is_dialog_tombstone
from proxy.dialog.replication.outcome_certainty cimport (
    compare_dialog_copies_by_reliability, confidence_that_call_was_answered,
)
from proxy.shm.hash_functions cimport mix64

cdef tuple _EITHER_FIELDS, _HIGHEST_FIELDS
cdef int RECORD_HEADER_BYTES, LEG_TAG_INDEX, LEG_FLAG_2XX_MISSED, LEG_FLAG_BYE_SEEN
cdef int STATE_UNCONFIRMED, STATE_EARLY, STATE_DELETED
cdef unsigned int FLAG_END_INFERRED_FROM_TIMEOUT, FLAG_TIMED_OUT_WHILE_NODE_ISOLATED
cdef unsigned int FLAG_CDR_WRITE_STARTED, FLAG_CDR_WRITTEN, FLAG_HAS_BRIDGE_STATE, FLAG_USES_MEDIA_RELAY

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
@cython.locals(index=int, leg=Py_ssize_t, loser_leg=Py_ssize_t, answered_ms="unsigned long long")
cdef bint _may_lack_answer_details(bytes winner, bytes loser) except -1
@cython.locals(index=int, leg=Py_ssize_t, loser_leg=Py_ssize_t, name=bytes)
cdef bint _may_lack_leg_progress(bytes winner, bytes loser) except -1
cdef bint _may_have_better_end(bytes winner, bytes loser) except -1
cdef bytes _merge_legs(bytes winner, bytes loser)
cdef bytes _merge_optional_fields(bytes winner, bytes loser)
@cython.locals(name=bytes, value=bytes)
cdef bytes _merge_highest_fields(bytes winner, bytes loser)
@cython.locals(name=bytes, value=bytes)
cdef bytes _mark_second_media_session(bytes winner, bytes loser)


cdef class DialogCodec(RecordCodec):
    cpdef bint is_valid_key(self, bytes key) except -1
    @cython.locals(flags="unsigned int")
    cpdef bint is_valid_body(self, bytes record_data) except -1
    cpdef unsigned long long highest_replication_version(self, bytes record_data) except? 0
    @cython.locals(checksum="unsigned long long", version="unsigned long long",
                   fingerprint="unsigned long long", has_ended=bint)
    cpdef int compute_anti_entropy_checksums(self, bytes record_data) except -1
    @cython.locals(winner=bytes, loser=bytes, merged=bytes)
    cpdef bytes merge(self, bytes local, bytes remote)
    cpdef bytes copy_without_expired_entries(
        self, bytes record_data, unsigned int local_node_id, unsigned long long now_s,
        unsigned long long grace_s, unsigned long long tombstone_cutoff,
    )
