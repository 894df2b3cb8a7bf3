cimport cython
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.auth.known_users cimport get_profile

@cython.locals(account=bytes)
cpdef bytes find_display_name(ProxyRequest request)
