"""Digest authentication for the routing policy (RFC 3261 §22, RFC 7616, RFC 8760).

`authorize` runs all steps: parse the credentials, validate the nonce statelessly, look up the user,
verify the response, record the nonce use, and check that the user owns the address. Neither the
response nor its timing reveals whether a user exists: an unknown user gets dummy HA1 values, and
the same hashes are computed.

It is no coroutine, because nearly all users are cached, and coroutines would cost as much as the steps themselves.
"""

from __future__ import annotations

import re
from collections.abc import Coroutine, Iterable
from functools import partial
from typing import Any

import cython

from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature
from proxy.core.privacy import claimed_caller_uri, describe_offender, is_anonymous_uri
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.dialog.billing.rejection_sources import (
    REJECTED_AS_WRONG_USER,
    REJECTED_BY_AUTHENTICATION,
    REJECTED_DATABASE_FAILURE,
)
from proxy.errors import BadMessage, LockTimeout
from proxy.features.auth.anonymous import anonymous_caller_uri, is_domain_guessed, remove_number_from_anonymous_from
from proxy.features.auth.caller_numbers import CallerNumbers, claims_further_number, move_to_dialled_domain
from proxy.features.auth.challenge_watch import ChallengeWatch, RejectionAnnouncer
from proxy.features.auth.directory import UserDirectory
from proxy.features.auth.nonce import DigestNonceIssuer, nonce_serial
from proxy.features.auth.policy_password import build_subscriber_from_password
from proxy.features.auth.result_cache import RESULT_FOUND, CachedUserQueryResult
from proxy.features.auth.subscriber import get_ha1, has_ha1, is_pbx, is_suspended
from proxy.features.auth.suspension import admit_suspended_user
from proxy.features.auth.throttle import PasswordThrottle
from proxy.features.auth.trunk_accounts import TrunkAccounts
from proxy.features.auth.user_lookup import UserLookup, find_block_owner
from proxy.features.auth.user_queries import AliasQuery, AllowedUrisQuery, SubscriberQuery
from proxy.features.policy_tools.services import PolicyServices
from proxy.limits import bounds, causes
from proxy.limits.counters import (
    AUTH_ACCEPTED,
    AUTH_CHALLENGES,
    AUTH_DATABASE_UNAVAILABLE,
    AUTH_DIGEST_URI_MISMATCHES,
    AUTH_NO_HA1_FOR_ALGORITHM,
    AUTH_REPLAYS,
    AUTH_STALE_NONCES,
    AUTH_USER_MISMATCHES,
    AUTH_WRONG_CREDENTIALS,
    LOCK_TIMEOUTS,
    NONCES_EVICTED,
)
from proxy.registrar.domains import is_ip_address
from proxy.shm.nonce_table import NONCE_ACCEPTED, NONCE_ACCEPTED_WITH_EVICTION, NonceTable
from proxy.sip.address import Address
from proxy.sip.credentials import Credentials, parse_credentials
from proxy.sip.digest import DigestVerifier, build_challenge
from proxy.sip.digest_algorithms import ALGORITHM_NAME_BY_ID, ALGORITHMS_STRONGEST_FIRST, HASH_BY_ALGORITHM, MD5
from proxy.sip.header_ids import (
    AUTHORIZATION,
    DIVERSION,
    P_ASSERTED_IDENTITY,
    P_PREFERRED_IDENTITY,
    PROXY_AUTHORIZATION,
    REMOTE_PARTY_ID,
    USER_AGENT,
)
from proxy.sip.message import Message
from proxy.sip.uri import Uri, escape_user, parse_uri, unescape_user, uri_equal, uri_with

if not cython.compiled:
    from proxy.sip.grammar import contains_text

RETRY_AFTER_HEADER = b"Retry-After: 5\r\n"
MAX_AUTH_HEADERS = bounds.MAX_AUTH_HEADERS
# baresip before 3.12 (Debian 12 has 1.0), PJSIP before 2.11, Janus, Twinkle and agent-transport, by their User-Agent.
_MD5_ONLY_USER_AGENTS = re.compile(
    rb"baresip v([0-2]|3\.(\d|1[01]))\.|PJSUA v([01]\.|2\.(\d|10)(\D|$))|Janus WebRTC |Twinkle/|agent-transport/"
)
_MD5_ONLY_PREFIXES = (b"baresip", b"PJSUA", b"Janus", b"Twinkle", b"agent-")  # faster to test

# A user; None if the request was challenged or rejected; or a coroutine that waits for the database and returns either.
AuthOutcome = User | None | Coroutine[Any, Any, User | None]


class AuthenticationRules:
    """The configuration of digest authentication."""

    def __init__(
        self,
        *,
        algorithms: tuple[int, ...],
        realm: bytes = b"",
        default_realm: bytes = b"",
        qop: bytes = b"auth",
        use_domain: bool = True,
        calculate_ha1: bool = False,
        check_uri: bool = True,
        allow_rfc2069: bool = False,
        keeps_order: bool = False,
    ) -> None:
        order = dict.fromkeys(algorithms) if keeps_order else ALGORITHMS_STRONGEST_FIRST
        self.algorithms = tuple(item for item in order if item in algorithms)
        self.realm = realm
        self.default_realm = default_realm
        self.qop = qop
        self.offered_qops = frozenset(qop.split(b","))
        self.use_domain = use_domain
        self.calculate_ha1 = calculate_ha1
        self.check_uri = check_uri
        self.allow_rfc2069 = allow_rfc2069


