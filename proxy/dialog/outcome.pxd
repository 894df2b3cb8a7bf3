cimport cython

from proxy.shm.packed cimport get_u16, get_u32, get_u64

cdef int ANSWERED_MS_OFFSET, END_STATUS_CODE_OFFSET, FLAGS_OFFSET, STATE_OFFSET, STATE_DELETED
cdef unsigned int FLAG_ANSWER_INFERRED, FLAG_END_INFERRED, FLAG_ENDED_DURING_OUTAGE
cdef unsigned int FLAG_INVITE_REROUTED
cdef unsigned int STATUS_REQUEST_TIMEOUT
cdef int CERTAINTY_NONE, CERTAINTY_INFERRED, CERTAINTY_OBSERVED

@cython.locals(p="const unsigned char *")
cpdef int answer_certainty_rank(bytes payload) except -1
@cython.locals(p="const unsigned char *", flags="unsigned int", is_timeout=bint)
cpdef int end_certainty_rank(bytes payload) except -1
cpdef bint is_outcome_inferred(bytes payload) except -1
@cython.locals(answer_rank=int, first_rank=int, second_rank=int, is_rerouted="unsigned int")
cpdef int compare_outcome_certainty(bytes first, bytes second) except -9
