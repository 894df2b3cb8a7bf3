from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.header cimport read_steady_answer_ms
from proxy.dialog.view cimport DialogView, Party

cpdef bint decides_billed_time(Party party) except -1
cpdef store_last_seen(Dialog dialog)
