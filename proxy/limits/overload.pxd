cimport cython

ctypedef const unsigned char *Bytes

cdef int _VERDICT_ADMIT, _VERDICT_REJECT, _VERDICT_DROP
cdef int _MAX_AGE_AS_MULTIPLE_OF_TARGET_DELAY
cdef double _CONTROLLER_UPDATE_INTERVAL_S, _INTEGRAL_GAIN, _PROPORTIONAL_GAIN
cdef double _SHED_DECAY_FACTOR_PER_INTERVAL
cdef double _MAX_CONTROLLER_TIME_STEP_S
cdef double _INFINITE_DELAY_S
cdef tuple _REQUEST_KINDS_IN_SHED_ORDER, _REQUEST_KINDS_BY_PRIORITY
cdef dict _RELATIVE_CPU_COST_BY_REQUEST_KIND
cdef int _REQUEST_KIND_COUNT, _SHEDDING_HASH_RANGE
cdef Py_ssize_t _HASHED_MESSAGE_PREFIX_BYTES
cdef unsigned int _HASH_MULTIPLIER, _MASK32

@cython.locals(
    p=Bytes, size=Py_ssize_t, offset=Py_ssize_t, value="unsigned int", word="unsigned int"
)
cpdef unsigned int load_shedding_hash(bytes data, unsigned int salt) except? 0

@cython.final
cdef class LoadShedder:
    cdef public unsigned int hash_salt
    cdef readonly double target_queue_delay_s, max_message_age_s, max_503s_per_s
    cdef readonly unsigned int retry_after
    cdef public double shed_fraction, silent_drop_fraction
    cdef public bint is_shedding
    cdef public bint is_message_too_old_to_serve, is_message_too_old_for_503
    cdef public long long shed_if_received_before_ns, drop_if_received_before_ns
    cdef readonly double standing_queue_delay_s
    cdef public long long shed_request_count
    cdef double _min_queue_delay_s, _previous_min_queue_delay_s, _shed_fraction_updated_at
    cdef int shed_thresholds_by_kind[6]
    cdef long long request_counts_by_kind[6]
    cdef double smoothed_load_by_kind[6]
    cpdef apply_settings(self, object rules)
    cpdef observe_queue_delay(self, double oldest_age_s, double queue_delay_s, double now)
    cpdef update_max_queueing_age(
        self, double oldest_age_s, double queue_delay_s, long long now_ns
    )
    cpdef flag_message_if_queued_too_long(self, long long received_ns)
    @cython.locals(elapsed=double, delay=double, change=double)
    cpdef _update_shed_fraction(self, double now)
    @cython.locals(reject_budget=double, drop_fraction=double)
    cdef _update_drop_fraction(self, double elapsed_s)
    @cython.locals(total=double, load_to_shed=double, load=double, fraction=double, kind=int)
    cdef _update_thresholds(self)
    @cython.locals(high_bits=int, threshold=int)
    cpdef int decide_admission(self, int request_kind, unsigned int request_hash) except -1
    cpdef int hash_threshold_for_shedding(self, int request_kind) except -1
    cpdef add_kernel_drops_to_shed_count(self, long long drop_count)
