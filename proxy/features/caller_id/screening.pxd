cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport HeaderChanges, validate_header_value
from proxy.core.privacy cimport asks_for_identity_privacy, is_anonymous_uri
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.withheld cimport is_withheld
from proxy.features.caller_id.claims cimport remove_received_claims
from proxy.features.caller_id.display_names cimport find_display_name
from proxy.features.gateways.gateway_sets cimport find_source_gateway
from proxy.sip.headers cimport NameAddr, parse_name_addr, quote_string
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int FROM, P_ASSERTED_IDENTITY, REFERRED_BY
cdef Py_ssize_t _MAX_DISPLAY_NAME_BYTES

@cython.locals(forwarding=ForwardingState, message=Message, is_private=bint, uri=bytes, is_own_name=bint,
               changes=HeaderChanges)
cpdef bint apply_screening(ProxyRequest request, bytes number, tuple allowed, bytes name) except -1
@cython.locals(uri=bytes, message=Message)
cdef bint _is_asserted_already(ProxyRequest request) except -1
@cython.locals(account=bytes, uri=bytes)
cpdef bytes find_verified_uri(ProxyRequest request)
cdef bytes _local_domain(ProxyRequest request)
@cython.locals(changes=HeaderChanges)
cdef _remove_identities(ProxyRequest request)
cdef _screen_referred_by(ProxyRequest request)
cdef _withhold(ForwardingState forwarding, bytes uri)
@cython.locals(changes=HeaderChanges)
cpdef request_identity_privacy(ForwardingState forwarding)
@cython.locals(changes=HeaderChanges, message=Message, sender=NameAddr, display=bytes)
cdef _present(ForwardingState forwarding, bytes uri, bytes name)
@cython.locals(has_digit=bint, byte="unsigned char")
cpdef bint is_acceptable_name(bytes name, bytes uri) except -1
@cython.locals(first=Uri, second=Uri)
cdef bint _names_same_user(ForwardingState forwarding, bytes claimed, bytes verified) except -1
