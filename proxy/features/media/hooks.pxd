cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.hooks cimport Feature
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.features.media.anchored_fork cimport create_sdp_rewriting_fork
from proxy.features.media.stateless_sdp cimport rewrite_sdp_for_stateless_forwarding
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

cdef int FLAG_USES_MEDIA_RELAY

cdef class MediaHooks(Feature):
    cdef WorkerContext worker
    @cython.locals(dialog=Dialog, message=Message)
    cpdef object create_fork(self, ForwardingState forwarding_state)
    cpdef bint delay_stateless_forwarding(
        self, Message message, object resume_callback, Address destination
    ) except -1


cdef bint _may_offer(Message request) except -1
