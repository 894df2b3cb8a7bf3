cimport cython

from proxy.core.branch cimport Branch
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.legs cimport has_gateway_party, is_gateway_party
from proxy.dialog.tracker cimport DialogTracker
from proxy.features.dialog_tracking.failover_hooks cimport FailoverHooks
from proxy.features.dialog_tracking.gateway_legs cimport has_reached_recipient
from proxy.shm.packed cimport get_u32, get_u64

cdef int FLAGS_OFFSET, FLAG_HAS_BRIDGE_STATE, FLAG_GATEWAY_BYE_PENDING, LEG_ANSWERED_MS_OFFSET
cdef unsigned int KEEPALIVE_FLAGS
cdef Py_ssize_t _MAX_PENDING_BYES


cdef class ByeTracker(FailoverHooks):
    cdef public object bridged_calls
    cdef dict _pending_byes
    cdef _remember_pending_bye(self, Dialog dialog)
    @cython.locals(dialog=Dialog, has_gateway=bint, has_arrived=bint)
    cdef _on_forwarded_bye_result(self, ForwardingState bye, int status, Branch branch)
    @cython.locals(record=bytes, leg=Py_ssize_t, is_unconfirmed=bint, needs_own_bye=bint)
    cpdef on_bye_result(
        self, Dialog dialog, unsigned int cseq, int status, bint is_sender_unverified, bint has_arrived
    )
    cdef _apply_bye_status(self, Dialog dialog, unsigned int cseq, int status)
