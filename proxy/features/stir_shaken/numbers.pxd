cimport cython

from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport HeaderChanges
from proxy.sip.headers cimport parse_name_addr, split_commas
from proxy.sip.uri cimport Uri, parse_uri

cdef int FROM, P_ASSERTED_IDENTITY, TO

@cython.locals(number=str)
cpdef str canonical_number(str text)
@cython.locals(parsed=Uri, user=str)
cpdef str number_in_uri(bytes uri)
@cython.locals(number=str, text=str)
cpdef str destination_in_uri(bytes uri)
cpdef bint is_same_number(str first, str second) except -1
cpdef bint is_emergency_destination(ForwardingState forwarding_state, str destination) except -1
cpdef str number_in_name_addr(bytes value)
@cython.locals(values=list)
cdef list _split_addresses(list lines)
@cython.locals(changes=HeaderChanges, lines=list)
cpdef list asserted_identities(ForwardingState forwarding_state)
cpdef str calling_number(ForwardingState forwarding_state, bint prefers_from)
cpdef str received_calling_number(ForwardingState forwarding_state, bint prefers_from)
@cython.locals(number=str)
cdef str _select_calling_number(list asserted, bytes from_uri, bint prefers_from)
cpdef str called_number(ForwardingState forwarding_state)
@cython.locals(changes=HeaderChanges, value=bytes)
cdef bytes _changed_uri(ForwardingState forwarding_state, int header)
