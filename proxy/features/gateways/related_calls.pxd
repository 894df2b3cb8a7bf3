cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.core.signing.signer cimport format_fixed_width_hex
from proxy.dialog.call_index cimport find_labelled_call
from proxy.features.topology_hiding.dialog_references cimport may_reference_dialog
from proxy.gateways.gateway cimport Gateway, GatewaySet
from proxy.gateways.sources cimport GatewaysBySourceAddress
from proxy.shm.hash_functions cimport fnv1a, fnv1a_slice
from proxy.sip.grammar cimport find_byte
from proxy.sip.message cimport Message

cdef int CONTACT

@cython.locals(worker=WorkerContext, message=Message)
cpdef Gateway find_gateway_of_related_call(
    ForwardingState forwarding, GatewaySet members, GatewaysBySourceAddress sources, bint follows_held_call)
@cython.locals(contact=bytes, start=Py_ssize_t, end=Py_ssize_t, phone="unsigned long long")
cdef bytes _hold_label(ForwardingState forwarding)
