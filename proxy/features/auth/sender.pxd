cimport cython
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.forwarding cimport ForwardingState
from proxy.core.user cimport User
from proxy.features.auth.authentication cimport Authentication
from proxy.features.auth.authorization cimport authorize

cdef int PROXY_AUTHORIZATION

cpdef bint needs_authentication(ProxyRequest request) except -1
@cython.locals(auth=Authentication, as_registrar=bint)
cpdef object start_authentication(
    ProxyRequest request, bytes realm, object use_www_authenticate, bint must_own_uri, bytes password, object algorithms
)
@cython.locals(may_be_trunk=bint, has_trunks=bint)
cdef object _identify_sender(
    ProxyRequest request, Authentication auth, bytes realm, bint as_registrar, bint must_own_uri, bytes password
)
cdef User _record_sender(ProxyRequest request, Authentication auth, User user)
@cython.locals(dialled=bytes)
cdef _on_new_call(ProxyRequest request, Authentication auth, User user)
@cython.locals(forwarding=ForwardingState)
cpdef record_billing_account(ProxyRequest request, User user)
