cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.header cimport write_next_check_s, write_own_cseq
from proxy.shm.packed cimport mutable_copy


cdef class PingRound:
    cdef unsigned long long cas_token
    cdef Py_ssize_t leg
    cdef unsigned int caller_cseq, callee_cseq, next_check_at

@cython.locals(draft=bytearray)
cpdef bytearray allocate_next_round(Dialog dialog, PingRound previous)
