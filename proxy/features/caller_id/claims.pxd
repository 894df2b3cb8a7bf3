cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.hooks cimport Feature
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.sip.message cimport Message

cdef unsigned long long _PARTY_HEADER_BITS, _CLAIM_HEADER_BITS
cdef frozenset _OTHER_CLAIM_HEADERS

cpdef bint is_unparsed_claim_header(bytes name) except -1
@cython.locals(message=Message, index=int, header=int, is_claim=bint, name=bytes)
cpdef remove_received_claims(ForwardingState forwarding)

cdef class InDialogScreening(Feature):
    cdef GatewayAndTrustedAddresses _trusted
    @cython.locals(message=Message, index=int)
    cpdef object on_in_dialog_request(self, ForwardingState forwarding_state, object policy)
