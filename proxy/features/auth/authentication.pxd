cimport cython
from proxy.core.hooks cimport Feature
from proxy.features.auth.challenge_watch cimport ChallengeWatch
from proxy.core.user cimport User
from proxy.sip.address cimport Address
from proxy.registrar.domains cimport Domains
from proxy.features.auth.result_cache cimport CachedUserQueryResult
from proxy.features.auth.user_queries cimport AliasQuery, SubscriberQuery, AllowedUrisQuery
from proxy.features.auth.subscriber cimport get_ha1, has_ha1, is_suspended
from proxy.features.auth.throttle cimport PasswordThrottle
from proxy.core.request cimport ServerRequest
from proxy.features.auth.user_lookup cimport UserLookup
from proxy.core.privacy cimport claimed_caller_uri, is_anonymous_uri
from proxy.core.context cimport WorkerContext
from proxy.features.auth.nonce cimport DigestNonceIssuer, nonce_serial
from proxy.shm.nonce_table cimport NonceTable
from proxy.sip.credentials cimport Credentials, parse_credentials
from proxy.sip.digest cimport DigestVerifier, build_challenge
from proxy.sip.grammar cimport contains_text
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri, unescape_user, uri_equal

cdef int AUTH_ACCEPTED, AUTH_CHALLENGES, AUTH_NO_HA1_FOR_ALGORITHM, AUTH_USER_MISMATCHES
cdef int AUTH_REPLAYS, AUTH_STALE_NONCES
cdef int AUTH_DIGEST_URI_MISMATCHES
cdef int AUTH_DATABASE_UNAVAILABLE, AUTH_WRONG_CREDENTIALS, LOCK_TIMEOUTS, NONCES_EVICTED
cdef int AUTHORIZATION, PROXY_AUTHORIZATION, NONCE_ACCEPTED, NONCE_ACCEPTED_WITH_EVICTION
cdef int RESULT_FOUND
cdef int MAX_AUTH_HEADERS, USER_AGENT, DIVERSION, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID
cdef tuple HASH_BY_ALGORITHM


@cython.final
cdef class AuthenticationRules:
    cdef readonly tuple algorithms
    cdef readonly bytes realm, default_realm, qop
    cdef readonly frozenset offered_qops
    cdef readonly bint use_domain, calculate_ha1, check_uri, allow_rfc2069


cdef class Authentication(Feature):
    cdef readonly AuthenticationRules rules
    cdef readonly DigestNonceIssuer nonce_issuer
    cdef readonly NonceTable used_nonces
    cdef readonly UserLookup user_lookup
    cdef readonly DigestVerifier digest_verifier
    cdef readonly ChallengeWatch challenge_watch
    cdef readonly tuple offered_algorithms

    cpdef bint serves_realm(self, bytes realm) except -1
    @cython.locals(index=int, credentials=Credentials, issued_ms="long long")
    cpdef bint has_credentials_with_fresh_nonce(
        self, Message request, Address source, long long now_ms) except -1
    @cython.locals(domains=Domains)
    cpdef bytes realm_for_uri(self, ServerRequest request, Uri uri)
    @cython.locals(domains=Domains)
    cpdef bytes subscriber_domain_for_uri(self, ServerRequest request, Uri uri, bytes realm)
    cpdef Credentials find_credentials(
        self, ServerRequest request, int header, bytes realm, Uri uri
    )
    cpdef bytes realm_for_request(self, ServerRequest request)
    @cython.locals(message=Message, best=Credentials, credentials=Credentials, rank=Py_ssize_t,
                   stronger_rank=Py_ssize_t, index=int, count=int, algorithms=tuple)
    cpdef Credentials _credentials_for_realm(self, ServerRequest request, int header, bytes realm)
    @cython.locals(lines=bytes, header_prefix=bytes, nonce=bytes, offered=tuple, algorithm=int)
    cpdef challenge(self, ServerRequest request, bint as_registrar, bytes realm, bint stale,
        int weaker_than_algorithm=*)
    @cython.locals(request_uri=bytes)
    cpdef bint has_acceptable_qop_and_digest_uri(
        self, ServerRequest request, Credentials credentials
    ) except *
    @cython.locals(kind=int, record=bytes, method=bytes, body=bytes, is_correct=bint)
    cpdef bint verify_digest_response(
        self, ServerRequest request, Credentials credentials,
        CachedUserQueryResult subscriber_lookup_result) except *
    @cython.locals(request_hash="unsigned long long", worker=WorkerContext, verdict=int)
    cpdef int record_nonce_use(
        self, ServerRequest request, Credentials credentials, long long issued_ms) except -2
    cpdef long long nonce_issued_ms(self, Credentials credentials, bytes realm,
        bytes source) except? 0
    @cython.locals(rules=AuthenticationRules, calculates_ha1=bint)
    cpdef SubscriberQuery build_subscriber_query(self, bytes username, bytes realm, bytes domain,
                                      bytes username_with_domain=*)
    @cython.locals(message=Message, indexes=list, credentials=Credentials)
    cpdef consume_credentials(self, ServerRequest request, bytes realm)
    cpdef bint _is_in_user_realm(self, ServerRequest request, User user, Uri uri) except *
    cpdef bint is_uri_of_user(self, ServerRequest request, User user, Uri uri) except *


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
cpdef bint is_account_suspended(WorkerContext worker, bytes record, bytes domain) except -1
@cython.locals(request=ServerRequest)
cdef object _admit(DigestAttempt attempt, User user)
@cython.locals(request=ServerRequest)
cdef User _accept(DigestAttempt attempt, User user)
cdef bint _may_be_anonymous(Message message) except -1
@cython.locals(request=ServerRequest, verdict=int)
cdef bint _accept_nonce_use(DigestAttempt attempt) except -1
cdef bint _is_own_or_anonymous(ServerRequest request, Authentication auth, User user, Uri uri) except -1
@cython.locals(message=Message, received=Uri, has_further_identity=bint)
cdef bint _claims_only_own_address(ServerRequest request, Authentication auth, User user, Uri uri) except -1
@cython.locals(user_agent=bytes)
cdef bint _supports_only_md5(Message message) except -1
@cython.locals(uri=Uri, domains=Domains, must_be_local=bint)
cpdef challenge_for_credentials(
    ServerRequest request, Authentication auth, bytes realm, bint as_registrar, bint check_user)
@cython.locals(message=Message)
cpdef Uri _uri_to_check_for_ownership(ServerRequest request)
cpdef _reply_auth_unavailable(ServerRequest request)

cpdef bint _user_part_equals(bytes user, bytes name) except *
