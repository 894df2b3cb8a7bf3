cimport cython

from proxy.shm.packed cimport get_u16

@cython.locals(offset=Py_ssize_t, size=Py_ssize_t)
cpdef list split_blocks(bytes encoded)
cpdef list read_strings(bytes block, Py_ssize_t offset, int count)
