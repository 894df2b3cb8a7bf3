cimport cython
from proxy.core.hooks cimport Feature
from proxy.registrar.save cimport RegisterResult
from proxy.core.user cimport User
from proxy.features.auth.fast_digest cimport authenticate_fast
from proxy.api.slots cimport known
from proxy.core.context cimport WorkerContext
from proxy.dialog.dialog cimport Dialog
from proxy.core.async_operations cimport AsyncOperation
from proxy.core.privacy cimport is_anonymous_uri
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.auth.address_groups cimport AddressGroups
from proxy.features.auth.authentication cimport Authentication, challenge_for_credentials
from proxy.features.auth.sender cimport needs_authentication, record_billing_account
from proxy.features.caller_id.screening cimport apply_screening
from proxy.features.dialog_tracking.profiles cimport track_call, add_to_profile, remove_from_profile
from proxy.core.relay_future cimport RelayFuture
from proxy.core.request cimport ServerRequest
from proxy.features.dialog_tracking.call_tracker cimport CallTracker
from proxy.features.gateways.gateway_sets cimport find_source_gateway
from proxy.features.policy_tools.ratelimit cimport check_rate_limit
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport as_bytes, ensure_str
from proxy.sip.headers cimport NameAddr
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri, uri_with

cdef list RECORDED_MISSING_AWAITS
cdef bytes REJECTED_BY_RATE_LIMIT, REJECTED_BAD_REQUEST
cdef int AUTHORIZATION, PROXY_AUTHORIZATION
cdef int FROM, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID, TO
cdef int REGISTERS_ACCEPTED, REGISTERS_REJECTED

@cython.final
cdef class Request(ProxyRequest):
    @cython.locals(groups=AddressGroups)
    cpdef object check_source_address(self, object group, object pattern=*)
    cpdef bint create_dialog(self, str flags=*, int timeout=*, object tag=*) except *
    cpdef bint join_profile(self, object name, object value=*, object limit=*) except *
    cpdef bint leave_profile(self, object name, object value=*) except *
    @cython.locals(calls=CallTracker)
    cpdef bint fix_route(self) except *
    cpdef bint screen_caller_id(self, object number=*, object allowed=*, object name=*) except -1
    cpdef int remove_header(self, object name) except -1
    cpdef replace_header(self, object name, object value)
    cpdef change_uri(self, object user=*, object host=*, object port=*)
    cpdef change_from(self, object display=*, object uri=*, object user=*, object host=*)
    cpdef change_to(self, object display=*, object uri=*, object user=*, object host=*)
    @cython.locals(worker=WorkerContext, result=RegisterResult, feature=Feature)
    cpdef save(self)
    @cython.locals(
        worker=WorkerContext, local_address=Address, result=RegisterResult, is_accepted=bint
    )
    cdef RegisterResult _store_bindings(self)
    cpdef _change_name_addr(self, int header, object display, object uri, object user, object host)

@cython.final
cdef class AuthorizeAwaitable:
    cdef Request request
    cdef bytes realm
    cdef object uses_www_authenticate
    cdef bint requires_matching_user

@cython.locals(awaitable=AuthorizeAwaitable)
cdef AuthorizeAwaitable _make_authorize_awaitable(
    Request request, bytes realm, object www, bint check_user
)
@cython.locals(is_register=bint, as_registrar=bint, user=User)
cpdef object try_authenticate_fast(
    Request request, bytes realm, object use_401_challenge, bint check_user
)
cpdef bint has_identity_headers(Message message) except -1
