cimport cython

from proxy.shm.packed cimport get_u64

cdef unsigned long long _MASK64, _FNV_OFFSET_BASIS, _FNV_PRIME, _MURMUR_C1, _MURMUR_C2

cpdef unsigned long long mix64(unsigned long long value) noexcept
cpdef unsigned long long fnv1a(bytes data, unsigned long long seed) except? 0
@cython.locals(value="unsigned long long")
cpdef unsigned long long fnv1a_slice(const unsigned char *data, Py_ssize_t offset, Py_ssize_t end,
                                    unsigned long long seed) noexcept
@cython.locals(p="const unsigned char *", value="unsigned long long", end=Py_ssize_t,
               word="unsigned long long")
cpdef unsigned long long hash_64bit_words(bytes data, Py_ssize_t offset) except? 0
