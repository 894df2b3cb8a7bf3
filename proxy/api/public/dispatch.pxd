cimport cython
from proxy.api.public.reply cimport to_public_reply
from proxy.api.public.request cimport to_public_request
from proxy.core.proxy_request cimport ProxyRequest

cdef int ROUTE

@cython.final
cdef class InitialRequestHandler:
    cdef object function
    cdef bint adds_record_route, allows_preloaded_route

@cython.final
cdef class UnhandledRequestAction:
    cdef ProxyRequest request
    cdef int status
    cdef str reason
    cdef bytes headers

@cython.final
cdef class HandlerDispatcher:
    cdef dict _initial_request_handlers, _in_dialog_handlers
    cdef InitialRequestHandler _fallback_initial_handler
    cdef object _fallback_in_dialog_handler, _reply_handler
    cdef bint _accepts_quality_reports
    cdef bytes _allow_header
    cpdef object route(self, ProxyRequest request)
    @cython.locals(method=str, handler=InitialRequestHandler, has_route=bint, is_ping=bint)
    cdef object _route_initial(self, ProxyRequest request)
    cdef object _route_in_dialog(self, ProxyRequest request)

@cython.final
cdef class CatchAllRequestDispatcher:
    cdef object _handler
    cpdef object route(self, ProxyRequest request)

cdef object _default_in_dialog_action(ProxyRequest request)
@cython.locals(action=UnhandledRequestAction)
cdef UnhandledRequestAction _make_default_action(
    ProxyRequest request, int status, str reason=*, bytes headers=*
)
