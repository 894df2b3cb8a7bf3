"""Cython declarations for the pre-parse datagram scanner."""

cimport cython

from proxy.sip.grammar cimport (
    CALL_ID_CHARS,
    LWS_CHARS,
    Bytes,
    find_byte,
    equals_ignore_case,
    span_call_id,
    word_at,
)

cdef unsigned int _FNV_OFFSET
cdef unsigned int _FNV_PRIME
cdef unsigned int _U32_MASK
cdef unsigned long long _MASK_TO_LOWERCASE_CALL_ID_NAME, _CALL_ID_HEADER_PREFIX

@cython.locals(p=Bytes, end=int, i=int)
cpdef int classify_datagram(bytes data) except -1
@cython.locals(p=Bytes, end=int, i=int)
cpdef bint can_any_worker_handle_request(bytes data) except -1
@cython.locals(p=Bytes, end=int, i=int, offset=int)
cpdef long long find_call_id_offsets(bytes data) except -2
@cython.locals(offset=int)
cdef long long _call_id_value_span(Bytes data, long long start, int end) noexcept
@cython.locals(span="long long")
cpdef unsigned int datagram_call_id_hash(bytes data) except? 0
@cython.locals(span="long long")
cdef unsigned int hash_call_id_in_header(Bytes data, int start, int end) noexcept
cpdef unsigned int hash_call_id(bytes call_id) except? 0
@cython.locals(i=int, value="unsigned int")
cdef unsigned int fnv1a(Bytes data, int start, int end) noexcept
