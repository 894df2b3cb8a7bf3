from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.auth.authentication cimport Authentication

cpdef bint needs_authentication(ProxyRequest request) except -1
