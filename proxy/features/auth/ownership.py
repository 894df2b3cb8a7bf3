"""Checks that an authenticated user owns the addresses that a request claims."""

from __future__ import annotations

from functools import partial

from proxy.core.privacy import claimed_caller_uri, is_anonymous_uri
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.dialog.billing.rejection_sources import REJECTED_AS_WRONG_USER
from proxy.features.auth.authentication import Authentication, reply_auth_unavailable
from proxy.features.auth.caller_numbers import CallerNumbers, claims_further_number
from proxy.limits.counters import AUTH_USER_MISMATCHES
from proxy.sip.header_ids import DIVERSION, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID
from proxy.sip.uri import Uri


def _is_own_or_anonymous(request: ServerRequest, auth: Authentication, user: User, uri: Uri) -> bool:
    """Return True for a user's own URI, and for an anonymous caller, who has no AoR that could be checked."""
    return auth.is_uri_of_user(request, user, uri) or (request.method != "REGISTER" and is_anonymous_uri(uri))


def claims_only_own_address(request: ServerRequest, auth: Authentication, user: User, uri: Uri) -> bool:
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


async def require_alias(request: ServerRequest, auth: Authentication, user: User, uri: Uri) -> bool:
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
        reject_foreign_address(request, is_owner is None)
        return False
    if is_call:
        numbers = CallerNumbers(request, user, has_many_numbers, partial(auth.user_owns_alias, request, user))
        await numbers.verify(bool(is_owner) and received.host == uri.host)
    return True


def reject_foreign_address(request: ServerRequest, has_lookup_failed: bool) -> None:
    """Reply 403 to a request whose user does not own its address, or 503 if that could not be looked up."""
    if has_lookup_failed:
        reply_auth_unavailable(request)
    else:
        request.worker.counters.add(AUTH_USER_MISMATCHES, 1)
        request.rejected_by = REJECTED_AS_WRONG_USER
        request.send_response(403, b"Forbidden auth ID", b"", b"")
