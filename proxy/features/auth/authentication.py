"""Digest authentication (RFC 3261 §22, RFC 7616, RFC 8760): a worker's realms, challenges, nonces and user lookups.

`authorization.py` applies them to a request.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

import cython

from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature
from proxy.core.privacy import claimed_caller_uri, describe_offender
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.dialog.billing.rejection_sources import REJECTED_BY_AUTHENTICATION, REJECTED_DATABASE_FAILURE
from proxy.errors import BadMessage, LockTimeout
from proxy.features.auth.anonymous import anonymous_caller_uri, is_domain_guessed
from proxy.features.auth.challenge_watch import ChallengeWatch
from proxy.features.auth.directory import UserDirectory
from proxy.features.auth.nonce import DigestNonceIssuer, nonce_serial
from proxy.features.auth.result_cache import RESULT_FOUND, CachedUserQueryResult
from proxy.features.auth.subscriber import get_ha1, has_ha1, is_pbx, is_suspended
from proxy.features.auth.trunk_accounts import TrunkAccounts
from proxy.features.auth.user_lookup import UserLookup, find_block_owner
from proxy.features.auth.user_queries import AliasQuery, AllowedUrisQuery, SubscriberQuery
from proxy.features.policy_tools.services import PolicyServices
from proxy.limits import bounds, causes
from proxy.limits.counters import (
    AUTH_CHALLENGES,
    AUTH_DATABASE_UNAVAILABLE,
    AUTH_DIGEST_URI_MISMATCHES,
    AUTH_NO_HA1_FOR_ALGORITHM,
    LOCK_TIMEOUTS,
    NONCES_EVICTED,
)
from proxy.registrar.domains import is_ip_address
from proxy.shm.nonce_table import NONCE_ACCEPTED, NONCE_ACCEPTED_WITH_EVICTION, NonceTable
from proxy.sip.address import Address
from proxy.sip.credentials import Credentials, parse_credentials
from proxy.sip.digest import DigestVerifier, build_challenge
from proxy.sip.digest_algorithms import ALGORITHM_NAME_BY_ID, ALGORITHMS_STRONGEST_FIRST, HASH_BY_ALGORITHM, MD5
from proxy.sip.header_ids import AUTHORIZATION, USER_AGENT
from proxy.sip.message import Message
from proxy.sip.uri import Uri, escape_user, parse_uri, unescape_user, uri_equal

if not cython.compiled:
    from proxy.sip.grammar import contains_text

RETRY_AFTER_HEADER = b"Retry-After: 5\r\n"
MAX_AUTH_HEADERS = bounds.MAX_AUTH_HEADERS
# baresip before 3.12 (Debian 12 has 1.0), PJSIP before 2.11, Janus, Twinkle and agent-transport, by their User-Agent.
_MD5_ONLY_USER_AGENTS = re.compile(
    rb"baresip v([0-2]|3\.(\d|1[01]))\.|PJSUA v([01]\.|2\.(\d|10)(\D|$))|Janus WebRTC |Twinkle/|agent-transport/"
)
_MD5_ONLY_PREFIXES = (b"baresip", b"PJSUA", b"Janus", b"Twinkle", b"agent-")  # faster to test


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
        return self.realm_for_uri(request, uri_to_check_for_ownership(request))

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
        uri = uri_to_check_for_ownership(request)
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

    def get_cached_subscriber(self, credentials: Credentials, domain: bytes) -> CachedUserQueryResult:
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
        result = self.get_cached_subscriber(credentials, domain)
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


def uri_to_check_for_ownership(request: ServerRequest) -> Uri:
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


def is_account_suspended(worker: WorkerContext, record: bytes, domain: bytes) -> bool:
    """Return True if the user with this subscriber record is suspended, or the tenant with this domain is."""
    trunks = worker.features.get(TrunkAccounts)
    return is_suspended(record) or (trunks is not None and trunks.is_tenant_suspended(domain))


def reply_auth_unavailable(request: ServerRequest) -> None:
    """Reply 503 with Retry-After, so that the phone does not treat its password as wrong."""
    request.worker.counters.add(AUTH_DATABASE_UNAVAILABLE, 1)
    request.rejected_by = REJECTED_DATABASE_FAILURE
    request.reject(503, RETRY_AFTER_HEADER)
