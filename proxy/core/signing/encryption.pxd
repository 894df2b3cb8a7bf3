cimport cython

from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.shm.packed cimport immutable_copy, mutable_copy, zeroed_buffer
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport slice_equals

cdef int _TOKEN_CACHE_SIZE, _MAC_BYTES
cdef bytes _UNCOMPRESSED_MARKER, _URLSAFE_TO_STANDARD_BASE64, _ZEROED_MAC_FIELD, _BASE64_DIGITS
cdef bytes _IS_DICTIONARY_WORD_START_BY_BYTE
cdef tuple _COMPRESSION_DICTIONARY
cdef BytesBuilder _token_buffer

@cython.locals(text=bytes, mac="unsigned long long", buffer=bytearray, token=bytes)
cpdef bytes encrypt_token(
    BranchAndRouteSigner signer, bytes context, list plaintexts, bint compress=*
)
@cython.locals(
    cached=tuple, buffer=bytearray, plaintext=bytes, mac="unsigned long long", texts=list
)
cpdef list decrypt_token(
    BranchAndRouteSigner signer, bytes context, bytes token, bint is_compressed=*
)
cpdef int put_in_bounded_cache(dict cache, bytes key, object value) except -1
@cython.locals(
    size=Py_ssize_t, text=bytearray, p="const unsigned char *", q="unsigned char *",
    digits="const unsigned char *", offset=Py_ssize_t, i=Py_ssize_t, group="unsigned int",
)
cdef bytes _encode_base64(bytearray raw)
@cython.locals(offset=Py_ssize_t)
cdef int _apply_keystream(
    BranchAndRouteSigner signer, unsigned long long mac, bytearray token
) except -1
@cython.locals(p="unsigned char *", i=Py_ssize_t)
cdef int _xor_word(bytearray token, Py_ssize_t offset, unsigned long long word) except -1
@cython.locals(p="const unsigned char *", draft=BytesBuilder, start=Py_ssize_t, offset=Py_ssize_t,
               end=Py_ssize_t, phrase_end=Py_ssize_t, phrase=bytes, byte=bytes,
               first_byte_flags="const unsigned char *")
cdef bytes _compress_headers(bytes text)
@cython.locals(phrase=bytes, byte=bytes)
cdef bytes _decompress_headers(bytes text)
