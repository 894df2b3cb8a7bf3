cimport cython

from proxy.shm.packed cimport (
    zeroed_buffer, immutable_copy, get_u16, get_u32, get_u64, put_u16, put_u32, put_u64,
)
from proxy.sip.bytes_builder cimport put_bytes

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.string cimport memcpy

cdef inline bytes _join_with_nul(bytes first, bytes second):
    """Concatenate two byte strings with a NUL between them."""
    cdef Py_ssize_t size = len(first)
    cdef bytes result = PyBytes_FromStringAndSize(NULL, size + 1 + len(second))
    cdef char *p = PyBytes_AS_STRING(result)
    memcpy(p, PyBytes_AS_STRING(first), size)
    p[size] = 0
    memcpy(p + size + 1, PyBytes_AS_STRING(second), len(second))
    return result

cdef int INVITE_BRANCH_HASH_OFFSET
cdef int CREATED_MS_OFFSET, DIALOG_ID_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET, DIALOG_ID_EPOCH_OFFSET
cdef int FLAGS_OFFSET
cdef int INVITE_CSEQ_OFFSET, LEG_COUNT_OFFSET, RECORD_LENGTH_OFFSET
cdef int STRING_LENGTHS_OFFSET, LIFETIME_S_OFFSET, DIALOG_ID_NODE_OFFSET, OWNER_NODE_OFFSET
cdef int STATE_OFFSET
cdef int REPLICATION_VERSION_OFFSET, OFFSET_AFTER_DIALOG_ID, FORMAT_VERSION
cdef int RECORD_HEADER_BYTES, LEG_HEADER_BYTES, LEG_ANSWERED_MS_OFFSET, LEG_STRINGS_OFFSET
cdef int LEG_CALLER_CSEQ_OFFSET
cdef int LEG_STRING_LENGTHS_OFFSET
cdef int LEG_STATE_OFFSET, LEG_STRING_FIELD_COUNT, LEG_TAG_INDEX, OPTIONAL_FIELDS_INDEX
cdef int ACTIVE_DIALOG_COUNT_INCREMENT, EARLY_DIALOG_COUNT_INCREMENT
cdef int END_REASON_OFFSET, ENDED_MS_OFFSET, LEG_END_REASON_OFFSET, LEG_ENDED_MS_OFFSET
cdef int LEG_FLAGS_OFFSET, LEG_FLAG_BYE_SEEN
cdef int STATE_EARLY, STATE_AWAITING_ACK, STATE_CONFIRMED, STATE_DELETED
cdef int _HIGHEST_DIALOG_STATE_VALUE
cdef Py_ssize_t _MAX_DIALOG_FIELD_BYTES
cdef bytes HEX_DIGITS, _NO_SDP
cdef Py_ssize_t _MAX_DIALOG_ID_TEXT_BYTES

cpdef bytes dialog_key(bytes call_id, bytes caller_tag)
cpdef unsigned int packed_early_and_active_count(int state) noexcept
@cython.locals(
    p="const unsigned char *", size=Py_ssize_t, strings_offset=Py_ssize_t, end=Py_ssize_t,
    offset=Py_ssize_t, field=int,
)
cpdef bint is_record_well_formed(bytes encoded_dialog) except -1
@cython.locals(p="const unsigned char *")
cpdef bytes read_dialog_id(bytes encoded_dialog)
@cython.locals(p="const unsigned char *", out="unsigned char[32]", offset=Py_ssize_t, text=bytes)
cpdef bytes format_dialog_id(bytes encoded_dialog)
@cython.locals(digits="const unsigned char *")
cdef Py_ssize_t _put_hex(unsigned char *data, Py_ssize_t end, unsigned long long value) noexcept
@cython.locals(p="const unsigned char *", start=Py_ssize_t, end=Py_ssize_t, i=int)
cpdef bytes read_dialog_string(bytes encoded_dialog, int string_index)
@cython.locals(p="const unsigned char *", start=Py_ssize_t, i=int)
cpdef bytes read_leg_field(bytes encoded_dialog, Py_ssize_t leg_offset, int string_index)
@cython.locals(p="const unsigned char *", tag_bytes="const unsigned char *", length=Py_ssize_t,
               strings_offset=Py_ssize_t, offset=Py_ssize_t, start=Py_ssize_t, index=Py_ssize_t)
cpdef Py_ssize_t find_leg_offset(bytes encoded_dialog, bytes tag) except -2
@cython.locals(
    record=bytearray, p="unsigned char *", size=Py_ssize_t, offset=Py_ssize_t, text=bytes,
    end=Py_ssize_t, length=Py_ssize_t,
)
cpdef bytes new_dialog_record(bytes dialog_id, unsigned long long version, unsigned int owner_node,
                  unsigned long long now_ms, unsigned int next_check_at, unsigned int lifetime_s,
                  unsigned int flags, unsigned int cseq, unsigned int branch_hash,
                  tuple string_fields)
@cython.locals(p="const unsigned char *", q="unsigned char *", draft=bytearray, leg_count=int,
               leg=Py_ssize_t, size=Py_ssize_t, end=Py_ssize_t, offset=Py_ssize_t,
               length=Py_ssize_t,
               strings=tuple, text=bytes)
cpdef bytearray mutable_copy_with_added_leg(bytes encoded_dialog, int state, unsigned int cseq,
                             unsigned long long answered_ms, bytes tag, bytes contact,
                             bytes routes, bytes socket, bytes destination,
                             bytes nat_address)
cpdef bytes copy_with_added_leg(bytes encoded_dialog, int state, unsigned int cseq,
    unsigned long long answered_ms,
                     bytes tag, bytes contact, bytes routes, bytes socket,
                     bytes destination, bytes nat_address)
@cython.locals(p="const unsigned char *", start=Py_ssize_t, i=int)
cpdef bytes replace_dialog_field(bytes encoded_dialog, int string_index, bytes value)
@cython.locals(p="const unsigned char *", start=Py_ssize_t, i=int)
cpdef bytes replace_leg_field(
    bytes encoded_dialog, Py_ssize_t leg_offset, int string_index, bytes value
)
@cython.locals(
    p="const unsigned char *", q="unsigned char *", draft=bytearray, old_length=Py_ssize_t,
    strings_offset=Py_ssize_t, position=Py_ssize_t, offset="unsigned int", size=Py_ssize_t,
    length=Py_ssize_t,
)
cdef bytes _replace_string(
    bytes encoded_dialog, Py_ssize_t length_offset, Py_ssize_t start, bytes value
)
@cython.locals(size=Py_ssize_t, text=bytes)
cdef Py_ssize_t _checked_total_length(tuple strings) except -1
cdef Py_ssize_t _checked_string_length(bytes text) except -1
@cython.locals(p="unsigned char *", offset=Py_ssize_t)
cpdef end_all_legs(bytearray mutable_record, int reason, unsigned long long ended_ms)
