cimport cython

from proxy.sip.grammar cimport (
    PARAM,
    TOKEN,
    Bytes,
    find_byte,
    same_name,
    scan_number,
    skip_lws,
    span_param,
    word_at,
)
from proxy.sip.scanner cimport value_hash

cdef int _BYTES, _MISSING, _UNREADABLE, _TOO_LARGE
cdef unsigned long long _BRANCH_IS, _CALL_ID_IS, _CONTENT_IS, _LENGTH_IS, _CSEQ_IS, _VIA_IS
cdef unsigned long long _FIVE, _SIX
cdef bytes _NO_BODY


@cython.final
cdef class Head:
    cdef bytes data
    cdef readonly int branch
    cdef readonly int branch_end
    cdef readonly int kind
    cdef readonly unsigned int call
    @cython.locals(p=Bytes, length=int, i=int, at=int, number=int, first=int, value=int,
                   knows_call=bint)
    cdef int read(self, bytes data, int start, int end) except? -1
    @cython.locals(p=Bytes, end=int, i=int)
    cdef pair(self, bytes data, bint with_kind)
    cdef int begin(self, Bytes p, int start, int end) noexcept
    cdef bint tells_kind(self, Bytes p, int i, int end) noexcept
    @cython.locals(at=int, stop=int)
    cdef int find_branch(self, Bytes p, int i, int end) noexcept


cdef Head _head

cpdef int message_size(bytes data, int start, int end) except? -1
cpdef measured(bytes message, int start)
cpdef Head head_of(bytes message)
cpdef Head pair_of(bytes message, bint with_kind)
@cython.locals(p=Bytes, end=int, at=int, i=int, first=int)
cpdef bytes with_length(bytes message)
@cython.locals(p=Bytes)
cpdef bint is_response(bytes data) except *
@cython.locals(at=int)
cdef int _after_name(Bytes p, int i, int end, bytes name) noexcept
cdef int _next_line(Bytes p, int i, int end) noexcept
@cython.locals(at=int, number="long long")
cdef int _number_at(Bytes p, int i, int end) noexcept
@cython.locals(comma=int, start=int)
cdef int _branch_at(Bytes p, int i, int end) noexcept
cdef int _kind(Bytes p, int i, int end) noexcept
