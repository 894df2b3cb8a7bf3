cimport cython
from proxy.constants cimport reason_phrase
from proxy.core.context cimport WorkerContext
from proxy.core.hooks cimport DialogObserver
from proxy.core.privacy cimport claimed_caller_uri, is_anonymous_uri, proxy_authorization_realm
from proxy.core.relay_future cimport RelayFuture
from proxy.core.request cimport ServerRequest
from proxy.core.targets cimport reachable_targets
from proxy.core.user cimport User
from proxy.dialog.dialog cimport Dialog
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport as_bytes, contains_text
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef list RECORDED_MISSING_AWAITS
cdef bytes REJECTED_NO_REGISTERED_PHONE

@cython.final
cdef class ProxyRequest(ServerRequest):
    cpdef list lookup(self, bytes uri=*)
    cdef Uri _parsed_uri(self)
    @cython.locals(text=bytes, has_no_user=bint)
    cdef bint _is_for_us(self) except -1
    cdef bint _is_emergency(self) except -1
    cpdef record_route(self)
    @cython.locals(phrase=bytes)
    cpdef reply(self, int status, object reason=*, object headers=*, object body=*)
    cpdef drop(self)
    cpdef RelayFuture relay(
        self, list targets=*, object timeout=*, object response_timeout=*, bint continue_on_6xx=*
    )
    @cython.locals(observer=DialogObserver)
    cdef Dialog _dialog(self)

@cython.locals(worker=WorkerContext, called_uri=Uri)
cpdef list lookup_contacts(ProxyRequest request, bytes uri, str method)
@cython.locals(target=Target)
cdef _check_targets(WorkerContext worker, list targets)
@cython.locals(proxy_request=ProxyRequest)
cpdef ProxyRequest make_proxy_request(
    WorkerContext worker, Message message, Address source, int listener
)
