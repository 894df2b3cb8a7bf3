cimport cython

from proxy.dialog.record cimport find_leg_offset
from proxy.shm.packed cimport get_u32, put_u32

cdef int LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET, LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET
cdef int LEG_OWN_CSEQ_TO_CALLER_OFFSET
cdef int LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET
cdef int LEG_OWN_CSEQ_TO_CALLEE_OFFSET
cdef int LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET

@cython.locals(generated="unsigned int", shift_base="unsigned int")
cpdef unsigned int translate_cseq_for_forwarding(
    bytes encoded_dialog, Py_ssize_t leg_offset, bint to_caller,
    unsigned int received_cseq) except? 0
@cython.locals(generated="unsigned int", shift_base="unsigned int")
cpdef unsigned int cseq_before_forwarding(
    bytes encoded_dialog, Py_ssize_t leg_offset, bint to_caller, unsigned int sent_cseq) except? 0
@cython.locals(leg=Py_ssize_t, draft=bytearray)
cpdef bytearray copy_with_cseq_offset(
    bytes tag, unsigned int received_cseq, unsigned int sent_cseq, bytes record)
