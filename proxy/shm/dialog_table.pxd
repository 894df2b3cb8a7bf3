cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.attach cimport FileBackedHashTable
from proxy.shm.opensips_hash cimport opensips_dialog_id

cdef size_t _CACHE_LINE_BYTES, _DIALOG_COUNTS_OFFSET_IN_STRIPE, _DIALOG_ID_EPOCH_OFFSET
cdef size_t _DIALOG_ID_BLOCK_COUNTER_OFFSET
cdef size_t _OPENSIPS_HASH_SIZE_OFFSET
cdef unsigned long long _DIALOG_COUNT_MASK


@cython.final
cdef class DialogTable(FileBackedHashTable):
    cpdef uint32_t reseed_dialog_id_generator(self, long long now) except? 0
    cpdef uint32_t dialog_id_generator_seed(self) except? 0
    @cython.locals(block="uint32_t")
    cpdef uint64_t reserve_dialog_id_block(self) except? 1
    @cython.locals(size="uint32_t")
    cpdef bytes to_opensips_id(self, bytes did, bytes call_id)
    @cython.locals(line="size_t", gauge_sum="uint64_t", early="uint64_t", active="uint64_t")
    cpdef tuple count_early_and_active(self)
    cpdef list records_in_hash_bucket(self, uint32_t hash32)
