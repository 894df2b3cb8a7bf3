cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.rules cimport parse_dialog_flag_letters
from proxy.features.dialog_tracking.call_tracker cimport CallTracker
from proxy.sip.grammar cimport as_bytes

cdef bytes REJECTED_BY_CALL_LIMIT, REJECTED_BY_OVERLOAD_CONTROL

cpdef CallTracker require_call_tracker(WorkerContext worker)
@cython.locals(calls=CallTracker, forwarding=ForwardingState)
cpdef bint track_call(
    ProxyRequest request, str flags=*, int timeout=*, object sharing_tag=*
) except *
@cython.locals(dialog=Dialog)
cpdef bint add_to_profile(ProxyRequest request, object name, object value, object limit) except *
@cython.locals(dialog=Dialog)
cpdef bint remove_from_profile(ProxyRequest request, object name, object value) except *
