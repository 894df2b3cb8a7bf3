cimport cython
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.forwarding cimport ForwardingState
from proxy.core.user cimport User
from proxy.features.auth.authentication cimport Authentication

cpdef bint needs_authentication(ProxyRequest request) except -1
@cython.locals(forwarding=ForwardingState)
cpdef record_billing_account(ProxyRequest request, User user)
