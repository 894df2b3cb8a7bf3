"""The digest authentication of one request, as the routing policy asks for it.

`authorize` runs all steps: parse the credentials, validate the nonce statelessly, look up the user,
verify the response, record the nonce use, and check that the user owns the address. Neither the
response nor its timing reveals whether a user exists: an unknown user gets dummy HA1 values, and
the same hashes are computed.

It is no coroutine, because nearly all users are cached, and coroutines would cost as much as the steps themselves.
"""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

import cython

from proxy.core.privacy import is_anonymous_uri
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.features.auth.anonymous import remove_number_from_anonymous_from
from proxy.features.auth.authentication import (
    Authentication,
    is_account_suspended,
    reply_auth_unavailable,
    uri_to_check_for_ownership,
)
from proxy.features.auth.caller_numbers import move_to_dialled_domain
from proxy.features.auth.challenge_watch import RejectionAnnouncer
from proxy.features.auth.ownership import claims_only_own_address, reject_foreign_address, require_alias
from proxy.features.auth.policy_password import build_subscriber_from_password
from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.auth.suspension import admit_suspended_user
from proxy.features.auth.throttle import PasswordThrottle
from proxy.features.auth.user_queries import SubscriberQuery
from proxy.limits.counters import AUTH_ACCEPTED, AUTH_REPLAYS, AUTH_STALE_NONCES, AUTH_WRONG_CREDENTIALS
from proxy.registrar.domains import is_ip_address
from proxy.sip.credentials import Credentials
from proxy.sip.header_ids import AUTHORIZATION, PROXY_AUTHORIZATION
from proxy.sip.message import Message
from proxy.sip.uri import Uri, parse_uri, uri_with

if not cython.compiled:
    from proxy.sip.grammar import contains_text

# A user; None if the request was challenged or rejected; or a coroutine that waits for the database and returns either.
AuthOutcome = User | None | Coroutine[Any, Any, User | None]


def challenge_for_credentials(
    request: ServerRequest, auth: Authentication, realm: bytes | None, as_registrar: bool, check_user: bool
) -> None:
    """Reply with a digest challenge to a request that has no usable credentials: 401 if
    `as_registrar` is True, otherwise 407.

    A REGISTER for a foreign domain gets 404 instead, because after a challenge the phone would
    report a wrong password. That applies only if `check_user` is True and no `realm` is given.
    """
    uri, domains = (uri_to_check_for_ownership(request), request.worker.registrar.rules.domains)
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
    uri = uri_to_check_for_ownership(request)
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
    if attempt.check_user and not claims_only_own_address(request, attempt.auth, user, attempt.uri):
        return _admit_alias(attempt, user)
    return _accept(attempt, user)


async def _admit_alias(attempt: DigestAttempt, user: User) -> User | None:
    return _accept(attempt, user) if await require_alias(attempt.request, attempt.auth, user, attempt.uri) else None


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
        reject_foreign_address(request, result is None)
        return None
    if is_account_suspended(request.worker, result.encoded_rows, user.domain) and not admit_suspended_user(
        request, user
    ):
        return None
    if check_user and not request.in_dialog:
        uri = uri_to_check_for_ownership(request)
        is_own_host = is_ip_address(uri.host) or not request.worker.registrar.rules.domains.is_local_host(uri.host)
        if is_own_host and uri.is_sip and b":" not in user.domain and not is_anonymous_uri(uri):
            uri = parse_uri(uri_with(uri, None, user.domain, None))  # a PBX need not know its domain
        if not (claims_only_own_address(request, auth, user, uri) or await require_alias(request, auth, user, uri)):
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
        reply_auth_unavailable(request)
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
        subscriber = auth.get_cached_subscriber(credentials, domain)
        if (
            subscriber.lookup_status != RESULT_FOUND
            and auth.user_lookup.awaits_users()
            and not auth.uses_policy_passwords
        ):
            reply_auth_unavailable(request)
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
                reply_auth_unavailable(request)
                return None
        if auth.verify_digest_response(request, credentials, result):
            user = User(query.username, realm, query.domain)
            is_blocked = is_account_suspended(request.worker, result.encoded_rows, query.domain)
            return None if is_blocked and not admit_suspended_user(request, user) else user
        attempt += 1
        is_found = result.lookup_status == RESULT_FOUND and not query.full_name
        query = None if is_found else auth.build_next_subscriber_query(credentials, domain, attempt)
    return None
