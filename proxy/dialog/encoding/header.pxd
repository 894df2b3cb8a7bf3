cimport cython

from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.shm.packed cimport get_u16, get_u32, get_u64, put_u32

cdef Py_ssize_t _MAX_CLOCK_STEP_MS
cdef int STATE_OFFSET, LEG_COUNT_OFFSET, PROFILE_COUNT_OFFSET, FLAGS_OFFSET
cdef int CREATED_MS_OFFSET, ANSWERED_MS_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET
cdef int OWNER_NODE_OFFSET, DIALOG_ID_NODE_OFFSET
cdef int RECORD_HEADER_BYTES, LEG_HEADER_BYTES

cpdef int read_state(const unsigned char *record) noexcept
cpdef int count_legs(const unsigned char *record) noexcept
cpdef int count_profiles(const unsigned char *record) noexcept
cpdef unsigned long long read_created_ms(const unsigned char *record) noexcept
cpdef unsigned long long read_answered_ms(const unsigned char *record) noexcept
cpdef unsigned int read_next_check_s(const unsigned char *record) noexcept
cpdef unsigned int read_owner_node(const unsigned char *record) noexcept
cpdef unsigned int read_creator_node(const unsigned char *record) noexcept
cpdef Py_ssize_t leg_offset_at(Py_ssize_t index) noexcept
cpdef bint has_flag(const unsigned char *record, unsigned int flags) noexcept
cpdef void clear_flags(unsigned char *draft, unsigned int flags) noexcept
@cython.locals(step=bytes, wall_ms=Py_ssize_t, step_ms=Py_ssize_t)
cpdef Py_ssize_t read_time_without_clock_jumps_ms(
    bytes encoded_dialog, int timestamp_offset, bytes clock_jump_field
) except? -1
cpdef Py_ssize_t read_steady_answer_ms(bytes encoded_dialog) except? -1