class Authentication(Feature):
    """One worker's digest authentication state: settings, nonces and user lookup."""

    def __init__(
        self,
        rules: AuthenticationRules,
        nonce_issuer: DigestNonceIssuer,
        used_nonces: NonceTable,
        user_lookup: UserLookup,
        challenge_watch: ChallengeWatch | None = None,
    ) -> None:
        self.challenge_watch = challenge_watch
        self.rules = rules
        self.nonce_issuer = nonce_issuer
        self.used_nonces = used_nonces
        self.user_lookup = user_lookup
        self.digest_verifier = DigestVerifier()
        # the algorithms for which at least one user has an HA1
        self.offered_algorithms = rules.algorithms

    def restrict_to(self, algorithm_names: Iterable[str]) -> Authentication:
        """Return a copy for one request that offers only these algorithms, in this order, and accepts no others.

        Raise ValueError if there is none, or if one is not configured.
        """
        rules = self.rules
        id_by_name = {ALGORITHM_NAME_BY_ID[each].decode(): each for each in rules.algorithms}
        names = [*algorithm_names]
        if not names or not id_by_name.keys() >= {*names}:
            raise ValueError(f"algorithms must be a list of those in [auth] algorithms ({', '.join(id_by_name)})")
        restricted_rules = AuthenticationRules(
            algorithms=tuple(map(id_by_name.__getitem__, names)),
            keeps_order=True,
            realm=rules.realm,
            default_realm=rules.default_realm,
            qop=rules.qop,
            use_domain=rules.use_domain,
            calculate_ha1=rules.calculate_ha1,
            check_uri=rules.check_uri,
            allow_rfc2069=rules.allow_rfc2069,
        )
        return Authentication(
            restricted_rules, self.nonce_issuer, self.used_nonces, self.user_lookup, self.challenge_watch
        )

    def user_for_aor(self, aor: bytes) -> User:
        """Return the user who owns an AoR."""
        name, _, domain = aor.rpartition(b"@")
        is_own_realm = self.rules.use_domain or domain in self.user_lookup.worker.server_identity.domains.served
        return User(name, self.rules.realm or (domain if is_own_realm else self.rules.default_realm), domain)

    def serves_realm(self, realm: bytes) -> bool:
        """Return True if `realm` is the digest realm that is set in the configuration."""
        return self.rules.realm == realm

    def has_credentials_with_fresh_nonce(self, request: Message, source: Address, now_ms: int) -> bool:
        """Return True if a request's first Authorization header has an unexpired nonce that this cluster issued.

        The realm is taken from the credentials, because the nonce is valid only for its realm.
        """
        index = request.first_header_index(AUTHORIZATION)
        credentials = parse_credentials(request.value(index)) if index >= 0 else None
        if credentials is None:
            return False
        issued_ms = self.nonce_issuer.verified_issue_time_ms(
            credentials.nonce, credentials.realm, credentials.algorithm, source.host
        )
        return issued_ms > 0 and bool(self.nonce_issuer.is_fresh(issued_ms, now_ms))

    # -- realm, credentials, challenge ----------------------------------------------------------

    def realm_for_uri(self, request: ServerRequest, uri: Uri) -> bytes:
        """Return the realm for a URI: the configured realm, else the URI's domain."""
        if self.rules.realm:
            return self.rules.realm
        domains = request.worker.server_identity.domains
        # Without `use_domain`, forged subdomains must not fill the cache.
        if not self.rules.use_domain and uri.host not in domains.served:
            return self.rules.default_realm
        return domains.local_domain_for_host(uri.host) or self.rules.default_realm

    def subscriber_domain_for_uri(self, request: ServerRequest, uri: Uri, realm: bytes) -> bytes:
        """Return the domain under which the URI's user is stored in the database."""
        domains = request.worker.registrar.rules.domains
        if realm == uri.host or (not self.rules.use_domain and uri.host not in domains.served):
            return realm
        return domains.local_domain_for_host(uri.host) or realm

    def find_credentials(self, request: ServerRequest, header: int, realm: bytes, uri: Uri) -> Credentials | None:
        """Return the request's digest credentials for `realm`; None if it has none. Credentials for
        the realm that sipherd 0.1.0 used instead are accepted too.
        """
        credentials = self._credentials_for_realm(request, header, realm)
        if credentials is None and uri.host != realm and self._is_host_alias_once_used_as_realm(request, uri, realm):
            credentials = self._credentials_for_realm(request, header, uri.host)
        return credentials

    def _is_host_alias_once_used_as_realm(self, request: ServerRequest, uri: Uri, realm: bytes) -> bool:
        """Return True if the URI's host is an alias of the domain `realm`, and may therefore be
        accepted as a digest realm for compatibility with sipherd 0.1.0.

        In that version, a user who registered at a local IP address was challenged with that
        address as the realm. Such a user's stored HA1 values still depend on it. The host must be
        an alias of `realm`. No other host is accepted, because the realm of the credentials decides
        which domain the user belongs to.
        """
        if self.rules.realm or uri.host not in request.worker.server_identity.domains.domain_by_host:
            return False
        return self.realm_for_uri(request, uri) == realm

    def realm_for_request(self, request: ServerRequest) -> bytes:
        """Return the digest realm of a request: that of To for a REGISTER, and otherwise that of the caller's URI."""
        return self.realm_for_uri(request, _uri_to_check_for_ownership(request))

    def _credentials_for_realm(self, request: ServerRequest, header: int, realm: bytes) -> Credentials | None:
        """Return the request's digest credentials for `realm` that use the first of the enabled
        algorithms (RFC 3261 §22.3).
        """
        message = request.message
        best: Credentials | None = None
        algorithms = self.rules.algorithms
        if request.is_resumed_after_takeover:  # it has been accepted before, perhaps by a node with other algorithms
            algorithms += ALGORITHMS_STRONGEST_FIRST
        rank = len(algorithms)
        index = message.first_header_index(header)
        count = 0
        while index >= 0:
            count += 1
            if count > MAX_AUTH_HEADERS:
                raise BadMessage("Too many credentials")
            credentials = parse_credentials(message.value(index))
            if credentials is not None and credentials.realm == realm:
                for stronger_rank in range(rank):
                    if algorithms[stronger_rank] == credentials.algorithm:
                        best = credentials
                        rank = stronger_rank
                        break
            index = message.next_header_index(index)
        return best

    def challenge(
        self, request: ServerRequest, as_registrar: bool, realm: bytes, stale: bool, weaker_than_algorithm: int = 0
    ) -> None:
        """Reply with one digest challenge per algorithm, the preferred one first (RFC 8760).

        The status is 401 if `as_registrar` is True, and otherwise 407. `stale` adds `stale=true`,
        which tells the phone to retry with the new nonce. If `weaker_than_algorithm` names an
        algorithm, only weaker ones are offered.
        """
        header_prefix = b"WWW-Authenticate: " if as_registrar else b"Proxy-Authenticate: "
        lines = b""
        offered = self.offered_algorithms
        if len(offered) > 1 and MD5 in offered and _supports_only_md5(request.message):
            offered = (MD5,)
        for algorithm in offered:
            if weaker_than_algorithm and HASH_BY_ALGORITHM[algorithm] >= HASH_BY_ALGORITHM[weaker_than_algorithm]:
                continue
            nonce = self.nonce_issuer.generate(request.worker.wall_ms, realm, algorithm, request.source.host)
            value = build_challenge(realm, nonce, algorithm, self.rules.qop, stale)
            lines = b"".join((lines, header_prefix, value, b"\r\n"))
        request.worker.counters.add(AUTH_CHALLENGES, 1)
        if self.challenge_watch is not None and not stale and not request.rejected_by:
            self.challenge_watch.on_challenge(request, lines)
        request.reject(401 if as_registrar else 407, lines)

    @property
    def uses_policy_passwords(self) -> bool:
        """True if passwords come from the policy's `find_password` function instead of the
        database. The HA1 can then be computed for every digest algorithm.
        """
        return self.user_lookup.worker.features[PolicyServices].find_password is not None

    def offer_only_algorithms_with_stored_ha1(self, has_ha1_per_hash_function: tuple[bool, bool, bool]) -> None:
        """Restrict digest challenges to the algorithms for which at least one user has a stored HA1.

        `has_ha1_per_hash_function` has one flag for each hash function, in the order of `HASHES`.
        """
        if self.rules.calculate_ha1 or self.uses_policy_passwords:
            return
        self.offered_algorithms = (
            tuple(
                algorithm
                for algorithm in self.rules.algorithms
                if has_ha1_per_hash_function[HASH_BY_ALGORITHM[algorithm]]
            )
            or self.rules.algorithms
        )

    def rechallenge(self, request: ServerRequest, credentials: Credentials, as_registrar: bool, realm: bytes) -> None:
        """Challenge again after a failed authentication, with weaker algorithms if there are any.

        The failure may mean that the user's HA1 is stored only for a weaker algorithm. Unknown
        users get the same challenge, so that the challenge does not reveal which HA1 values a user
        has.
        """
        weaker = [
            offered_algorithm
            for offered_algorithm in self.offered_algorithms
            if HASH_BY_ALGORITHM[offered_algorithm] < HASH_BY_ALGORITHM[credentials.algorithm]
        ]
        if weaker:
            self.challenge(request, as_registrar, credentials.realm, True, credentials.algorithm)
            return
        uri = _uri_to_check_for_ownership(request)
        is_other_domain = not self.rules.realm and realm == uri.host != self.rules.default_realm
        if is_other_domain and not as_registrar and is_domain_guessed(request):  # the guess may have been wrong
            self.challenge(request, False, self.rules.default_realm, True)
            return
        switches_realm = credentials.realm == realm != uri.host and self._is_host_alias_once_used_as_realm(
            request, uri, realm
        )
        self.challenge(request, as_registrar, uri.host if switches_realm else realm, switches_realm)

    # -- authentication steps -------------------------------------------------------------------

    def has_acceptable_qop_and_digest_uri(self, request: ServerRequest, credentials: Credentials) -> bool:
        """Return True if the credentials use an offered qop and match the Request-URI."""
        if credentials.qop == 0:
            if not self.rules.allow_rfc2069 or credentials.algorithm not in (1, 3, 5):
                return False
        elif credentials.qop_as_received not in self.rules.offered_qops:
            return False
        request_uri = request.message.request_uri
        if (
            not self.rules.check_uri
            or credentials.uri == request_uri
            or self._digest_uri_matches(request, credentials.uri)
        ):
            return True
        request.worker.counters.add(AUTH_DIGEST_URI_MISMATCHES, 1)
        return False

    def _digest_uri_matches(self, request: ServerRequest, digest_uri: bytes) -> bool:
        """Return True if the `uri` parameter of the digest credentials matches the Request-URI. The
        port and URI parameters are ignored.

        Many phones omit the port and parameters from the digest. User and domain are still
        compared, so the credentials cannot be used for another callee or registrar than the phone
        intended.

        With topology hiding, the digest `uri` must be this server's address, because the phone saw
        that address in place of the other party's Contact.
        """
        request_uri = parse_uri(request.message.request_uri)
        try:
            uri = parse_uri(digest_uri)
        except BadMessage:
            return False
        if request.has_own_route and request.forwarding.topology_hiding_state is not None:
            return request.worker.server_identity.is_ours(uri)
        if not uri.is_sip or not request_uri.is_sip:
            return uri_equal(uri, request_uri)
        if request_uri.user and unescape_user(uri.user) != unescape_user(request_uri.user):
            return False
        domains = request.worker.registrar.rules.domains
        return uri.host == request_uri.host or (
            domains.is_local_host(uri.host)
            and domains.local_domain_for_host(uri.host) == domains.local_domain_for_host(request_uri.host)
        )

    def nonce_issued_ms(self, credentials: Credentials, realm: bytes, source: bytes) -> int:
        """Return the time when the credentials' nonce was issued, or 0 if we did not issue it.

        A nonce is tied to the algorithm of its challenge, but it is checked against all algorithms
        here. This is for phones that ignore the `algorithm` parameter: they take the nonce of the
        first challenge and use it with MD5.
        """
        issued_ms = self.nonce_issuer.verified_issue_time_ms(credentials.nonce, realm, credentials.algorithm, source)
        for algorithm in self.rules.algorithms if issued_ms == 0 else ():
            issued_ms = issued_ms or self.nonce_issuer.verified_issue_time_ms(
                credentials.nonce, realm, algorithm, source
            )
        return issued_ms

    def verify_digest_response(
        self, request: ServerRequest, credentials: Credentials, subscriber_lookup_result: CachedUserQueryResult
    ) -> bool:
        """Return True if the digest response in the credentials is correct. The check takes equally
        long for an unknown user, so its timing does not reveal which users exist.
        """
        kind = HASH_BY_ALGORITHM[credentials.algorithm]
        record = (
            subscriber_lookup_result.encoded_rows if subscriber_lookup_result.lookup_status == RESULT_FOUND else b""
        )
        method = request.method.encode()
        body = request.message.body if credentials.qop == 2 else b""
        is_correct = self.digest_verifier.is_response_correct(credentials, method, body, get_ha1(record, kind))
        return is_correct and has_ha1(record, kind)

    def _cached_subscriber(self, credentials: Credentials, domain: bytes) -> CachedUserQueryResult:
        """Return the cached subscriber lookup result for the user named in the credentials.

        The same sequence of queries is tried as in `_authenticate_user`, but only in the cache and the directory.
        """
        query = self.build_subscriber_query(credentials.username, credentials.realm, domain)
        attempt = 0
        while True:
            result = self.user_lookup.get_last_known(query)
            attempt += 1
            next_query = self.build_next_subscriber_query(credentials, domain, attempt)
            if next_query is None or (result.lookup_status == RESULT_FOUND and not query.full_name):
                return result
            query = next_query

    def should_refetch_user(self, credentials: Credentials, domain: bytes) -> bool:
        """Return True if a failed authentication should be retried with a fresh database lookup.

        The cached entry may be out of date, because the password was changed or the user is new.
        """
        result = self._cached_subscriber(credentials, domain)
        return not self._has_only_weaker_ha1(result, credentials) and self.user_lookup.may_refresh_before_expiry(result)

    def _has_only_weaker_ha1(self, cached_result: CachedUserQueryResult, credentials: Credentials) -> bool:
        """Return True if the user has no stored HA1 for the digest algorithm in `credentials`, but
        has one for a weaker algorithm that is offered.
        """
        used_hash = HASH_BY_ALGORITHM[credentials.algorithm]
        if cached_result.lookup_status != RESULT_FOUND or has_ha1(cached_result.encoded_rows, used_hash):
            return False
        kinds = [HASH_BY_ALGORITHM[offered_algorithm] for offered_algorithm in self.offered_algorithms]
        return any(kind < used_hash and has_ha1(cached_result.encoded_rows, kind) for kind in kinds)

    def report_auth_failure(
        self, request: ServerRequest, credentials: Credentials, cached_result: CachedUserQueryResult
    ) -> None:
        """Log a failed authentication and count it towards a ban.

        See docs/authentication.md#brute-force-protection.
        """
        request.rejected_by = REJECTED_BY_AUTHENTICATION
        if cached_result.lookup_status != RESULT_FOUND:
            request.failure_cause = causes.UNKNOWN_USER
        elif not has_ha1(cached_result.encoded_rows, HASH_BY_ALGORITHM[credentials.algorithm]):
            request.failure_cause = causes.MISSING_HASH
            request.worker.counters.add(AUTH_NO_HA1_FOR_ALGORITHM, 1)
        if not self._has_only_weaker_ha1(cached_result, credentials):
            bans = request.worker.features[PolicyServices].bans
            if bans is not None:
                bans.count_wrong_password(request.source.host.decode())
            request.worker.log.warning(
                "login refused",
                **describe_offender(request.worker, request.source),
                user=credentials.username,
                realm=credentials.realm,
                reason="wrong password" if cached_result.lookup_status == RESULT_FOUND else "no such user",
            )

    def record_nonce_use(self, request: ServerRequest, credentials: Credentials, issued_ms: int) -> int:
        """Record that a request has used the nonce in its credentials, for replay protection.
        Return 1 if the use is accepted, 0 if it may be a replay, and -1 if the shared nonce table
        could not be locked in time.
        """
        worker = request.worker
        if not self.nonce_issuer.was_issued_by_this_node(credentials.nonce):
            return 0  # the issuing node is unreachable, or the phone has a new connection
        request_hash = self.nonce_issuer.hash_datagram_and_source(request.message.data, request.source.hostport)
        nc = credentials.nc if credentials.nc else 1
        try:
            verdict = self.used_nonces.check_and_record_nonce_count(
                nonce_serial(credentials.nonce), issued_ms, nc, request_hash, worker.wall
            )
        except LockTimeout:
            worker.counters.add(LOCK_TIMEOUTS, 1)
            return -1
        if verdict == NONCE_ACCEPTED_WITH_EVICTION:
            worker.counters.add(NONCES_EVICTED, 1)
        return 1 if verdict in (NONCE_ACCEPTED, NONCE_ACCEPTED_WITH_EVICTION) else 0

    def build_next_subscriber_query(
        self, credentials: Credentials, domain: bytes, failed_query_count: int
    ) -> SubscriberQuery | None:
        """Return the next database query to try for the user in the credentials, or None.

        `failed_query_count` is the number of queries that have found no user so far. Several
        queries may be needed, for two reasons. Domains that share a realm may each have their own
        users. A username may also include the domain, and phones differ in whether that domain is
        part of the HA1.
        """
        name, realm = credentials.username, credentials.realm
        if failed_query_count == 1 and domain != realm:
            return self.build_subscriber_query(name, realm, realm)
        user, at_sign, name_domain = name.rpartition(b"@")
        if failed_query_count > 3 or not at_sign or not user or name_domain.lower() not in (domain, realm):
            return None
        return self.build_subscriber_query(user, realm, name_domain.lower(), name if failed_query_count < 3 else b"")

    def build_subscriber_query(
        self, username: bytes, realm: bytes, domain: bytes, username_with_domain: bytes = b""
    ) -> SubscriberQuery:
        """Build the query that fetches the password or HA1 values of the user `username` from the
        `subscriber` table. `username_with_domain` is the digest username if that has the form
        name@domain.
        """
        rules = self.rules
        calculates_ha1 = rules.calculate_ha1 and not self.uses_policy_passwords
        return SubscriberQuery(username, realm, domain, rules.use_domain, calculates_ha1, username_with_domain)

    def consume_credentials(self, request: ServerRequest, realm: bytes) -> None:
        """Remove the verified credentials for `realm` from a request before it is forwarded (RFC 3261 §22.3)."""
        message = request.message
        indexes = message.header_indexes_by_name(b"Proxy-Authorization")
        indexes += message.header_indexes_by_name(b"Authorization")
        for index in indexes:
            # A single line is the one that has been verified.
            credentials = None if len(indexes) == 1 else parse_credentials(message.value(index))
            if len(indexes) == 1 or (credentials is not None and credentials.realm == realm):
                request.forwarding.header_changes().set_line_value(index, None)

    # -- address ownership ----------------------------------------------------------------------

    def _is_in_user_realm(self, request: ServerRequest, user: User, uri: Uri) -> bool:
        """Return True if a URI is in the user's domain, or in one that shares its users and its realm.

        With `use_domain`, only a user who is stored under a realm that is no domain of ours exists in several domains.
        """
        if uri.host == user.realm and uri.host == user.domain:
            return True
        domains = request.worker.registrar.rules.domains
        uri_domain, user_domain = domains.local_domain_for_host(uri.host), domains.local_domain_for_host(user.domain)
        if self.rules.use_domain and user_domain and not is_ip_address(user_domain) and uri_domain != user_domain:
            return False
        return uri.host == user.realm or (uri_domain is not None and self.realm_for_uri(request, uri) == user.realm)

    def is_uri_of_user(self, request: ServerRequest, user: User, uri: Uri) -> bool:
        """Return True if a URI has the user's own name and domain (no alias lookup)."""
        return _user_part_equals(uri.user, user.name) and self._is_in_user_realm(request, user, uri)

    async def is_pbx_account(self, user: User) -> bool:
        """Return True if the `subscriber` table marks a user as a PBX with many numbers."""
        result = await self._look_up_subscriber(user)
        return result is not None and is_pbx(result.encoded_rows)

    async def is_user_suspended(self, user: User) -> bool:
        """Return True if a user is known to be suspended; False also if the database has failed."""
        result = await self._look_up_subscriber(user)
        return is_account_suspended(self.user_lookup.worker, result.encoded_rows if result else b"", user.domain)

    async def is_user_removed(self, user: User) -> bool:
        """Return True if the database is known to lack a user, whose phone may still be registered."""
        # With `authorize(password=…)`, users have no rows, but then the policy cannot look them up either.
        directory = self.user_lookup.worker.features.get(UserDirectory)
        if self.uses_policy_passwords or directory is None or not directory.is_read_by_policy:
            return False
        result = await self._look_up_subscriber(user)
        return result is not None and result.lookup_status != RESULT_FOUND

    async def _look_up_subscriber(self, user: User) -> CachedUserQueryResult | None:
        query = self.build_subscriber_query(user.name, self.rules.realm or user.realm, user.domain)
        return None if self.uses_policy_passwords else await self.user_lookup.lookup(query)

    async def user_owns_alias(self, request: ServerRequest, user: User, uri: Uri) -> bool | None:
        """Return True if the `dbaliases` or `uri` table allows `user` to use `uri`.

        The result is None if a database lookup failed.
        """
        alias = await self.user_lookup.lookup(AliasQuery(unescape_user(uri.user), uri.host))
        if alias is not None and alias.lookup_status == RESULT_FOUND:
            name, _, domain = alias.encoded_rows.partition(b"\0")
            # With `use_domain`, the realm may be the domain of another user with the same name.
            is_same_domain = domain == user.domain or (domain == user.realm and not self.rules.use_domain)
            if name == user.name and is_same_domain:
                return True
        # A binding under a number of a block would not be released with its user.
        elif request.method != "REGISTER" and await find_block_owner(self.user_lookup.worker, uri) == user.aor:
            return True
        if not uri.user or not self._is_in_user_realm(request, user, uri):
            # no user owns a bare domain, and the `uri` table has no names of other domains
            return False
        uris = await self.user_lookup.lookup(AllowedUrisQuery(user.name, user.domain))
        if uris is not None and unescape_user(uri.user) in uris.encoded_rows.split(b"\0"):
            return True
        return None if alias is None or uris is None else False


