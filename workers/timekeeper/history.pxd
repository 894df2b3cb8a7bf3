from proxy.dialog.ended_call cimport encode_call_event
from proxy.shm.history_codec cimport add_answered_call_to_history, is_answered_call
from proxy.shm.packed cimport get_u16, get_u32, get_u64

cdef int CREATED_MS_OFFSET, FLAGS_OFFSET, NODE_ID_OFFSET
cdef unsigned int BYE_PENDING_FLAGS, FLAG_CDR_WRITE_STARTED
