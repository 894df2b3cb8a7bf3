cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.runner cimport PolicyRunner

@cython.final
cdef class EventSubscriber:
    cdef readonly str name, profile
    cdef readonly object run
    cdef bytes profile_marker
    cdef bint accepts(self, dict data) except -1

@cython.final
cdef class PolicyEventHandlers:
    cdef WorkerContext _worker
    cdef object _pending_on_start_handlers, _handlers_by_event
    @cython.locals(handler=EventSubscriber, task=PolicyRunner)
    cpdef on_event(self, bytes message)