def _supports_only_md5(message: Message) -> bool:
    """Return True if the User-Agent is known to fail when offered any algorithm besides MD5."""
    user_agent = message.header(USER_AGENT) or b""
    return user_agent.startswith(_MD5_ONLY_PREFIXES) and bool(_MD5_ONLY_USER_AGENTS.match(user_agent))


def _user_part_equals(user: bytes, name: bytes) -> bool:
    """Return True if a URI's user part equals `name`, ignoring escaping (RFC 3261 §19.1.4)."""
    if user == name and not contains_text(name, b"%"):
        return True
    return unescape_user(user) == unescape_user(escape_user(name))  # ü is %C3%BC in a URI, and % is %25


def _uri_to_check_for_ownership(request: ServerRequest) -> Uri:
    """Return the URI that the authenticating user must own: To for a REGISTER, and otherwise the sender's URI."""
    message = request.message
    if request.method == "REGISTER":
        return parse_uri(message.to_uri)
    if message.to_tag and (callee := _find_sending_callee(request)) is not None:
        return callee
    return claimed_caller_uri(message) or anonymous_caller_uri(request)


def _find_sending_callee(request: ServerRequest) -> Uri | None:
    """Return the URI of the user who has answered a call and sends this request, if its From names somebody else.

    That From is the To that the caller wrote, which may have another tenant's domain.
    """
    observer = request.worker.features.dialog_observer
    dialog = None if observer is None else observer.find_dialog(request.forwarding)
    if dialog is None or not dialog.has_leg() or dialog.from_caller:
        return None
    name, _, domain = dialog.answered_by_aor.rpartition(b"@")
    return parse_uri(b"sip:%b@%b" % (escape_user(name), domain)) if name and b":" not in domain else None


