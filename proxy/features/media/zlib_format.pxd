cimport cython
from libc.stdint cimport uint64_t
from proxy.shm.packed cimport immutable_copy, get_u32, put_u16, put_u32, zeroed_buffer
from proxy.sip.bytes_builder cimport put_bytes

ctypedef const unsigned char *Input
ctypedef unsigned char *Output

cdef bytes _UNCOMPRESSED_STREAM_PREFIX
cdef Py_ssize_t _STORED_BLOCK_HEADER_BYTES, _CHECKSUM_BYTES
cdef Py_ssize_t _MIN_MATCH_BYTES, _MAX_MATCH_BYTES, _MAX_MATCH_DISTANCE
cdef int _FIXED_HUFFMAN_PREFIX, _FIXED_HUFFMAN_PREFIX_BITS, _END_OF_BLOCK, _MATCH_TABLE_HASH_BITS
cdef uint64_t _ADLER_MODULUS, HASH_MULTIPLIER, _MASK_32_BITS
cdef unsigned short SYMBOL_CODES[288]
cdef unsigned char SYMBOL_WIDTHS[288]
cdef unsigned char DISTANCE_CODES[30]

cpdef bytes compress(bytes text)
cpdef bytes decompress(bytes data, object max_bytes)
@cython.locals(size=Py_ssize_t, block=bytearray, q=Output)
cdef bytearray _build_stored_block(bytes text)
@cython.locals(size=Py_ssize_t, block=bytearray, last_offsets=bytearray, p=Input, q=Output,
               table=Output, bit=Py_ssize_t, offset=Py_ssize_t, length=Py_ssize_t,
               match_start=Py_ssize_t, slot=Py_ssize_t, max_length=Py_ssize_t)
cdef bytearray _build_compressed_block(bytes text)
@cython.locals(value=int, extra_bits=int)
cdef Py_ssize_t _put_match(Output q, Py_ssize_t bit, int length, int distance) noexcept
cdef Py_ssize_t _put_symbol(Output q, Py_ssize_t bit, int symbol) noexcept
cdef Py_ssize_t _put_bits(Output q, Py_ssize_t bit, unsigned int value, int width) noexcept
@cython.locals(p=Input, q=Output, low=uint64_t, high=uint64_t, offset=Py_ssize_t, end=Py_ssize_t)
cdef bytes _append_checksum(bytearray block, bytes text)
