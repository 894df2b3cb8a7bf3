cimport cython
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport slice_equals

cdef int _MAX_NESTING_DEPTH, _KEY_HASH_MASK, _MAX_SMALL_INTEGER_DIGITS

cdef Py_ssize_t _hash_key(const unsigned char *data, Py_ssize_t start, Py_ssize_t end) noexcept

@cython.final
cdef class KeyFilter:
    cdef frozenset open_keys
    cdef list keys_by_hash
    @cython.locals(keys=list, key=bytes)
    cdef bytes find_key(self, const unsigned char *data, Py_ssize_t start, Py_ssize_t end)

cpdef bytes bencode_dumps(object value)
@cython.locals(text=str, data=bytes, pairs=dict)
cpdef add_bencoded(BytesBuilder builder, object value)
@cython.locals(reader=BencodeReader)
cpdef object bencode_loads(bytes data, KeyFilter key_filter=*)

@cython.final
cdef class BencodeReader:
    cdef const unsigned char *data
    cdef KeyFilter key_filter
    cdef Py_ssize_t offset, size
    @cython.locals(kind=int, items=list, pairs=dict, name=bytes, key=bytes, start=Py_ssize_t)
    cdef object read_value(self, int depth, bint has_open_keys)
    @cython.locals(kind=int, depth=Py_ssize_t)
    cdef _skip_value(self)
    cdef inline int _peek(self) noexcept
    cdef inline bint _skip_end_marker(self) noexcept
    @cython.locals(p="const unsigned char *", start=Py_ssize_t, offset=Py_ssize_t, end=Py_ssize_t, number="long long")
    cdef object _read_integer(self)
    @cython.locals(p="const unsigned char *", start=Py_ssize_t)
    cdef bytes _read_string(self)
    @cython.locals(start=Py_ssize_t, end=Py_ssize_t)
    cdef Py_ssize_t _skip_integer(self) except -1
    @cython.locals(p="const unsigned char *", size=Py_ssize_t, offset=Py_ssize_t, length=Py_ssize_t)
    cdef Py_ssize_t _skip_string(self) except -1
