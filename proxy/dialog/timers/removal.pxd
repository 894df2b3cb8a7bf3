cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.header cimport add_flags, read_ended_ms, read_flags, read_state, read_version
from proxy.dialog.view cimport DialogView
from proxy.shm.packed cimport mutable_copy

cdef int STATE_DELETED
cdef unsigned int BYE_PENDING_FLAGS, FLAG_CDR_WRITE_STARTED, FLAG_HAS_BRIDGE_STATE
cdef unsigned int FLAG_RECORDER_LEG, FLAG_USES_MEDIA_RELAY, GATEWAY_BYE_PENDING_FLAGS
cdef long long BRIDGED_CALL_HANGUP_WAIT_S, BYE_RESPONSE_TIMEOUT_S, MEDIA_RELEASE_TIMEOUT_S
cdef unsigned long long WRITE_FAILED_SENTINEL

@cython.locals(p="const unsigned char *", ended_at="long long", flags="unsigned int")
cpdef bint is_dialog_removable(
    DialogView call, long long now, long long delete_delay_s
) except -1
@cython.locals(finalized=list, dialog=Dialog)
cpdef list finalize_ended_dialogs(list dialogs)
@cython.locals(
    flags="unsigned int", draft=bytearray, payload=bytes, cas_token="unsigned long long"
)
cdef bint _finalize_dialog(Dialog dialog) except -1
