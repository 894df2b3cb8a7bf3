cimport cython

cdef Py_ssize_t _MAX_CACHED_TEXTS, _MAX_CACHED_TEXT_BYTES
cdef dict _cached_texts

@cython.locals(data=bytes)
cpdef bytes compress(bytes text)
@cython.locals(text=bytes)
cpdef bytes decompress(bytes data, Py_ssize_t max_bytes)
cdef _cache_text(bytes data, bytes text)
