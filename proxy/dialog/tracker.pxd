cimport cython

from proxy.dialog.dialog cimport Dialog, make_dialog
from proxy.dialog.encoding.branch_hash cimport hash_via_branch
from proxy.dialog.encoding.header cimport (
    has_flag, read_answered_ms, read_branch_hash, read_created_ms, read_ended_ms, read_invite_cseq, read_state,
    read_version,
)
from proxy.dialog.encoding.record cimport (
    new_dialog_record, read_dialog_id, format_dialog_id, is_record_well_formed, dialog_key,
)
from proxy.dialog.legs.route_set cimport extract_route_set_to_caller, remote_target
from proxy.dialog.rules cimport DialogTrackingSettings
from proxy.dialog.store cimport DialogStore
from proxy.dialog.transitions cimport extract_sdp_to_store
from proxy.shm.hash_functions cimport fnv1a, mix64
from proxy.shm.opensips_hash cimport cluster_wide_dialog_id
from proxy.sip.grammar cimport slice_bytes
from proxy.sip.message cimport Message

cdef int STATE_CONFIRMED
cdef int STATE_DELETED
cdef int _MAX_URI_BYTES, MAX_RECORD_WRITE_ATTEMPTS
cdef unsigned int FLAG_STORE_CALLER_SDP, FLAG_CDR_WRITE_STARTED, FLAG_CDR_WRITTEN, _U32_MASK, _SHARED_ID_PERIOD_S
cdef int CREATED_DIALOGS, DIALOGS_NOT_CREATED_TABLE_FULL
cdef unsigned long long WRITE_FAILED_SENTINEL
cdef bytes EMPTY_BYTES, _BRANCH_MAGIC_COOKIE


@cython.final
cdef class DialogTracker:
    cdef readonly DialogStore store
    cdef public object subscriptions

    @cython.locals(store=DialogStore, key=bytes, payload=bytes, record=bytes,
                   cas_token="unsigned long long", _=int, branch="unsigned int", did=bytes,
                   is_rekeyed=bint, record_key=bytes)
    cpdef Dialog create(self, Message invite, bytes socket, unsigned int flags=*,
                        unsigned int lifetime=*, bytes source=*, bytes nat_address=*,
                        bytes sharing_tag=*, bytes optional_fields=*)
    @cython.locals(store=DialogStore, did=bytes, seed="unsigned long long")
    cdef bytes _choose_dialog_id(self, Message invite, unsigned int branch_hash, bint is_new_call_id)
    @cython.locals(dialog=Dialog)
    cpdef Dialog match_dialog(self, Message message, bytes dialog_id=*)
    @cython.locals(key=bytes, payload=bytes, cas_token="unsigned long long")
    cpdef Dialog find_dialog_created_by_invite(
        self, Message message, bytes branch, bytes dialog_id=*
    )
    cpdef unsigned int _branch_hash(self, bytes branch, bytes request_uri) except? 0
    @cython.locals(payload=bytes, cas_token="unsigned long long")
    cpdef Dialog get_dialog(self, bytes key)
    @cython.locals(payload=bytes, cas_token="unsigned long long")
    cpdef bint delete_record_if_corrupt(self, bytes key) except *
    @cython.locals(payload=bytes)
    cpdef bint is_dialog_live(self, bytes dialog_id, unsigned int key_hash) except *
    @cython.locals(
        store=DialogStore, rules=DialogTrackingSettings, min_version="unsigned long long",
        created_ms="unsigned long long",
    )
    cdef bytes _build_record(
        self, Message invite, bytes dialog_id, bytes old_record, unsigned int branch_hash,
        bytes socket,
        unsigned int flags, unsigned int lifetime, bytes source, bytes nat_address,
        bytes sharing_tag, bytes extensions,
    )
    @cython.locals(key=bytes, dialog=Dialog)
    cdef Dialog _match_leg(self, Message message, bytes caller_tag, bytes callee_tag,
        bint from_caller,
                        bytes dialog_id)
    @cython.locals(store=DialogStore, is_stored="unsigned long long")
    cdef bint _move_ended_dialog_to_new_key(
        self, bytes key, bytes encoded_dialog, unsigned long long cas_token
    ) except *

@cython.locals(p="const unsigned char *")
cdef bint _is_retransmitted_invite(
    bytes encoded_dialog, unsigned int cseq, unsigned int branch_hash
) except -1
cdef bytes _truncate_uri(bytes uri)
