"""Cython declarations for the Digest credentials parser."""

cimport cython

from proxy.sip.grammar cimport (
    HEX_CHARS,
    LWS_CHARS,
    Bytes,
    slice_bytes,
    equals_ignore_case,
    find_byte,
    parse_hex,
    scan_param,
    skip_lws,
)

cdef int _MAX_USERNAME_BYTES, _MAX_REALM_BYTES, _MAX_NONCE_BYTES, _MAX_URI_BYTES, _MAX_PARAMS
cdef int _USERNAME, _REALM, _NONCE, _URI, _RESPONSE, _ALGORITHM, _CNONCE, _OPAQUE, _QOP, _NC, _EXTENDED_USERNAME
cdef dict _ALGORITHM_ID_BY_NAME
cdef tuple _RESPONSE_HEX_LENGTHS
cdef tuple _PARAM_NAMES


@cython.final
cdef class Credentials:
    cdef readonly bytes username
    cdef readonly bytes realm
    cdef readonly bytes nonce
    cdef readonly bytes uri
    cdef readonly bytes response
    cdef readonly int algorithm
    cdef readonly int qop
    cdef readonly bytes qop_as_received
    cdef readonly long long nc
    cdef readonly bytes nc_as_received
    cdef readonly bytes cnonce


@cython.locals(p=Bytes, offsets="int[24]", spans="int[22]", end=int, i=int, count=int, slot=int, quote_bytes=int,
               has_backslash=bint)
cpdef Credentials parse_credentials(bytes value)
@cython.locals(length=int, slot=int, first_letter=int)
cdef int _param_index(Bytes data, int start, int end) except -2
@cython.locals(credentials=Credentials, start=int, end=int)
cdef Credentials _build_credentials(bytes value, int *spans)
@cython.locals(start=int, end=int)
cdef bytes _required_param(bytes value, int *spans, int index, int limit)
@cython.locals(p=Bytes, i=int, all_bits=int)
cdef int _check_username(bytes username) except -1
@cython.locals(p=Bytes, i=int)
cdef int _check_hex(bytes text, int size, str name) except -1
@cython.locals(start=int, end=int, nc=bytes)
cdef int _read_qop(Credentials credentials, bytes value, int *spans) except -1
