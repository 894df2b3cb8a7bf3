"""Cython declarations for the Via and name-addr scanners."""

cimport cython

from proxy.sip.grammar cimport (
    DISPLAY,
    HOST,
    LWS,
    PARAM,
    TOKEN,
    URI,
    Bytes,
    check_scheme,
    name_at,
    same_name,
    scan_host,
    scan_param,
    skip_lws,
    skip_quoted,
    span_host,
    span_param,
    span_uri,
    word_at,
)

cdef long long _CSEQ
cdef int _TAG_BYTES
cdef unsigned long long _PROTOCOL
cdef unsigned long long _BRANCH, _RPORT, _RECEIVED, _MADDR, _TTL, _TAG, _Q, _EXPIRES, _REG_ID
cdef unsigned long long _BRANCH_IS, _RPORT_THERE, _RECEIVED_THERE, _TAG_IS, _SIP_URI, _FIVE

cdef int _scan_protocol(Bytes p, int i, int end) except -1
@cython.locals(at=int, port=int)
cdef int _scan_usual_via(Bytes p, int i, int end, int *out) noexcept
@cython.locals(slot=int, at=int, after=int)
cdef int _scan_usual_via_param(Bytes p, int i, int end, int *out) noexcept
@cython.locals(i=int, at=int, last=int, port="long long", after=int)
cdef int scan_via(Bytes p, int start, int end, int *out) except -1
@cython.locals(name="unsigned long long", slot=int)
cdef int _scan_via_params(Bytes p, int i, int end, int *out) except -1
@cython.locals(at=int)
cdef int _scan_display(Bytes p, int i, int end, int *out) except -1
@cython.locals(at=int)
cdef bint _scan_usual_addr(Bytes p, int i, int end, int *out) noexcept
@cython.locals(i=int)
cdef int scan_name_addr(Bytes p, int start, int end, int *out) except -1
@cython.locals(at=int, name="unsigned long long", slot=int)
cdef int _scan_address_params(Bytes p, int i, int end, int *out) except -1
@cython.locals(i=int, length=int)
cdef bint _is_that_tag(Bytes p, int *out) noexcept
@cython.locals(i=int, after=int, method=int, number="long long")
cdef int scan_cseq(Bytes p, int start, int end, int *out) except -1
cdef int scan_single(Bytes p, int start, int end, int *out) except -1
@cython.locals(i=int)
cdef bint _scan_named(Bytes p, int start, int end, int *out) except *
cdef int _scan_party(Bytes p, int start, int end, int *out) except -1
cdef int _check_tag(int *out) except -1
cdef int _scan_odd_party(Bytes p, int start, int end, int *out, str name) except -1
cdef int scan_parties(
    Bytes p, int from_start, int from_end, int *from_at, int to_start, int to_end, int *to_at
) except -1
