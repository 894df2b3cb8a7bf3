cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.legs.cseq_shift cimport cseq_before_forwarding, translate_cseq_for_forwarding
from proxy.dialog.tracker cimport DialogTracker
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.cseq cimport copy_response_with_cseq
from proxy.core.forwarding cimport ForwardingState
from proxy.sip.message cimport Message

cdef int CSEQ

@cython.locals(message=Message, cseq="unsigned int", changes=HeaderChanges)
cpdef translate_in_dialog_request_cseq(ForwardingState forwarding_state, Dialog dialog)
cpdef restore_refer_event_id(ForwardingState forwarding_state, Dialog dialog)
@cython.locals(dialog=Dialog, cseq="unsigned int")
cpdef Message restore_response_cseq(DialogTracker tracker, Message response)
cdef _store_cseq_offset_from_route(ForwardingState forwarding_state, Dialog dialog)
