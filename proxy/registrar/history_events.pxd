from proxy.registrar.registration cimport ParsedRegister
from proxy.shm.history_codec cimport encode_event

cdef tuple _EVENT_KIND_BY_BINDING_CHANGE


cdef class RegistrationEventLogger:
    cdef object history_writer

    cpdef log_change(self, int kind, ParsedRegister registration)
