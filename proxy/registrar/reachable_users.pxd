cimport cython

from proxy.registrar.record cimport binding_count, read_binding_text_field
from proxy.shm.packed cimport get_u16
from proxy.sip.grammar cimport contains_text

cdef int BINDING_HEADER_BYTES, FLAGS_OFFSET, HEADER_BYTES, IS_UNRESPONSIVE_OFFSET, RECEIVED_ADDRESS_STRING_INDEX
cdef unsigned int TOMBSTONE_FLAG

@cython.locals(online=list, others=list, row=tuple)
cpdef tuple split_by_reachability(list rows, object flows)
@cython.locals(index=int, offset=Py_ssize_t)
cdef bint _has_online_contact(bytes record, object flows) except -1
cpdef bint is_flow_open(bytes received, object flows) except -1
