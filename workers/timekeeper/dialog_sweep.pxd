cimport cython

from proxy.dialog.call_detail cimport format_cdr
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.ended_call cimport awaits_media_statistics
from proxy.dialog.removal cimport finalize_ended_dialogs, is_dialog_removable
from proxy.dialog.store cimport DialogStore
from proxy.dialog.sweep cimport DialogSweep


cdef class DialogExpirySweep(DialogSweep):
    cdef object _event_history_writer, _process_context, _log, _cdr_file, _timer_messages
    cdef DialogStore _dialog_store
    cdef tuple _cdr_variables
    cdef long long _cdr_retry_at
    cdef list _ended_dialogs
    cdef Py_ssize_t _queued_ended_dialog_bytes

    @cython.locals(store=DialogStore)
    cpdef clean_up_ended_dialog(self, Dialog dialog)
    @cython.locals(dialog=Dialog, lines=list)
    cdef bint _finalize_dialogs(self, list ended) except -1
    cdef bytes _format_cdr(self, Dialog dialog)
