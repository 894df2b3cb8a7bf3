cimport cython
from proxy.core.context cimport WorkerContext
from proxy.dialog.dialog cimport Dialog
from proxy.features.media.anchoring cimport MediaAnchor
from proxy.features.media.commands cimport RelayLeg
from proxy.features.media.sdp_rewrite cimport rewrite_sdp
from proxy.features.media.session cimport sender_receiver_tags
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message
from proxy.sip.sdp cimport copy_message_with_sdp

@cython.final
cdef class RelayHop:
    cdef readonly Dialog dialog
    cdef readonly object link, with_own_tags

@cython.final
cdef class ReceivingLeg:
    cdef list relay_hops
    cdef Address address
    cdef public object continue_session
    cdef bytes via_branch
    cdef int rejected_offer_count
    cdef public bint requires_relays

cpdef produce_sdp(WorkerContext worker, ReceivingLeg receiver, Message message, object callback)
@cython.locals(media=MediaAnchor, hop=RelayHop, in_call=Message, leg=RelayLeg)
cdef _pass_relay(WorkerContext worker, ReceivingLeg receiver, Message message, object callback, int hop_index)
cpdef _on_relay_passed(
    WorkerContext worker, ReceivingLeg receiver, Message message, object callback, int hop_index, bytes sdp)

cdef class CallLegs:
    cdef readonly WorkerContext worker
    cdef readonly Dialog dialog
    cpdef ReceivingLeg route_message(self, Message message, Address address)
    cpdef list list_relay_hops(self, Message message)
