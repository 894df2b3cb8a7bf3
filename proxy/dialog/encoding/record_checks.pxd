cimport cython

from proxy.dialog.encoding.record cimport is_record_well_formed
from proxy.shm.packed cimport get_u16, get_u32, get_u64
from proxy.shm.named_values cimport validate_and_count_name_value_pairs
from proxy.sip.grammar cimport find_byte

cdef int CREATED_MS_OFFSET, END_REASON_OFFSET, INVITE_CSEQ_OFFSET, LEG_COUNT_OFFSET
cdef int STRING_LENGTHS_OFFSET
cdef int PROFILE_COUNT_OFFSET, RECORD_HEADER_BYTES, LEG_HEADER_BYTES, LEG_ANSWERED_MS_OFFSET
cdef int LEG_STRINGS_OFFSET
cdef int LEG_END_REASON_OFFSET
cdef int OPTIONAL_FIELDS_INDEX, LEG_OPTIONAL_FIELDS_INDEX, LEG_STRING_LENGTHS_OFFSET
cdef int LEG_SDP_INDEX
cdef int PROFILES_INDEX, CALLER_SDP_INDEX, VARIABLES_INDEX
cdef int MAX_CALL_ID_BYTES, _MAX_OPTIONAL_FIELDS_BYTES, MAX_FROM_TO_TAG_BYTES
cdef int MAX_DIALOG_LEGS, MAX_PROFILES_WITH_FORWARDS, MAX_DIALOG_PROFILE_NAME_BYTES
cdef int MAX_DIALOG_PROFILE_VALUE_BYTES
cdef unsigned int _MAX_END_REASON_ID
cdef int _MAX_VARIABLE_OR_FIELD_NAME_BYTES, MAX_VARIABLES_BYTES, _TAB, _SPACE, ASCII_DEL
cdef unsigned long long _MAX_TIMESTAMP_MS
cdef unsigned int _HIGHEST_CSEQ
cdef tuple _MAX_BYTES_BY_DIALOG_STRING_INDEX, _MAX_BYTES_BY_LEG_STRING_INDEX, _LEG_CSEQ_OFFSETS

cpdef bint is_valid_dialog_entry(bytes key, bytes encoded_dialog) except -1
@cython.locals(p="const unsigned char *", start=Py_ssize_t, end=Py_ssize_t, part=int, max_bytes=int)
cpdef bint is_valid_dialog_key(bytes key) except -1
@cython.locals(
    p="const unsigned char *", leg_count=int, start=Py_ssize_t, end=Py_ssize_t, field=int,
    leg=Py_ssize_t,
)
cpdef bint is_valid_dialog_record(bytes record) except -1
@cython.locals(p="const unsigned char *", start=Py_ssize_t, end=Py_ssize_t, field=int, offset=int)
cdef bint _is_plausible_leg(bytes encoded_dialog, Py_ssize_t leg_offset) except -1
cdef bint _are_valid_timestamps(bytes encoded_dialog, Py_ssize_t offset, int count) except -1
@cython.locals(p="const unsigned char *", index=Py_ssize_t)
cpdef bint _is_header_safe(bytes encoded_dialog, Py_ssize_t start, Py_ssize_t end) except -1
