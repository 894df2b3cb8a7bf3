cimport cython
from proxy.core.hooks cimport Feature
from proxy.features.auth.challenge_watch cimport ChallengeWatch
from proxy.core.user cimport User
from proxy.sip.address cimport Address
from proxy.registrar.domains cimport Domains
from proxy.features.auth.result_cache cimport CachedUserQueryResult
from proxy.features.auth.user_queries cimport AliasQuery, SubscriberQuery, AllowedUrisQuery
from proxy.features.auth.subscriber cimport get_ha1, has_ha1, is_suspended
from proxy.core.request cimport ServerRequest
from proxy.features.auth.user_lookup cimport UserLookup
from proxy.core.privacy cimport claimed_caller_uri
from proxy.core.context cimport WorkerContext
from proxy.features.auth.nonce cimport DigestNonceIssuer, nonce_serial
from proxy.shm.nonce_table cimport NonceTable
from proxy.sip.credentials cimport Credentials, parse_credentials
from proxy.sip.digest cimport DigestVerifier, build_challenge
from proxy.sip.grammar cimport contains_text
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri, unescape_user, uri_equal

cdef int AUTH_CHALLENGES, AUTH_NO_HA1_FOR_ALGORITHM, AUTH_DIGEST_URI_MISMATCHES
cdef int AUTH_DATABASE_UNAVAILABLE, LOCK_TIMEOUTS, NONCES_EVICTED
cdef int AUTHORIZATION, NONCE_ACCEPTED, NONCE_ACCEPTED_WITH_EVICTION
cdef int RESULT_FOUND
cdef int MAX_AUTH_HEADERS, USER_AGENT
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


cpdef bint is_account_suspended(WorkerContext worker, bytes record, bytes domain) except -1
@cython.locals(user_agent=bytes)
cdef bint _supports_only_md5(Message message) except -1
@cython.locals(message=Message)
cpdef Uri uri_to_check_for_ownership(ServerRequest request)
cpdef reply_auth_unavailable(ServerRequest request)
cpdef bint _user_part_equals(bytes user, bytes name) except *
