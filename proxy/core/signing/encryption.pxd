cimport cython

from proxy.core.signing.released_tokens cimport decrypt_released, encrypt_released
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.shm.packed cimport immutable_copy, zeroed_buffer
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport slice_equals

cdef int _TOKEN_CACHE_SIZE, _TAG_BYTES
cdef bytes _UNCOMPRESSED_MARKER, _URLSAFE_TO_STANDARD_BASE64, _BASE64_DIGITS
cdef bytes _IS_DICTIONARY_WORD_START_BY_BYTE
cdef tuple _COMPRESSION_DICTIONARY, _DICTIONARY_ENTRIES_BY_SECOND_BYTE
cdef BytesBuilder _token_buffer

cpdef bytes encrypt_token(
    BranchAndRouteSigner signer, bytes context, list plaintexts, bint compress=*
)
cpdef bytes encrypt_identifier(
    BranchAndRouteSigner signer, bytes context, list plaintexts, bint has_released_cipher
)
@cython.locals(text=bytes, encrypted=bytes, token=bytes)
cdef bytes _encrypt(
    BranchAndRouteSigner signer, bytes context, list plaintexts, bint compress, bint has_released_cipher
)
@cython.locals(cached=tuple, encrypted=bytes, plaintext=bytes, texts=list)
cpdef list decrypt_token(
    BranchAndRouteSigner signer, bytes context, bytes token, bint is_compressed=*
)
cdef bytes _decrypt_aes_siv(BranchAndRouteSigner signer, bytes context, bytes encrypted)
cdef list _list_associated_data(bytes context)
cpdef int put_in_bounded_cache(dict cache, bytes key, object value) except -1
@cython.locals(
    size=Py_ssize_t, text=bytearray, p="const unsigned char *", q="unsigned char *",
    digits="const unsigned char *", offset=Py_ssize_t, i=Py_ssize_t, group="unsigned int",
)
cdef bytes _encode_base64(bytes raw)
@cython.locals(p="const unsigned char *", draft=BytesBuilder, start=Py_ssize_t, offset=Py_ssize_t,
               end=Py_ssize_t, phrase_end=Py_ssize_t, phrase=bytes, byte=bytes, entries=tuple,
               first_byte_flags="const unsigned char *")
cdef bytes _compress_headers(bytes text)
@cython.locals(phrase=bytes, byte=bytes)
cdef bytes _decompress_headers(bytes text)
