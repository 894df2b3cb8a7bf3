cimport cython

from proxy.api.public.request_lookup cimport RequestLookup
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.dialog_tracking.call_tracker cimport CallTracker
from proxy.features.dialog_tracking.profiles cimport add_to_profile, remove_from_profile, track_call

cdef class RequestDialog(RequestLookup):
    pass

cpdef bint recipient_supports(ProxyRequest request, str method) except -1
@cython.locals(calls=CallTracker)
cdef bint _restore_route(ProxyRequest request) except -1