def challenge_for_credentials(
    request: ServerRequest, auth: Authentication, realm: bytes | None, as_registrar: bool, check_user: bool
) -> None:
    """Reply with a digest challenge to a request that has no usable credentials: 401 if
    `as_registrar` is True, otherwise 407.

    A REGISTER for a foreign domain gets 404 instead, because after a challenge the phone would
    report a wrong password. That applies only if `check_user` is True and no `realm` is given.
    """
    uri, domains = (_uri_to_check_for_ownership(request), request.worker.registrar.rules.domains)
    is_register = request.method == "REGISTER"
    if check_user and not is_register and not domains.is_local_host(uri.host):
        uri = move_to_dialled_domain(request, uri)
    must_be_local = check_user and not realm and is_register
    if must_be_local and not domains.is_local_host(uri.host):
        request.reject(404)
    else:
        auth.challenge(request, as_registrar, realm or auth.realm_for_uri(request, uri), False)


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class DigestAttempt:
    """A request's credentials, whose nonce is valid, and what the policy requires of them."""

    request: ServerRequest
    auth: Authentication
    as_registrar: bool
    check_user: bool
    uri: Uri  # which the user must own
    credentials: Credentials
    expected_realm: bytes
    domain: bytes
    nonce_issued_ms: int


def authorize(
    request: ServerRequest,
    auth: Authentication,
    realm: bytes | None,
    as_registrar: bool,
    check_user: bool,
    password: bytes | None = None,
) -> AuthOutcome:
    """Authenticate a request by digest. On failure, reply 401, 407, 403 or 503.

    `as_registrar` selects 401 instead of 407. With `check_user`, the user must own the request's From (or, for a
    REGISTER, To) address. A given `password` is used instead of the stored one.
    """
    attempt = _read_attempt(request, auth, realm, as_registrar, check_user)
    if attempt is None:
        return None
    user = _verify_cached_password(attempt) if password is None else None
    return _authorize_uncached(attempt, password) if user is None else _admit(attempt, user)


