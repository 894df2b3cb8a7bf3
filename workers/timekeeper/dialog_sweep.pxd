cimport cython

from proxy.dialog.billing.call_detail cimport format_cdr
from proxy.dialog.billing.ended_call cimport awaits_media_statistics
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.store cimport DialogStore
from proxy.dialog.timers.removal cimport finalize_ended_dialogs, is_dialog_removable
from proxy.dialog.timers.sweep cimport DialogSweep
from proxy.features.spending.settlement cimport settle_call
from proxy.shm.shards cimport CallIdToWorkerMap
from proxy.sip.scanner cimport hash_call_id

cdef unsigned int _URGENT_FLAGS


cdef class DialogExpirySweep(DialogSweep):
    cdef object _event_history_writer, _process_context, _log, _cdr_file, _timer_messages
    cdef object _routine_messages
    cdef public object spending_table
    cdef list _routine_dialogs
    cdef DialogStore _dialog_store
    cdef tuple _cdr_variables
    cdef long long _cdr_retry_at
    cdef list _ended_dialogs
    cdef Py_ssize_t _queued_ended_dialog_bytes

    cpdef on_ongoing_dialog_timer(self, Dialog dialog)
    @cython.locals(dialogs=list, dialog=Dialog, shards=CallIdToWorkerMap)
    cdef _report_routine_dialogs(self)
    @cython.locals(store=DialogStore, now="long long")
    cpdef clean_up_ended_dialog(self, Dialog dialog)
    @cython.locals(dialog=Dialog, lines=list)
    cdef bint _finalize_dialogs(self, list ended) except -1
    cdef _settle(self, Dialog dialog)
    cdef bytes _format_cdr(self, Dialog dialog)

cdef bint _has_charges(Dialog dialog) except -1
