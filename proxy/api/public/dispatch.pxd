cimport cython
from proxy.api.public.reply cimport wrap_reply
from proxy.api.public.request cimport wrap_request
from proxy.api.request cimport Request as InternalRequest

cdef int ROUTE

@cython.final
cdef class InitialHandler:
    cdef object function
    cdef bint record_route, preloaded_route

@cython.final
cdef class DefaultAction:
    cdef InternalRequest request
    cdef int status
    cdef str reason
    cdef bytes headers

@cython.final
cdef class Dispatcher:
    cdef dict _initial, _in_dialog
    cdef InitialHandler _any_initial
    cdef object _any_in_dialog, _on_reply
    cdef bint _accepts_quality_reports
    cdef bytes _allow
    cpdef object route(self, InternalRequest request)
    @cython.locals(method=str, handler=InitialHandler, has_route=bint, is_ping=bint)
    cdef object _route_initial(self, InternalRequest request)
    cdef object _route_in_dialog(self, InternalRequest request)

@cython.final
cdef class SingleHandler:
    cdef object _function
    cpdef object route(self, InternalRequest request)

cdef object _default_in_dialog(InternalRequest request)
@cython.locals(action=DefaultAction)
cdef DefaultAction _action(InternalRequest request, int status, str reason=*, bytes headers=*)