async def wait_for_user(outcome: AuthOutcome) -> User | None:
    """Return the user of an authentication, once it has ended."""
    return outcome if outcome is None or isinstance(outcome, User) else await outcome


def _read_attempt(
    request: ServerRequest, auth: Authentication, realm: bytes | None, as_registrar: bool, check_user: bool
) -> DigestAttempt | None:
    """Find a request's credentials and validate their nonce. Challenge and return None if they are not usable."""
    worker, header = request.worker, AUTHORIZATION if as_registrar else PROXY_AUTHORIZATION
    domain = realm or b""  # a realm named by the policy is also the domain of its users
    if not request.message.has(header):
        challenge_for_credentials(request, auth, domain, as_registrar, check_user)
        return None
    uri = _uri_to_check_for_ownership(request)
    if check_user and request.method != "REGISTER" and not worker.registrar.rules.domains.is_local_host(uri.host):
        uri = move_to_dialled_domain(request, uri)
    expected_realm = realm or auth.realm_for_uri(request, uri)
    credentials = auth.find_credentials(request, header, expected_realm, uri)
    if credentials is None or not auth.has_acceptable_qop_and_digest_uri(request, credentials):
        challenge_for_credentials(request, auth, domain, as_registrar, check_user)
        return None
    if auth.challenge_watch is not None:
        auth.challenge_watch.on_credentials(request)
    issued_ms = auth.nonce_issued_ms(credentials, credentials.realm, request.source.host)
    if issued_ms == 0:
        auth.challenge(request, as_registrar, credentials.realm, False)
        return None
    # A resumed request has passed the nonce checks before, possibly on another node.
    if not request.is_resumed_after_takeover and not auth.nonce_issuer.is_fresh(issued_ms, worker.wall_ms):
        worker.counters.add(AUTH_STALE_NONCES, 1)
        auth.challenge(request, as_registrar, credentials.realm, True)
        return None
    attempt = DigestAttempt.__new__(DigestAttempt)
    attempt.request = request
    attempt.auth = auth
    attempt.as_registrar = as_registrar
    attempt.check_user = check_user
    attempt.uri = uri
    attempt.credentials = credentials
    attempt.expected_realm = expected_realm
    attempt.domain = domain or auth.subscriber_domain_for_uri(request, uri, credentials.realm)
    attempt.nonce_issued_ms = issued_ms
    return attempt


