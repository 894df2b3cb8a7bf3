cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.profile_table cimport DialogProfileTable
from proxy.shm.packed cimport get_u32, put_u32

cdef size_t _PROFILE_ENTRY_HASHES_OFFSET, _PROFILE_ENTRY_BYTES, _PROFILE_ENTRY_GENERATION_OFFSET
cdef size_t _DIALOG_COUNT_OFFSET


@cython.final
cdef class DialogProfileCountChangeDetector:
    cdef readonly DialogProfileTable profile_table
    cdef readonly bytearray previous_dialog_counts
    cdef readonly dict profile_key_by_entry_index
    cdef readonly uint32_t used_profile_entry_count

    @cython.locals(
        table=DialogProfileTable, p="unsigned char *", changes=dict, removed_keys=list,
        used_count=uint32_t, group=uint32_t, generation=uint32_t, count=uint32_t,
        previous_count=uint32_t, offset=size_t, key=bytes,
    )
    cpdef dict changed_dialog_counts(self)
