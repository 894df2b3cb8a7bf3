cimport cython

from proxy.shm.packed cimport get_u16, get_u32, get_u64

cdef int ANSWERED_MS_OFFSET, END_CODE_OFFSET, FLAGS_OFFSET, STATE_OFFSET, DELETED
cdef unsigned int ANSWER_INFERRED, END_INFERRED, ENDED_WHILE_ISOLATED, INVITE_ROUTED_AGAIN
cdef unsigned int REQUEST_TIMEOUT
cdef int RANK_UNKNOWN, RANK_INFERRED, RANK_OBSERVED

@cython.locals(p="const unsigned char *")
cpdef int answer_certainty_rank(bytes payload) except -1
@cython.locals(p="const unsigned char *", flags="unsigned int", is_timeout=bint)
cpdef int end_certainty_rank(bytes payload) except -1
cpdef bint is_outcome_inferred(bytes payload) except -1
@cython.locals(answer=int, ours=int, theirs=int, restarted="unsigned int")
cpdef int compare_outcomes(bytes first, bytes second) except -9
