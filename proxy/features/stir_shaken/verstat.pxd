cimport cython

from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.privacy cimport asks_for_identity_privacy, is_anonymous_uri
from proxy.features.stir_shaken.numbers cimport asserted_identities, is_same_number, number_in_name_addr
from proxy.sip.headers cimport NameAddr, parse_name_addr, rewrite_name_addr
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int FROM

@cython.locals(changes=HeaderChanges, message=Message, current=bytes, sender=bytes, identities=list, marked=list)
cpdef set_verstat(ForwardingState forwarding_state, str number, str verstat, bint prefers_from)
cdef bint _names_another_caller(bytes sender, str number) except -1
@cython.locals(address=NameAddr, uri=Uri, parameter=bytes, position=Py_ssize_t)
cdef bytes _with_verstat(bytes value, str verstat)
cdef _replace_header(HeaderChanges changes, bytes name, list values)
cpdef bint may_contain_verstat(bytes text) except -1
