cimport cython
from proxy.core.context cimport WorkerContext
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.tracker cimport DialogTracker
from proxy.features.media.receiving_leg cimport CallLegs, produce_sdp
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

@cython.locals(dialog=Dialog)
cpdef bint rewrite_sdp_for_stateless_forwarding(
    WorkerContext worker, Message message, object callback, Address destination=*) except -1
cpdef CallLegs find_call_legs(WorkerContext worker, Dialog dialog)
@cython.locals(tracker=DialogTracker, dialog=Dialog)
cdef Dialog _find_message_dialog(WorkerContext worker, Message message)
