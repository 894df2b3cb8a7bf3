"""Authentication of a request's sender, by digest or source address. That user is recorded as the account to bill."""

from __future__ import annotations

from collections.abc import Iterable

from proxy.core.proxy_request import ProxyRequest
from proxy.core.user import User
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import CALLER_ACCOUNT_FIELD
from proxy.features.auth.authentication import Authentication, is_account_suspended
from proxy.features.auth.authorization import AuthOutcome, authorize, wait_for_user
from proxy.features.auth.emergency_calls import mark_emergency_call, report_emergency_call
from proxy.features.auth.known_transferor import find_known_transferor
from proxy.features.auth.source_address import (
    authorize_by_address,
    find_address_owner,
    is_from_other_user,
    remove_tech_prefix,
    remove_tech_prefix_from_target,
)
from proxy.features.auth.suspension import admit_suspended_user, register_for_call_back
from proxy.features.auth.trunk_accounts import AddressOwner, TrunkAccounts
from proxy.sip.header_ids import PROXY_AUTHORIZATION

_MAX_SHORT_NUMBER_BYTES = 7  # as in 1470999


def needs_authentication(request: ProxyRequest) -> bool:
    """Return True if authentication is enabled, and the request is a REGISTER or claims to come from a local user.

    That claim is a local domain in From, or a user's source address.
    """
    if Authentication not in request.worker.features:
        return False
    if request.method == "REGISTER" or request.is_from_us:
        return True
    return request.worker.features.get(TrunkAccounts) is not None and find_address_owner(request) is not None


async def authenticate(
    request: ProxyRequest,
    realm: bytes | None = None,
    use_www_authenticate: bool | None = None,
    must_own_uri: bool = True,
    password: bytes | None = None,
    algorithms: Iterable[str] | None = None,
) -> User | None:
    """Return the authenticated sender; None if the request was challenged or rejected.

    A forwarded or transferred call counts as sent by the user who forwarded or transferred it.

    Args:
        request: The request to authenticate.
        realm: The digest realm, or None for the default.
        use_www_authenticate: True to challenge with 401, False with 407. By default only a REGISTER
            gets 401.
        must_own_uri: Whether the user must own the From URI (with 401, the To URI).
        password: The password to verify the credentials against. No subscriber is then looked up.
        algorithms: The names of the digest algorithms to offer and accept, or None for the configured ones.
    """
    return await wait_for_user(
        start_authentication(request, realm, use_www_authenticate, must_own_uri, password, algorithms)
    )


def start_authentication(
    request: ProxyRequest,
    realm: bytes | None,
    use_www_authenticate: bool | None,
    must_own_uri: bool,
    password: bytes | None,
    algorithms: Iterable[str] | None,
) -> AuthOutcome:
    """Do the work of `authenticate` as far as is possible without waiting."""
    auth = request.worker.features.get(Authentication)
    if auth is None:
        raise RuntimeError("authorize() needs [auth] enabled = true")
    if request.forwarded_by is not None:
        remove_tech_prefix_from_target(request, request.forwarded_by)
        return _unless_suspended(request, auth, request.forwarded_by)
    # An ACK repeats its INVITE's credentials (RFC 3261 §22.1), which would count as wrong.
    if request.method == "ACK":
        return None
    as_registrar = request.method == "REGISTER" if use_www_authenticate is None else use_www_authenticate
    if algorithms is not None:
        auth = auth.restrict_to(algorithms)
    elif request.method == "REFER" and password is None:
        return _identify_transferor(request, auth, realm, as_registrar, must_own_uri)
    return _identify_sender(request, auth, realm, as_registrar, must_own_uri, password)


async def _identify_transferor(
    request: ProxyRequest, auth: Authentication, realm: bytes | None, as_registrar: bool, must_own_uri: bool
) -> User | None:
    if known := await find_known_transferor(request, auth):
        return await _unless_suspended(request, auth, known)
    return await wait_for_user(_identify_sender(request, auth, realm, as_registrar, must_own_uri, None))


def _identify_sender(
    request: ProxyRequest,
    auth: Authentication,
    realm: bytes | None,
    as_registrar: bool,
    must_own_uri: bool,
    password: bytes | None,
) -> AuthOutcome:
    """Authenticate by source address or by digest, and record the user."""
    may_be_trunk = password is None and request.method != "REGISTER" and not request.message.has(PROXY_AUTHORIZATION)
    has_trunks = may_be_trunk and request.worker.features.get(TrunkAccounts) is not None
    owner = find_address_owner(request) if has_trunks else None
    outcome: AuthOutcome
    if owner is None:
        outcome = authorize(request, auth, realm, as_registrar, must_own_uri, password)
    else:
        outcome = _authorize_trunk(request, auth, owner, realm, as_registrar, must_own_uri)
    if outcome is None or isinstance(outcome, User):
        return _record_sender(request, auth, outcome)
    return _record_sender_later(request, auth, outcome)


async def _authorize_trunk(
    request: ProxyRequest,
    auth: Authentication,
    owner: AddressOwner,
    realm: bytes | None,
    as_registrar: bool,
    must_own_uri: bool,
) -> User | None:
    """Authenticate a request from a user's source address. Another user at that address needs a digest."""
    if not request.ensure_transaction():
        return None
    remove_tech_prefix(request, owner.prefix)
    if await is_from_other_user(request, auth, owner.aor):
        return await wait_for_user(authorize(request, auth, realm, as_registrar, must_own_uri))
    return await authorize_by_address(request, auth, owner, must_own_uri)


async def _record_sender_later(request: ProxyRequest, auth: Authentication, outcome: AuthOutcome) -> User | None:
    return _record_sender(request, auth, await wait_for_user(outcome))


def _record_sender(request: ProxyRequest, auth: Authentication, user: User | None) -> User | None:
    if user is not None:
        is_first = len(request.forwarding.authenticated_caller) == 0
        record_billing_account(request, user)
        if is_first and request.forwarding.is_invite and not request.in_dialog:
            _on_new_call(request, auth, user)
    return user


def _on_new_call(request: ProxyRequest, auth: Authentication, user: User) -> None:
    """Recognise and report an emergency call, and make a suspended user, who cannot register, reachable after it."""
    dialled = request.message.uri.user
    is_long_number = len(dialled) > _MAX_SHORT_NUMBER_BYTES and dialled[1:].isdigit()  # the usual call
    if not is_long_number:
        mark_emergency_call(request, user)
    if request.worker.emergency_call_matcher.has_emergency_request_uri(request.message):
        report_emergency_call(request, user)
        result = auth.user_lookup.get_cached(auth.build_subscriber_query(user.name, user.realm, user.domain))
        if result is not None and is_account_suspended(request.worker, result.encoded_rows, user.domain):
            register_for_call_back(request, user)


async def _unless_suspended(request: ProxyRequest, auth: Authentication, user: User) -> User | None:
    """Return the user who forwards or transfers a call, or reject the call if that user is known to be suspended."""
    return None if await auth.is_user_suspended(user) and not admit_suspended_user(request) else user


def record_billing_account(request: ProxyRequest, user: User) -> None:
    """Record the authenticated sender of a request, as its actor and as the account to bill."""
    forwarding = request.forwarding
    forwarding.authenticated_caller = user.aor
    if forwarding.is_invite and forwarding.dialog is not None and not request.in_dialog:
        forwarding.dialog.update_or_retry(
            Dialog.put_optional_field, CALLER_ACCOUNT_FIELD, forwarding.authenticated_caller
        )
