"""Cython declarations for the header value parsers."""

cimport cython

from proxy.sip.grammar cimport (
    slice_bytes,
    LWS_CHARS,
    Bytes,
    find_byte,
    equals_ignore_case,
    scan_number,
    scan_param,
    skip_lws,
    skip_quoted,
)
from proxy.sip.values cimport scan_name_addr, scan_single_address, scan_via

cdef long long _MAX_EXPIRES
cdef int _MAX_CONTACTS
cdef int _MAX_ROUTES


@cython.final
cdef class Via:
    cdef readonly bytes raw
    cdef readonly bytes protocol
    cdef readonly bytes transport
    cdef readonly bytes host
    cdef readonly bint host_is_v6
    cdef readonly int port
    cdef readonly bytes branch
    cdef readonly bytes received
    cdef readonly int rport
    cdef readonly bytes maddr
    cdef readonly int ttl
    cdef readonly bytes params

    cpdef param(self, bytes name)


cdef class NameAddr:
    cdef readonly bytes uri
    cdef readonly bint bracketed
    cdef bytes _text
    cdef int _start, _end, _display_start, _display_end, _params_start, _tag_start, _tag_end

    cpdef param(self, bytes name)


@cython.final
cdef class ContactValue(NameAddr):
    cdef readonly bint is_wildcard
    cdef readonly int q
    cdef readonly long long expires
    cdef readonly bytes instance
    cdef readonly int reg_id


@cython.locals(p=Bytes, offsets="int[24]", end=int, lower_name=bytes, i=int)
cpdef find_param(bytes params, bytes name)
cpdef bytes unquote(bytes text)
cpdef bytes quote_string(bytes text)
cpdef bytes rewrite_name_addr(NameAddr addr, bytes display, bytes uri)
@cython.locals(p=Bytes, offsets="int[24]")
cpdef Via parse_via(bytes value)
@cython.locals(via=Via, transport=bytes, host=bytes)
cdef Via _via_from_offsets(bytes data, int *offsets)
@cython.locals(p=Bytes, number="long long")
cdef int _parse_number_param(bytes data, int start, int end, int limit, str error_text) except -2
cdef bytes _normalize_address(bytes text)
cdef int _fill_name_addr(NameAddr name_addr, bytes data, int *offsets) except -1
@cython.locals(p=Bytes, offsets="int[24]", name_addr=NameAddr)
cpdef NameAddr parse_name_addr(bytes value)
@cython.locals(
    p=Bytes, offsets="int[24]", name_addr=NameAddr, value=bytes, name_addrs=list, i=int, end=int
)
cpdef list parse_routes(list values)
@cython.locals(
    p=Bytes, offsets="int[24]", value=bytes, contact_values=list, has_wildcard=bint, i=int, end=int
)
cpdef list parse_contacts(list values)
@cython.locals(p=Bytes, offsets="int[24]")
cpdef bytes contact_uri(bytes value)
@cython.locals(contact_value=ContactValue)
cdef ContactValue _wildcard_contact()
@cython.locals(contact_value=ContactValue)
cdef ContactValue _contact_from_offsets(bytes data, Bytes buffer, int *offsets)
cdef long long _parse_quoted_number(Bytes data, int start, int end, long long limit) noexcept
@cython.locals(integer=bytes, fraction=bytes, q=int)
cdef int _parse_q_value(bytes text) except -2
@cython.locals(p=Bytes, number="long long")
cpdef long long parse_expires(bytes value) except -1
@cython.locals(p=Bytes, end=int, start=int, i=int, in_brackets=bint, values=list)
cpdef list split_commas(bytes value)
