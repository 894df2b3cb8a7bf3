cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.shm.packed cimport mutable_copy, put_u32

cdef int LEG_OWN_CSEQ_TO_CALLEE_OFFSET, LEG_OWN_CSEQ_TO_CALLER_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET

cdef class PingRound:
    cdef unsigned long long cas_token
    cdef Py_ssize_t leg
    cdef unsigned int caller_cseq, callee_cseq, next_check_at

@cython.locals(draft=bytearray)
cpdef bytearray allocate_next_round(Dialog dialog, PingRound previous)
