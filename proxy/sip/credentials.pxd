"""Cython declarations for the Digest credentials parser."""

cimport cython

from proxy.sip.grammar cimport (
    HEX_CHARS,
    LWS_CHARS,
    Bytes,
    slice_bytes,
    equals_ignore_case,
    find_byte,
    scan_param,
    skip_lws,
)

cdef int _MAX_USERNAME_BYTES, _MAX_REALM_BYTES, _MAX_NONCE_BYTES, _MAX_URI_BYTES, _MAX_PARAMS
cdef int _USERNAME_PARAM_INDEX, _REALM_PARAM_INDEX, _NONCE_PARAM_INDEX, _URI_PARAM_INDEX
cdef int _RESPONSE_PARAM_INDEX, _ALGORITHM_PARAM_INDEX
cdef int _CNONCE_PARAM_INDEX, _OPAQUE_PARAM_INDEX, _QOP_PARAM_INDEX, _NC_PARAM_INDEX
cdef int _USERNAME_STAR_PARAM_INDEX
cdef dict _ALGORITHM_ID_BY_NAME
cdef tuple _RESPONSE_HEX_LENGTHS
cdef tuple _PARAM_NAMES
cdef dict _QOP_ID_BY_NAME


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


@cython.locals(p=Bytes, offsets="int[24]", end=int, i=int, count=int, slot=int, param_values=list)
cpdef Credentials parse_credentials(bytes value)
@cython.locals(length=int, slot=int, first_letter=int)
cdef int _param_index(Bytes data, int start, int end) except -2
@cython.locals(text=bytes)
cdef bytes _unquote_value(bytes value, Bytes data, int start, int end)
@cython.locals(credentials=Credentials, algorithm=bytes)
cdef Credentials _build_credentials(list param_values)
@cython.locals(text=bytes)
cdef bytes _required_param(list param_values, int index, str name, int limit)
@cython.locals(p=Bytes, i=int)
cdef int _check_username(bytes username) except -1
@cython.locals(p=Bytes, i=int)
cdef int _check_hex(bytes text, int size, str name) except -1
@cython.locals(qop=bytes)
cdef int _read_qop(Credentials credentials, list param_values) except -1
