"""Cython declarations for the Digest credentials parser."""

cimport cython

from proxy.sip.grammar cimport (
    HEX,
    LWS,
    Bytes,
    slice_bytes,
    equals_ignore_case,
    find_byte,
    scan_param,
    skip_lws,
)

cdef int _USERNAME_BYTES, _REALM_BYTES, _NONCE_BYTES, _URI_BYTES, _PARAMS
cdef int _USERNAME, _REALM, _NONCE, _URI, _RESPONSE, _ALGORITHM
cdef int _CNONCE, _OPAQUE, _QOP, _NC, _USERNAME_STAR
cdef dict _ALGORITHM_IDS
cdef tuple _SIZES
cdef tuple _PARAM_NAMES
cdef dict _QOPS


@cython.final
cdef class Credentials:
    cdef readonly bytes username
    cdef readonly bytes realm
    cdef readonly bytes nonce
    cdef readonly bytes uri
    cdef readonly bytes response
    cdef readonly int algorithm
    cdef readonly int qop
    cdef readonly bytes qop_text
    cdef readonly long long nc
    cdef readonly bytes nc_text
    cdef readonly bytes cnonce


@cython.locals(p=Bytes, out="int[24]", end=int, i=int, count=int, slot=int, found=list)
cpdef Credentials parse_credentials(bytes value)
@cython.locals(length=int, slot=int, first=int)
cdef int _param_index(Bytes p, int start, int end) except -2
@cython.locals(text=bytes)
cdef bytes _unquote_value(bytes value, Bytes p, int start, int end)
@cython.locals(made=Credentials, algorithm=bytes)
cdef Credentials _build_credentials(list found)
@cython.locals(text=bytes)
cdef bytes _required_param(list found, int slot, str name, int limit)
@cython.locals(p=Bytes, i=int)
cdef int _check_username(bytes username) except -1
@cython.locals(p=Bytes, i=int)
cdef int _check_hex(bytes text, int size, str name) except -1
@cython.locals(qop=bytes)
cdef int _read_qop(Credentials made, list found) except -1
