cimport cython

from proxy.core.branch cimport Branch
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.view cimport Party
from proxy.features.dialog_tracking.in_dialog.gateway_legs cimport has_reached_recipient

cdef int FLAG_GATEWAY_BYE_PENDING
cdef unsigned int KEEPALIVE_FLAGS
cdef Py_ssize_t _MAX_PENDING_BYES


@cython.final
cdef class ByeTracker:
    cdef WorkerContext worker
    cdef public object sender, on_bridged_call_ended
    cdef dict _pending_byes, _gateway_bye_times
    cdef date_bye(self, Dialog dialog, bint is_sender_verified)
    cdef remember_pending_bye(self, Dialog dialog)
    cdef replicate_pending_bye(self, Dialog dialog, unsigned int cseq)
    @cython.locals(dialog=Dialog, has_gateway=bint, has_arrived=bint)
    cdef on_forwarded_bye_result(self, ForwardingState bye, int status, Branch branch)
    @cython.locals(recipient=Party, is_unconfirmed=bint, needs_own_bye=bint)
    cpdef on_bye_result(
        self, Dialog dialog, unsigned int cseq, int status, bint is_sender_unverified, bint has_arrived
    )
    cdef _apply_bye_status(self, Dialog dialog, unsigned int cseq, int status)