def _verify_cached_password(attempt: DigestAttempt) -> User | None:
    """Return the user if the cache proves the password, and no limit or suspension applies. This rejects nothing."""
    request, auth, credentials = attempt.request, attempt.auth, attempt.credentials
    throttle = request.worker.features.get(PasswordThrottle)
    if throttle is not None and throttle.may_apply(request):
        return None
    query = auth.build_subscriber_query(credentials.username, credentials.realm, attempt.domain)
    cached = auth.user_lookup.get_cached(query)
    if cached is None or not auth.verify_digest_response(request, credentials, cached):
        return None
    if is_account_suspended(request.worker, cached.encoded_rows, query.domain):
        return None
    return User(query.username, query.realm, query.domain)


def is_account_suspended(worker: WorkerContext, record: bytes, domain: bytes) -> bool:
    """Return True if the user with this subscriber record is suspended, or the tenant with this domain is."""
    trunks = worker.features.get(TrunkAccounts)
    return is_suspended(record) or (trunks is not None and trunks.is_tenant_suspended(domain))


async def _authorize_uncached(attempt: DigestAttempt, password: bytes | None) -> User | None:
    """Continue with a password that the cache has not proved."""
    request, auth = attempt.request, attempt.auth
    user = await _verify_password(request, auth, attempt.credentials, attempt.domain, password)
    if user is not None:
        return await wait_for_user(_admit(attempt, user))
    _announce_rejection(request)
    if not _is_replied_or_passed_to_other_worker(request):
        request.worker.counters.add(AUTH_WRONG_CREDENTIALS, 1)
        auth.rechallenge(request, attempt.credentials, attempt.as_registrar, attempt.expected_realm)
    return None


