cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.privacy cimport claimed_caller_uri
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.access.tenants cimport are_in_same_tenant
from proxy.registrar.domains cimport Domains
from proxy.sip.uri cimport Uri, parse_uri

cpdef bytes find_tenant(ProxyRequest request)
@cython.locals(forwarding=ForwardingState, domains=Domains, called_domain=bytes, user=bytes, claimed_domain=bytes)
cpdef bint is_in_called_tenant(ProxyRequest request) except -1
@cython.locals(uri=Uri)
cdef bytes _find_claimed_domain(ForwardingState forwarding)
