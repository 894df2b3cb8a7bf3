cimport cython

from proxy.features.stir_shaken.passport cimport Passport

@cython.final
cdef class PassportChain:
    cdef readonly Passport original
    cdef readonly list diversions, destinations, targets
    cdef readonly tuple passports
    cdef readonly bint is_linked
    @cython.locals(passport=Passport)
    cpdef bint is_fresh(self, str target, object now, object fresh_seconds) except -1
