cimport cython

from proxy.dialog.encoding.header cimport (
    has_flag, read_answered_ms, read_end_code, read_end_reason, read_flags, read_state,
)

cdef int DIALOG_STATE_DELETED
cdef unsigned int FLAG_ANSWER_INFERRED_FROM_BYE, FLAG_END_INFERRED_FROM_TIMEOUT
cdef unsigned int FLAG_TIMED_OUT_WHILE_NODE_ISOLATED
cdef unsigned int FLAG_INVITE_REROUTED
cdef unsigned int STATUS_REQUEST_TIMEOUT
cdef int _ANSWER_NONE, _ANSWER_INFERRED, _ANSWER_OBSERVED, _END_ISOLATED, _END_TIMEOUT, _END_OBSERVED

cpdef int rate_end(int reason, unsigned int flags) except -1
@cython.locals(p="const unsigned char *")
cpdef int confidence_that_call_was_answered(bytes encoded_dialog) except -1
@cython.locals(p="const unsigned char *", evidence=int, is_timeout=bint)
cpdef int confidence_that_call_ended(bytes encoded_dialog) except -1
cpdef bint is_answer_or_hang_up_inferred(bytes encoded_dialog) except -1
@cython.locals(answer_rank=int, first_rank=int, second_rank=int, is_rerouted="unsigned int")
cpdef int compare_dialog_copies_by_reliability(bytes first, bytes second) except -9
