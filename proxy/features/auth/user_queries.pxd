cimport cython


cdef class UserQuery:
    cdef readonly bytes kind
    cdef readonly bytes cache_key


@cython.final
cdef class SubscriberQuery(UserQuery):
    cdef readonly bytes username
    cdef readonly bytes realm
    cdef readonly bytes domain
    cdef readonly bytes full_name
    cdef readonly bint use_domain
    cdef readonly bint calculate_ha1


@cython.locals(key=bytes)
cpdef bytes subscriber_cache_key(bytes username, bytes realm, bytes domain, bytes username_with_domain)


@cython.final
cdef class AliasQuery(UserQuery):
    cdef readonly bytes user
    cdef readonly bytes domain


@cython.final
cdef class AllowedUrisQuery(UserQuery):
    cdef readonly bytes username
    cdef readonly bytes domain
