cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport HeaderChanges
from proxy.features.stir_shaken.numbers cimport called_number, calling_number
from proxy.features.stir_shaken.passport cimport PassportEncoder

cdef int DATE, IDENTITY

@cython.final
cdef class AuthenticationService:
    cdef bint _prefers_from
    cdef PassportEncoder _passport_encoder
    cdef bytes _origid_hash_key
    cdef object _max_passport_age_s
    @cython.locals(worker=WorkerContext, changes=HeaderChanges, dates=list)
    cdef _add_passport(self, ForwardingState forwarding_state, str ppt, str caller, str callee, dict claims)
    @cython.locals(text=str)
    cdef str _origid_of(self, ForwardingState forwarding_state)

@cython.locals(changes=HeaderChanges)
cdef list _passports_of(ForwardingState forwarding_state)
