"""Cython declarations for the URI parser."""

cimport cython

from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport (
    slice_bytes,
    find_byte,
    contains_text,
    HEX_CHARS,
    LOWERCASE_BY_BYTE,
    URI_CHARS,
    Bytes,
    skip_scheme,
    parse_port,
    equals_ignore_case,
    slice_equals,
    scan_host,
    skip_digits,
    span_uri,
)

cdef int _MAX_URI_BYTES
cdef int _MAX_PARAMS
cdef int _MAX_AOR_BYTES
cdef dict _DEFAULT_PORTS
cdef frozenset _CHARS_KEPT_ESCAPED_IN_USER
cdef frozenset _RESERVED_CHARACTERS
cdef BytesBuilder _uri_buffer


@cython.final
cdef class Uri:
    cdef readonly bytes raw
    cdef readonly bytes scheme
    cdef readonly bint is_sip
    cdef readonly bytes user
    cdef readonly bytes password
    cdef readonly bytes host
    cdef readonly bint host_is_v6
    cdef readonly int port
    cdef readonly bytes params
    cdef readonly bytes headers
    cdef readonly bytes transport
    cdef readonly bytes maddr
    cdef readonly bint lr

    cpdef param(self, bytes name)


@cython.locals(p=Bytes, start=int, end=int, param_end=int, name_end=int, is_name_end=bint)
cpdef bytes find_uri_param(bytes params, bytes lower_name)
@cython.locals(p=Bytes, end=int, at_sign=int, start=int, uri=Uri)
cpdef Uri parse_uri(bytes raw)
@cython.locals(data=Bytes, start=int, end=int, size=int, offset=int, host_end=int)
cpdef bint uri_has_host(bytes value, bytes host) except -1
@cython.locals(at_sign=int, i=int)
cdef int _check_characters(Bytes data, int end) except -2
@cython.locals(i=int)
cdef int _read_userinfo(Uri uri, Bytes data, int start, int at_sign) except -1
@cython.locals(i=int, part_start=int)
cdef int _read_host_and_params(Uri uri, Bytes data, int start, int end) except -1
@cython.locals(i=int)
cdef bytes _lowercase_slice(bytes raw, Bytes data, int start, int end)
@cython.locals(count=int, offset=int, name_end=int, value=int)
cdef int _read_params(Uri uri, Bytes data, int pos, int end) except -1
cdef bytes _reject_conflicting_param_value(bytes earlier_value, bytes value, str name)
cpdef bytes unescape_user(bytes user)
@cython.locals(pieces=list, part=bytes, value=int)
cdef bytes _decode_percent_escapes(bytes text, frozenset keep_escaped)
cpdef bytes canonical_ipv6(bytes host)
cpdef bytes uri_with(Uri uri, bytes user, bytes host, object port)
cdef bytes _canonical_host(Uri uri)
@cython.locals(size=Py_ssize_t, offset=Py_ssize_t)
cdef bint _is_canonical_aor(Uri uri) noexcept
@cython.locals(key=bytes, draft=BytesBuilder)
cpdef bytes aor_key(Uri uri, bytes domain=*)
cdef dict _parse_params_to_dict(bytes text, bytes separator)
@cython.locals(first_params=dict, second_params=dict)
cpdef bint uri_equal(Uri first, Uri second)
