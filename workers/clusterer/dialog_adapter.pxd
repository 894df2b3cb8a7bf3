cimport cython

from proxy.dialog.encoding.fields cimport list_profile_keys
from proxy.dialog.encoding.header cimport count_profiles, has_flag, read_created_ms, read_next_check_s, read_state
from proxy.dialog.encoding.record cimport (
    packed_early_and_active_count, is_record_well_formed, read_dialog_id, read_dialog_string,
)
from proxy.dialog.profiles cimport DialogProfiles
from proxy.sip.grammar cimport find_byte
from workers.clusterer.adapter cimport TableReplicationAdapter

cdef int DIALOG_STATE_DELETED, PROFILES_INDEX
cdef unsigned int _MIN_STALE_CALL_AGE_MS, FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL
cdef bytes _EMPTY_RECORD


cdef class DialogReplicationAdapter(TableReplicationAdapter):
    cdef public object get_stale_call_cutoff_ms
    cdef unsigned int _node
    cdef DialogProfiles _profiles
    cdef object _counters

    cpdef bytes encode_record_for_peers(self, bytes key, bytes stored_record)
    @cython.locals(next_check_at="unsigned int", gauge_increment="unsigned int",
                   old_memberships=list, new_memberships=list, is_done=bint)
    cpdef bint write_merged_record(
        self, bytes key, unsigned long long cas_token, bytes previous_record, bytes merged_record
    ) except -1
    cdef bint _is_stale_call(self, bytes key, bytes body) except -1
    @cython.locals(tombstone=bytearray)
    cdef _end_stale_call(self, bytes key, bytes body)
    @cython.locals(memberships=list, profile=bytes, p="const unsigned char *", name_end=Py_ssize_t)
    cdef list _profile_memberships(self, bytes payload)
    @cython.locals(new_membership=tuple)
    cdef _join_profiles(self, list new_memberships, list old_memberships, unsigned int hash32,
        unsigned long long now)
    @cython.locals(old_membership=tuple)
    cdef _leave_profiles(self, list old_memberships, list new_memberships, unsigned long long now)


cdef bytes _profile_membership_key(bytes payload)
