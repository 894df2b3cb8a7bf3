cimport cython

from proxy.shm.packed cimport get_u64, put_u64, prefetch_into_cpu_cache

cdef Py_ssize_t _FINGERPRINT_ENTRY_BYTES, _INITIAL_ENTRY_CAPACITY


@cython.final
cdef class RecordContentHashTable:
    cdef readonly unsigned long long used_entry_count
    cdef unsigned long long _index_mask
    cdef bytearray _entries

    cpdef unsigned long long get_content_hash(self, unsigned long long key_hash) except? 0
    cpdef set_content_hash(self, unsigned long long key_hash, unsigned long long content_hash,
              unsigned long long static_fields_hash=*)
    @cython.locals(p="const unsigned char *")
    cpdef unsigned long long content_hash_at_offset(self, Py_ssize_t offset) except? 0
    @cython.locals(p="const unsigned char *")
    cpdef unsigned long long static_fields_hash_at_offset(self, Py_ssize_t offset) except? 0
    @cython.locals(p="unsigned char *")
    cdef write_entry(self, Py_ssize_t offset, unsigned long long key_hash,
        unsigned long long content_hash,
                unsigned long long static_fields_hash)
    @cython.locals(p="const unsigned char *", index="unsigned long long", offset=Py_ssize_t)
    cpdef Py_ssize_t find_entry_offset(self, unsigned long long key_hash) except -1
    @cython.locals(offset=Py_ssize_t)
    cdef int prefetch(self, unsigned long long key_hash) except -1
    @cython.locals(p="unsigned char *", hole="unsigned long long", index="unsigned long long",
                   key_hash="unsigned long long")
    cdef _delete_entry(self, Py_ssize_t offset)
    @cython.locals(p="const unsigned char *", q="unsigned char *", old_entries=bytearray,
                   entry_index=Py_ssize_t, size=Py_ssize_t, key_hash="unsigned long long")
    cdef _grow(self)


@cython.locals(word_offset=Py_ssize_t)
cdef void _copy_entry(unsigned char *target, Py_ssize_t target_offset, const unsigned char *source,
                Py_ssize_t source_offset) noexcept
