cimport cython

from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.shm.packed cimport get_u16, get_u32, get_u64, put_u16, put_u32, put_u64

cdef Py_ssize_t _MAX_CLOCK_STEP_MS
cdef int ANSWERED_MS_OFFSET, CREATED_MS_OFFSET, DIALOG_ID_EPOCH_OFFSET, DIALOG_ID_NODE_OFFSET, DIALOG_ID_OFFSET
cdef int ENDED_MS_OFFSET, END_REASON_OFFSET, END_STATUS_CODE_OFFSET, FLAGS_OFFSET, INVITE_BRANCH_HASH_OFFSET
cdef int INVITE_CSEQ_OFFSET, LEG_ANSWERED_MS_OFFSET, LEG_CALLEE_CSEQ_OFFSET, LEG_COUNT_OFFSET
cdef int LEG_ENDED_MS_OFFSET, LEG_FLAGS_OFFSET, LEG_OWN_CSEQ_TO_CALLEE_OFFSET, LEG_OWN_CSEQ_TO_CALLER_OFFSET
cdef int LEG_STATE_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET, OWNER_NODE_OFFSET, PROFILE_COUNT_OFFSET
cdef int REPLICATION_VERSION_OFFSET, STATE_OFFSET, TIMEOUT_AT_S_OFFSET
cdef int RECORD_HEADER_BYTES, LEG_HEADER_BYTES

cpdef int read_state(const unsigned char *record) noexcept
cpdef int count_legs(const unsigned char *record) noexcept
cpdef int count_profiles(const unsigned char *record) noexcept
cpdef unsigned long long read_created_ms(const unsigned char *record) noexcept
cpdef unsigned long long read_answered_ms(const unsigned char *record) noexcept
cpdef unsigned int read_next_check_s(const unsigned char *record) noexcept
cpdef unsigned int read_owner_node(const unsigned char *record) noexcept
cpdef unsigned int read_creator_node(const unsigned char *record) noexcept
cpdef unsigned long long read_ended_ms(const unsigned char *record) noexcept
cpdef unsigned int read_timeout_s(const unsigned char *record) noexcept
cpdef unsigned int read_flags(const unsigned char *record) noexcept
cpdef unsigned int read_end_reason(const unsigned char *record) noexcept
cpdef unsigned int read_end_code(const unsigned char *record) noexcept
cpdef unsigned int read_invite_cseq(const unsigned char *record) noexcept
cpdef unsigned int read_branch_hash(const unsigned char *record) noexcept
cpdef unsigned long long read_version(const unsigned char *record) noexcept
cpdef unsigned long long read_id_number(const unsigned char *record) noexcept
cpdef unsigned int read_id_epoch(const unsigned char *record) noexcept
cpdef Py_ssize_t leg_offset_at(Py_ssize_t index) noexcept
cpdef bint has_flag(const unsigned char *record, unsigned int flags) noexcept
cpdef bint has_opensips_id(const unsigned char *record) noexcept

cpdef int read_leg_state(const unsigned char *record, Py_ssize_t leg) noexcept
cpdef bint has_leg_flag(const unsigned char *record, Py_ssize_t leg, int flags) noexcept
cpdef unsigned long long read_leg_answered_ms(const unsigned char *record, Py_ssize_t leg) noexcept
cpdef unsigned long long read_leg_ended_ms(const unsigned char *record, Py_ssize_t leg) noexcept
@cython.locals(offset=int)
cpdef bint has_higher_cseq(
    const unsigned char *record, Py_ssize_t leg, const unsigned char *other, Py_ssize_t other_leg
) noexcept

cpdef void add_flags(unsigned char *draft, unsigned int flags) noexcept
cpdef void clear_flags(unsigned char *draft, unsigned int flags) noexcept
cpdef void write_version(unsigned char *draft, unsigned int owner_node, unsigned long long version) noexcept
cpdef void write_end_code(unsigned char *draft, unsigned int status) noexcept
cpdef void write_next_check_s(unsigned char *draft, unsigned int due_at) noexcept
cpdef void write_own_cseq(unsigned char *draft, Py_ssize_t leg, bint is_to_caller, unsigned int cseq) noexcept

@cython.locals(step=bytes, step_ms=Py_ssize_t)
cpdef Py_ssize_t subtract_clock_step(bytes encoded_dialog, Py_ssize_t wall_ms, bytes step_field) except? -1
cpdef Py_ssize_t read_steady_start_ms(bytes encoded_dialog) except? -1
cpdef Py_ssize_t read_steady_answer_ms(bytes encoded_dialog) except? -1
cpdef Py_ssize_t read_steady_end_ms(bytes encoded_dialog) except? -1
