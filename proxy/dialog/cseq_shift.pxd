cimport cython

from proxy.shm.packed cimport get_u32

cdef int LEG_PREV_CSEQ_SHIFT_OFFSET, LEG_CALLER_PREV_CSEQ_SHIFT_OFFSET
cdef int LEG_CALLER_GENERATED_CSEQ_OFFSET
cdef int LEG_CALLER_CSEQ_SHIFT_BASE_OFFSET
cdef int LEG_GENERATED_CSEQ_OFFSET
cdef int LEG_CSEQ_SHIFT_BASE_OFFSET

@cython.locals(generated="unsigned int", shift_base="unsigned int")
cpdef unsigned int forwarded_cseq(
    bytes payload, Py_ssize_t leg_offset, bint to_caller, unsigned int received_cseq) except? 0
@cython.locals(generated="unsigned int", shift_base="unsigned int")
cpdef unsigned int original_cseq(
    bytes payload, Py_ssize_t leg_offset, bint to_caller, unsigned int sent_cseq) except? 0
