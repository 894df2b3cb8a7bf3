from proxy.dialog.billing.ended_call cimport encode_call_event
from proxy.shm.history_codec cimport add_answered_call_to_history, is_answered_call
from proxy.shm.packed cimport get_u16

cdef int NODE_ID_OFFSET
cdef unsigned int BYE_PENDING_FLAGS, FLAG_CDR_WRITE_STARTED, FLAG_RECORDER_LEG
