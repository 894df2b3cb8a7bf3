cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.withheld cimport is_withheld, is_withheld_address
from proxy.features.access.sender_check cimport are_phones, is_trusted_sender
from proxy.features.auth.known_users cimport get_profile
from proxy.features.caller_id.claims cimport remove_unverified_claims
from proxy.features.caller_id.display_names cimport find_display_name
from proxy.features.caller_id.screening cimport find_verified_uri, is_acceptable_name
from proxy.registrar.lookup cimport Target
from proxy.sip.headers cimport NameAddr

cdef int FROM, P_ASSERTED_IDENTITY

@cython.locals(forwarding=ForwardingState, is_user=bint, is_asserted=bint, has_auth=bint, has_claimed=bint)
cpdef protect_caller_id(ProxyRequest request, list targets, object gateways)
@cython.locals(forwarding=ForwardingState, is_unverified=bint, may_show_extension=bint)
cdef _adapt_to_recipients(ProxyRequest request, object destination, bint is_verified)
@cython.locals(account=bytes, alias=bytes, domain=bytes, target=Target)
cdef bint _may_show_extension(ProxyRequest request, object destination) except -1
cdef bint _may_be_voicemail(ForwardingState forwarding, object destination) except -1
@cython.locals(changes=HeaderChanges, is_received=bint)
cdef bint _has_asserted_identity(ForwardingState forwarding) except -1
@cython.locals(forwarding=ForwardingState, received=NameAddr, sender=NameAddr, name=bytes)
cdef _remove_other_number_from_name(ProxyRequest request)
