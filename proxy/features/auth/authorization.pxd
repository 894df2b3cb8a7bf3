cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.privacy cimport is_anonymous_uri
from proxy.core.request cimport ServerRequest
from proxy.core.user cimport User
from proxy.features.auth.authentication cimport Authentication, is_account_suspended, uri_to_check_for_ownership
from proxy.features.auth.ownership cimport claims_only_own_address
from proxy.features.auth.result_cache cimport CachedUserQueryResult
from proxy.features.auth.throttle cimport PasswordThrottle
from proxy.features.auth.user_queries cimport SubscriberQuery
from proxy.registrar.domains cimport Domains
from proxy.sip.credentials cimport Credentials
from proxy.sip.grammar cimport contains_text
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int AUTH_ACCEPTED, AUTH_REPLAYS, AUTH_STALE_NONCES, AUTH_WRONG_CREDENTIALS
cdef int AUTHORIZATION, PROXY_AUTHORIZATION, RESULT_FOUND


@cython.final
cdef class DigestAttempt:
    cdef readonly ServerRequest request
    cdef readonly Authentication auth
    cdef readonly bint as_registrar, check_user
    cdef readonly Uri uri
    cdef readonly Credentials credentials
    cdef readonly bytes expected_realm, domain
    cdef readonly long long nonce_issued_ms


@cython.locals(attempt=DigestAttempt, user=User)
cpdef object authorize(
    ServerRequest request, Authentication auth, bytes realm, bint as_registrar, bint check_user, bytes password=*
)
@cython.locals(worker=WorkerContext, header=int, domain=bytes, uri=Uri, expected_realm=bytes, credentials=Credentials,
               issued_ms="long long", attempt=DigestAttempt)
cdef DigestAttempt _read_attempt(
    ServerRequest request, Authentication auth, bytes realm, bint as_registrar, bint check_user
)
@cython.locals(request=ServerRequest, auth=Authentication, credentials=Credentials, throttle=PasswordThrottle,
               query=SubscriberQuery, cached=CachedUserQueryResult)
cdef User _verify_cached_password(DigestAttempt attempt)
@cython.locals(request=ServerRequest)
cdef object _admit(DigestAttempt attempt, User user)
@cython.locals(request=ServerRequest)
cdef User _accept(DigestAttempt attempt, User user)
cdef bint _may_be_anonymous(Message message) except -1
@cython.locals(request=ServerRequest, verdict=int)
cdef bint _accept_nonce_use(DigestAttempt attempt) except -1
@cython.locals(uri=Uri, domains=Domains, must_be_local=bint)
cpdef challenge_for_credentials(
    ServerRequest request, Authentication auth, bytes realm, bint as_registrar, bint check_user)
