cimport cython

from proxy.shm.hash_functions cimport fnv1a_slice
from proxy.shm.packed cimport immutable_copy, get_u64, mutable_copy, put_u32

cdef unsigned int MASK32, _MASK31, _U32_TOP_BIT
cdef unsigned long long HASH_MULTIPLIER

@cython.locals(p="const unsigned char *", size=Py_ssize_t, offset=Py_ssize_t, end=Py_ssize_t,
               value="unsigned int", word="unsigned int")
cpdef unsigned int opensips_hash(bytes data) except? 0
@cython.locals(low="unsigned long long", dialog_id=bytearray)
cpdef bytes opensips_dialog_id(bytes did, bytes call_id, unsigned int hash_table_size)
@cython.locals(dialog_id=bytearray)
cpdef bytes cluster_wide_dialog_id(bytes local_dialog_id, unsigned int cluster_wide_bits)
