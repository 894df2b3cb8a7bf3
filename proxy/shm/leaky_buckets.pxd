cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.arena cimport Arena
from proxy.shm.hash_functions cimport fnv1a, mix64

cdef size_t _SLOTS_OFFSET, _SLOT_BYTES
cdef unsigned long long _MASK32
cdef int _MAX_CAS_ATTEMPTS

@cython.final
cdef class LeakyBuckets:
    cdef readonly Arena arena
    cdef uint64_t _slot_count, _seed
    @cython.locals(key_hash=uint64_t)
    cpdef uint64_t get_level(self, bytes key, uint64_t now_s) except? 0
    @cython.locals(key_hash=uint64_t, offset=size_t, slot=uint64_t, level=uint64_t, _=int)
    cpdef uint64_t add(self, bytes key, uint64_t seconds, uint64_t now_s) except? 0
    cdef size_t _offset_of(self, uint64_t key_hash) except 0

@cython.locals(empty_at=uint64_t)
cdef uint64_t _level_of(uint64_t slot, uint64_t key_hash, uint64_t now_s) noexcept
