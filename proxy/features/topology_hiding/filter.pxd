cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.hooks cimport TopologyHidingHooks
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.features.topology_hiding.outgoing cimport build_request_with_topology_hidden
from proxy.features.topology_hiding.requests cimport restore_topology_in_request
from proxy.features.topology_hiding.responses cimport (
    hide_topology_in_response, restore_topology_in_response,
)
from proxy.features.topology_hiding.via_token cimport ViaToken, read_via_token
from proxy.registrar.lookup cimport Target
from proxy.sip.message cimport Message

cdef class TopologyHiding(TopologyHidingHooks):
    cdef WorkerContext worker
    cdef public bint policy_uses_topology_hiding
    cdef Message _last_restored_response
    cdef ViaToken _last_via_token
    cpdef tuple undo_hiding_in_request(self, Message request)
    @cython.locals(token=ViaToken, restored=Message)
    cpdef Message undo_hiding_in_response(self, Message response)
    cpdef bytes unmask_replaces_header(self, bytes value)
    cpdef object find_hiding_state_of_invite(self, Message request)
    cpdef bytes build_outgoing_request(
        self, ForwardingState forwarding_state, Target target, bytes via_branch, int listener,
        int max_breadth)
    @cython.locals(token=ViaToken)
    cpdef bytes rewrite_response(self, Message response, bytes datagram, Dialog dialog)
    cpdef bytes hide_topology_in_generated_response(
        self, ForwardingState forwarding_state, bytes datagram
    )
    cpdef on_stateless_response(self, Message response)
    cdef bytes _conceal_sender(self, bytes datagram, Message received, Dialog dialog)
