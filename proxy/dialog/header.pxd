from proxy.shm.packed cimport get_u16, get_u32, get_u64, put_u32

cdef int STATE_OFFSET, LEG_COUNT_OFFSET, PROFILE_COUNT_OFFSET, FLAGS_OFFSET
cdef int CREATED_MS_OFFSET, ANSWERED_MS_OFFSET, ENDED_MS_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET
cdef int INVITE_CSEQ_OFFSET, END_REASON_OFFSET, OWNER_NODE_OFFSET, DIALOG_ID_NODE_OFFSET
cdef int LEG_STATE_OFFSET, LEG_ANSWERED_MS_OFFSET, LEG_OWN_CSEQ_TO_CALLEE_OFFSET, FLAG_HAS_BRIDGE_STATE
cdef int LIFETIME_S_OFFSET, RECORD_HEADER_BYTES, LEG_HEADER_BYTES

cpdef int read_state(const unsigned char *record) noexcept
cpdef int count_legs(const unsigned char *record) noexcept
cpdef int count_profiles(const unsigned char *record) noexcept
cpdef unsigned int read_flags(const unsigned char *record) noexcept
cpdef unsigned long long read_created_ms(const unsigned char *record) noexcept
cpdef unsigned long long read_answered_ms(const unsigned char *record) noexcept
cpdef unsigned long long read_ended_ms(const unsigned char *record) noexcept
cpdef unsigned int read_next_check_s(const unsigned char *record) noexcept
cpdef unsigned int read_invite_cseq(const unsigned char *record) noexcept
cpdef unsigned int read_end_reason(const unsigned char *record) noexcept
cpdef unsigned int read_owner_node(const unsigned char *record) noexcept
cpdef unsigned int read_creator_node(const unsigned char *record) noexcept
cpdef int read_leg_state(const unsigned char *record, Py_ssize_t leg) noexcept
cpdef unsigned long long read_leg_answered_ms(const unsigned char *record, Py_ssize_t leg) noexcept
cpdef unsigned int read_own_cseq_to_callee(const unsigned char *record, Py_ssize_t leg) noexcept
cpdef Py_ssize_t leg_offset_at(Py_ssize_t index) noexcept
cpdef bint has_flag(const unsigned char *record, unsigned int flags) noexcept
cpdef bint has_bridge_state(const unsigned char *record) noexcept
cpdef void set_flags(unsigned char *draft, unsigned int flags) noexcept
cpdef void clear_flags(unsigned char *draft, unsigned int flags) noexcept
cpdef void set_lifetime(unsigned char *draft, unsigned int lifetime_s) noexcept
