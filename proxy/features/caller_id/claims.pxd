cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.hooks cimport Feature
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.sip.message cimport Message

cdef unsigned long long _PARTY_HEADER_BITS, _CLAIM_HEADER_BITS
cdef unsigned long long _IDENTITY_HEADER_BITS, _UNVERIFIED_HEADER_BITS, _ASSERTION_HEADER_BITS
cdef frozenset _OTHER_CLAIM_HEADERS

cpdef bint is_unparsed_claim_header(bytes name) except -1
@cython.locals(message=Message, index=int)
cpdef remove_received_claims(ForwardingState forwarding)
@cython.locals(message=Message, index=int, has_named_caller=bint, header_bits="unsigned long long")
cpdef bint remove_unverified_claims(ForwardingState forwarding, bint has_auth) except -1
@cython.locals(header=int, name=bytes)
cdef bint _is_claim(Message message, int index, unsigned long long header_bits) except -1
cdef bint _remove_unless_set_by_policy(ForwardingState forwarding, int index) except -1

cdef class InDialogScreening(Feature):
    cdef GatewayAndTrustedAddresses _trusted
    @cython.locals(message=Message, index=int)
    cpdef object on_in_dialog_request(self, ForwardingState forwarding_state, object policy)