def _admit(attempt: DigestAttempt, user: User) -> AuthOutcome:
    """Apply the checks that follow a correct password."""
    request = attempt.request
    if not request.is_resumed_after_takeover and not _accept_nonce_use(attempt):
        return None
    if attempt.check_user and not _claims_only_own_address(request, attempt.auth, user, attempt.uri):
        return _admit_alias(attempt, user)
    return _accept(attempt, user)


async def _admit_alias(attempt: DigestAttempt, user: User) -> User | None:
    return _accept(attempt, user) if await _require_alias(attempt.request, attempt.auth, user, attempt.uri) else None


def _accept(attempt: DigestAttempt, user: User) -> User:
    request = attempt.request
    request.worker.counters.add(AUTH_ACCEPTED, 1)
    if request.method != "REGISTER":
        attempt.auth.consume_credentials(request, attempt.credentials.realm)
        if attempt.check_user and _may_be_anonymous(request.message):
            remove_number_from_anonymous_from(request, user)
    return user


def _may_be_anonymous(message: Message) -> bool:
    return contains_text(message.from_uri.lower(), b".invalid")


async def admit_without_digest(
    request: ServerRequest, auth: Authentication, user: User, check_user: bool
) -> User | None:
    """Apply the checks that follow a digest to a user whom the source address has authenticated.

    Return the user, or reply 403 or 503 and return None.
    """
    query = auth.build_subscriber_query(user.name, user.realm, user.domain)
    result = auth.user_lookup.get_cached(query)
    if result is None or result.lookup_status != RESULT_FOUND:
        if not request.ensure_transaction():
            return None
        result = await auth.user_lookup.lookup(query, True)
    if result is None or result.lookup_status != RESULT_FOUND:
        _reject_foreign_address(request, result is None)
        return None
    if is_account_suspended(request.worker, result.encoded_rows, user.domain) and not admit_suspended_user(
        request, user
    ):
        return None
    if check_user and not request.in_dialog:
        uri = _uri_to_check_for_ownership(request)
        is_own_host = is_ip_address(uri.host) or not request.worker.registrar.rules.domains.is_local_host(uri.host)
        if is_own_host and uri.is_sip and b":" not in user.domain and not is_anonymous_uri(uri):
            uri = parse_uri(uri_with(uri, None, user.domain, None))  # a PBX need not know its domain
        if not (_claims_only_own_address(request, auth, user, uri) or await _require_alias(request, auth, user, uri)):
            return None
        remove_number_from_anonymous_from(request, user)
    return user


def _announce_rejection(request: ServerRequest) -> None:
    """Inform the worker that sent the challenge. For a REGISTER, that need not be this one."""
    announcer = request.worker.features.get(RejectionAnnouncer)
    if announcer is not None:
        announcer.announce(request)


def _accept_nonce_use(attempt: DigestAttempt) -> bool:
    """Record the use of a nonce. Respond and return False if it may be a replay or cannot be recorded."""
    request = attempt.request
    verdict = attempt.auth.record_nonce_use(request, attempt.credentials, attempt.nonce_issued_ms)
    if verdict < 0:
        _reply_auth_unavailable(request)
    elif not verdict:
        request.worker.counters.add(AUTH_REPLAYS, 1)
        attempt.auth.challenge(request, attempt.as_registrar, attempt.credentials.realm, True)
    return verdict > 0


def _is_replied_or_passed_to_other_worker(request: ServerRequest) -> bool:
    """Return True if this worker has nothing more to do for a request. Either a final response was
    sent, or the request was dropped here, as happens when it is passed to another worker.
    """
    return request.final_status > 0 or request.dropped


async def _verify_password(
    request: ServerRequest, auth: Authentication, credentials: Credentials, domain: bytes, password: bytes | None
) -> User | None:
    """Return the user whom credentials prove, by the stored or the given password. A guesser gets 503 instead."""
    throttle = request.worker.features.get(PasswordThrottle)
    claimed = User(credentials.username, credentials.realm, domain)
    if throttle is not None and throttle.reject_if_throttled(request, claimed):
        return None
    if password is None:
        user = await _verify_stored_password(request, auth, credentials, domain)
    else:
        user = _verify_policy_password(request, auth, credentials, domain, password)
    if throttle is None or _is_replied_or_passed_to_other_worker(request):
        return user
    if throttle.reject_if_throttled(request, claimed):  # a burst of guesses may have waited for the database together
        return None
    if user is None:
        throttle.count_wrong_password(request, claimed)
    return user


