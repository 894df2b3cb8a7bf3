cimport cython
from proxy.api.public.accounts cimport get_with_settings
from proxy.api.known cimport known
from proxy.core.async_operations cimport AsyncOperation
from proxy.core.context cimport WorkerContext
from proxy.core.hooks cimport Feature
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.user cimport User
from proxy.features.auth.sender cimport start_authentication
from proxy.features.home_nodes.forwarding cimport filter_reachable_bindings
from proxy.registrar.save cimport RegisterResult
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport as_bytes, ensure_str

cdef list RECORDED_MISSING_AWAITS
cdef bytes REJECTED_BAD_REQUEST
cdef int REGISTERS_ACCEPTED, REGISTERS_REJECTED

@cython.final
cdef class DigestAuthAwaitable:
    cdef ProxyRequest _request
    cdef bytes _realm
    cdef object _uses_www_authenticate
    cdef bint _requires_matching_user

@cython.locals(awaitable=DigestAuthAwaitable)
cpdef DigestAuthAwaitable make_authorization(
    ProxyRequest request, bytes realm, object www, bint check_user
)
@cython.locals(worker=WorkerContext, result=RegisterResult, feature=Feature)
cpdef save_and_respond(ProxyRequest request)
cpdef bint save_without_response(ProxyRequest request) except -1
@cython.locals(worker=WorkerContext, local_address=Address, result=RegisterResult, is_accepted=bint)
cdef RegisterResult _store_bindings(ProxyRequest request)
cpdef object follow_if_redirected(ProxyRequest request, object outcome, object max_redirects)
cpdef object anchor_unless_redirected(
    ProxyRequest request, object caller, object callee, object networks, object record, object relay_set, object codecs
)
