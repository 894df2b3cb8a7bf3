cimport cython

from proxy.shm.packed cimport get_u32, put_u16, put_u32

cdef int FLAGS_OFFSET, LEG_COUNT_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET, PROFILE_COUNT_OFFSET, RECORD_HEADER_BYTES
cdef int RECORD_LENGTH_OFFSET, STATE_OFFSET, STRING_FIELD_COUNT, STRING_LENGTHS_OFFSET, STATE_DELETED
cdef unsigned int FLAG_CDR_WRITE_STARTED, FLAG_CDR_WRITTEN, NO_DEADLINE

@cython.locals(draft=bytearray, p="unsigned char *", field=int)
cpdef bytearray make_dialog_tombstone(bytes encoded_dialog)
@cython.locals(p="const unsigned char *")
cpdef bint is_dialog_tombstone(bytes encoded_dialog) noexcept
