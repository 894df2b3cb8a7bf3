cimport cython


cdef class UserQuestion:
    cdef readonly bytes kind
    cdef readonly bytes key


@cython.final
cdef class SubscriberQuestion(UserQuestion):
    cdef readonly bytes username
    cdef readonly bytes realm
    cdef readonly bytes domain
    cdef readonly bytes full_name
    cdef readonly bint use_domain
    cdef readonly bint calculate_ha1


@cython.final
cdef class AliasQuestion(UserQuestion):
    cdef readonly bytes user
    cdef readonly bytes domain


@cython.final
cdef class UrisQuestion(UserQuestion):
    cdef readonly bytes username
    cdef readonly bytes domain