async def _verify_stored_password(
    request: ServerRequest, auth: Authentication, credentials: Credentials, domain: bytes
) -> User | None:
    """Verify digest credentials against the subscriber database and return the user. On failure,
    report it and return None.
    """
    user = await _authenticate_user(request, auth, credentials, domain, False)
    if user is not None or _is_replied_or_passed_to_other_worker(request):
        return user
    if auth.should_refetch_user(credentials, domain):
        user = await _authenticate_user(request, auth, credentials, domain, True)
    if user is None and not _is_replied_or_passed_to_other_worker(request):
        subscriber = auth._cached_subscriber(credentials, domain)
        if (
            subscriber.lookup_status != RESULT_FOUND
            and auth.user_lookup.awaits_users()
            and not auth.uses_policy_passwords
        ):
            _reply_auth_unavailable(request)
        else:
            auth.report_auth_failure(request, credentials, subscriber)
    return user


def _verify_policy_password(
    request: ServerRequest, auth: Authentication, credentials: Credentials, domain: bytes, password: bytes
) -> User | None:
    """Verify digest credentials against a `password` that the policy supplies, and return the user.
    On failure, report it and return None.
    """
    subscriber = build_subscriber_from_password(credentials.username, credentials.realm, password)
    if auth.verify_digest_response(request, credentials, subscriber):
        return User(credentials.username.removesuffix(b"@" + domain), credentials.realm, domain)
    auth.report_auth_failure(request, credentials, subscriber)
    return None


async def _authenticate_user(
    request: ServerRequest, auth: Authentication, credentials: Credentials, domain: bytes, refresh: bool
) -> User | None:
    """Return the user whose password matches the credentials, or None.

    `refresh` bypasses the cache. None is also returned if the database is unavailable (503 is sent),
    the user is suspended (403), or the request was handed to another worker.
    """
    realm = credentials.realm
    query: SubscriberQuery | None = auth.build_subscriber_query(credentials.username, realm, domain)
    attempt = 0
    while query is not None:
        result = None if refresh else auth.user_lookup.get_cached(query)
        if result is None:
            if not request.ensure_transaction():
                return None
            result = await auth.user_lookup.lookup(query, refresh)
            if result is None:
                _reply_auth_unavailable(request)
                return None
        if auth.verify_digest_response(request, credentials, result):
            user = User(query.username, realm, query.domain)
            is_blocked = is_account_suspended(request.worker, result.encoded_rows, query.domain)
            return None if is_blocked and not admit_suspended_user(request, user) else user
        attempt += 1
        is_found = result.lookup_status == RESULT_FOUND and not query.full_name
        query = None if is_found else auth.build_next_subscriber_query(credentials, domain, attempt)
    return None


def _is_own_or_anonymous(request: ServerRequest, auth: Authentication, user: User, uri: Uri) -> bool:
    """Return True for a user's own URI, and for an anonymous caller, who has no AoR that could be checked."""
    return auth.is_uri_of_user(request, user, uri) or (request.method != "REGISTER" and is_anonymous_uri(uri))


def _claims_only_own_address(request: ServerRequest, auth: Authentication, user: User, uri: Uri) -> bool:
    """Return True if `user` may send a request as `uri` whatever the database says."""
    if not _is_own_or_anonymous(request, auth, user, uri):
        return False
    if not request.forwarding.is_invite or request.in_dialog:
        return True
    message = request.message
    received = claimed_caller_uri(message) or uri  # before `move_to_dialled_domain`
    has_further_identity = (
        message.has(P_ASSERTED_IDENTITY)
        or message.has(P_PREFERRED_IDENTITY)
        or message.has(REMOTE_PARTY_ID)
        or message.has(DIVERSION)
    )
    return received.host == uri.host and not (has_further_identity and claims_further_number(message))


async def _require_alias(request: ServerRequest, auth: Authentication, user: User, uri: Uri) -> bool:
    """Return True if the database allows `user` to send a request as `uri`. A PBX account's caller ID is corrected.

    Otherwise reject the request with 403, or with 503 if the database lookup failed, and return False.
    """
    is_call = request.forwarding.is_invite and not request.in_dialog
    received = (claimed_caller_uri(request.message) if is_call else None) or uri
    is_owner: bool | None = _is_own_or_anonymous(request, auth, user, uri)
    if not request.ensure_transaction():
        return False
    if not is_owner:
        if received.host != uri.host and await auth.user_owns_alias(request, user, received):
            uri = received
        is_owner = await auth.user_owns_alias(request, user, uri)
        if is_owner and request.method != "REGISTER":
            request.verified_caller_uri = b"sip:%b@%b" % (uri.user, uri.hostport) if uri.is_sip else b""
    has_many_numbers = is_call and await auth.is_pbx_account(user)
    if not is_owner and not has_many_numbers:
        _reject_foreign_address(request, is_owner is None)
        return False
    if is_call:
        numbers = CallerNumbers(request, user, has_many_numbers, partial(auth.user_owns_alias, request, user))
        await numbers.verify(bool(is_owner) and received.host == uri.host)
    return True


def _reject_foreign_address(request: ServerRequest, has_lookup_failed: bool) -> None:
    if has_lookup_failed:
        _reply_auth_unavailable(request)
    else:
        request.worker.counters.add(AUTH_USER_MISMATCHES, 1)
        request.rejected_by = REJECTED_AS_WRONG_USER
        request.send_response(403, b"Forbidden auth ID", b"", b"")


def _reply_auth_unavailable(request: ServerRequest) -> None:
    """Reply 503 with Retry-After, so that the phone does not treat its password as wrong."""
    request.worker.counters.add(AUTH_DATABASE_UNAVAILABLE, 1)
    request.rejected_by = REJECTED_DATABASE_FAILURE
    request.reject(503, RETRY_AFTER_HEADER)
