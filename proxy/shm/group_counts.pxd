cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.profile_table cimport ProfileTable
from proxy.shm.packed cimport get_u32, put_u32

cdef size_t _GROUP_INDEX_OFFSET, _GROUP_BYTES, _GROUP_GENERATION_OFFSET, _DIALOG_COUNT_OFFSET


@cython.final
cdef class ProfileCountTracker:
    cdef readonly ProfileTable table
    cdef readonly bytearray last_counts
    cdef readonly dict profile_key_by_group
    cdef readonly uint32_t groups_in_use

    @cython.locals(table=ProfileTable, p="unsigned char *", found=dict, gone=list, used=uint32_t,
                   group=uint32_t, generation=uint32_t, count=uint32_t, before=uint32_t,
                   offset=size_t, key=bytes)
    cpdef dict changed_counts(self)
