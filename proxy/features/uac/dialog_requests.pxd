cimport cython

from proxy.dialog.billing.last_seen cimport decides_billed_time, store_last_seen
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.timers.deadlines cimport (
    due_keepalive_method, is_renewal_due, next_dialog_timer_deadline, reason_to_end_call_now,
)
from proxy.dialog.view cimport DialogView, Party
from proxy.features.uac.byes cimport ByeSender
from proxy.features.uac.dialog_client cimport DialogRequest
from proxy.features.uac.repeated_pings cimport PingRepeater

cdef unsigned int BYE_PENDING_FLAGS, FLAG_END_REQUESTED, FLAG_GATEWAY_BYE_PENDING, FLAG_USES_MEDIA_RELAY
cdef int DIALOG_PINGS, STATUS_NO_SUCH_DIALOG, STATUS_TIMEOUT

@cython.final
cdef class InDialogSender(ByeSender):
    cdef readonly object late_answers, recent_481_responses
    cdef PingRepeater _repeater
    @cython.locals(dialog=Dialog, call=DialogView)
    cpdef send_due_requests_for_dialog(self, bytes dialog_key, bint is_triggered_by_message=*)
    cdef _clean_up_ended_call(self, Dialog dialog)
    @cython.locals(pings=list)
    cdef _send_due_pings(self, Dialog dialog, list allowed=*)
    @cython.locals(callee=Party, party=Party, method=str)
    cpdef bint _allocate_pings(self, Dialog dialog, list allowed, list pings) except -1
    cdef _send_ping(self, Party party, object cseq, object reason)
    @cython.locals(request=DialogRequest)
    cpdef _send_uncounted_ping(self, Party party, object cseq, object reason=*)
    cdef _on_party_status(self, Party party, object reason, object sent_epoch, int status)

@cython.final
cdef class _Ping:
    cdef InDialogSender sender
    cdef Party party
    cdef object reason, sent_epoch, cseq
    cdef long long sent_at_ms
    cdef bint is_overdue
