cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.hooks cimport TopologyFilter
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.features.topology_hiding.outgoing cimport build_hidden_request
from proxy.features.topology_hiding.requests cimport unhide_request
from proxy.features.topology_hiding.responses cimport hide_response, unhide_response
from proxy.features.topology_hiding.via_token cimport ViaToken, read_via_token
from proxy.registrar.lookup cimport Target
from proxy.sip.message cimport Message

cdef class TopologyHiding(TopologyFilter):
    cdef WorkerContext worker
    cdef public bint policy_uses_topology_hiding
    cdef Message _last_restored_response
    cdef ViaToken _last_via_token
    cpdef tuple restore_request(self, Message request)
    @cython.locals(token=ViaToken, restored=Message)
    cpdef Message restore_response(self, Message response)
    cpdef bytes restore_replaces(self, bytes value)
    cpdef object hiding_state_of_invite(self, Message request)
    cpdef bytes build_hidden_branch_request(
        self, ForwardingState forwarding, Target target, bytes branch, int listener, int breadth)
    @cython.locals(token=ViaToken)
    cpdef bytes rewrite_response(self, Message response, bytes datagram, Dialog dialog)
    cpdef bytes rewrite_local_response(self, ForwardingState forwarding, bytes datagram)
    cpdef on_stateless_response(self, Message response)
