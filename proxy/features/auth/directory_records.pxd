cimport cython
from proxy.shm.table cimport SharedHashTable

cdef int _MIN_DIGITS_WITHOUT_PLUS, _MAX_EXTENSION_DIGITS

@cython.final
cdef class Profile:
    cdef readonly str number, display_name

@cython.locals(digit_count=Py_ssize_t, character=Py_UCS4)
cpdef bint is_public_number(str name) except -1
cpdef object decode_tenant(str text)
@cython.locals(is_long_extension=bint)
cpdef Profile decode_profile(str text, str name, object tenant)

@cython.final
cdef class DirectoryRecords:
    cdef readonly SharedHashTable table
    cdef readonly bint use_domain
    cdef double _max_age_s, _expires_at
    cdef object _state
    cdef bytes _state_payload
    cpdef bytes build_key(self, bytes kind, str name, str domain)
    cpdef dict read(self, bytes key)
    @cython.locals(payload=bytes)
    cpdef object read_state(self)
    cpdef bint is_complete(self, long long now) except -1
    @cython.locals(values=dict)
    cpdef dict get(self, bytes kind, str name, str domain, long long now)
