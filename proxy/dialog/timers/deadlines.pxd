cimport cython

from proxy.dialog.timers.renewal_time cimport read_renewal_time
from proxy.dialog.view cimport DialogView, Party

cdef int FLAG_CANCEL_CROSSED_2XX, FLAG_END_IF_CANCEL_CROSSES_2XX, FLAG_END_REQUESTED, FLAG_GATEWAY_BYE_PENDING

cpdef reason_to_end_call_now(DialogView record, object now, object intervals)
cpdef bint is_renewal_due(DialogView record, long long now) except -1
cdef list _session_timers(DialogView record)
cdef bint _must_end_after_cancel_2xx_race(DialogView record) except -1
cdef Py_ssize_t _ack_deadline(DialogView record) except -1
cpdef str due_keepalive_method(Party party, object now, object intervals)
@cython.locals(answered_at="long long")
cdef bint _is_round_due(DialogView call, long long now, long long interval_s) except -1
@cython.locals(answered_at="long long", interval="long long")
cpdef next_dialog_timer_deadline(DialogView record, long long now, object timer_settings)
