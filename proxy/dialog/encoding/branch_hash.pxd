from proxy.shm.hash_functions cimport fnv1a, mix64

cdef unsigned int _U32_MASK

cpdef unsigned int hash_via_branch(bytes branch) except? 0
