"""Call forwarding by following 3xx redirects from registered phones (RFC 3261 §8.1.3.4)."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from proxy.core.branch import Branch
from proxy.core.fork import Fork
from proxy.core.relay_future import RelayFuture
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import FORWARDED_BY_FIELD
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchored_fork import SdpRewritingFork
from proxy.features.sql_location.on_demand import fetch_bindings_of_new_uri
from proxy.features.toll_fraud.payers import user_for_aor
from proxy.registrar.domains import Domains
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message
from proxy.sip.uri import Uri, parse_uri, uri_with

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest
    from proxy.features.gateways.failover import GatewayResult

DEFAULT_Q = 1_000  # q of a Contact without a q parameter, in thousandths
_REASON_PARAM_PATTERN = re.compile(rb";\s*reason\s*=\s*\"?([a-z-]{1,20})", re.IGNORECASE)


async def follow_redirect(
    request: ProxyRequest, outcome: RelayFuture | GatewayResult, max_redirects: int
) -> RelayFuture | GatewayResult:
    """Forward a call to the Contact of a registered phone's 3xx response, and return the new
    outcome. This implements `request.follow()`.

    Any other `outcome` than a 3xx is returned unchanged. The result is 480 if the 3xx did not come
    from a registered phone, has no untried Contact, or would exceed `max_redirects`.
    """
    if not 300 <= outcome.status < 400 or outcome.response is None:
        return outcome
    domains = request.worker.registrar.rules.domains
    phone = _find_redirector_and_suppress_3xx(request.fork, request.branch_count_before_last_relay)
    called_uri, response, visited = request.uri, outcome.response, request.aors_tried_in_redirects
    if visited is None:
        visited = request.aors_tried_in_redirects = []
    visited.append(domains.aor_key_for_uri(called_uri))
    best_uri = b""
    if phone is not None and len(visited) <= max_redirects:
        best_uri = _next_redirect_uri(response, phone, called_uri, domains, visited)
    if phone is None or not best_uri:
        return _outcome_without_forwarding(480)
    return await _route_redirected(
        request, best_uri, phone.aor, _diversion_for_redirect(called_uri, response), max_redirects
    )


async def _route_redirected(
    request: ProxyRequest, new_uri: bytes, owner: bytes, diversion_header: bytes, max_redirects: int
) -> RelayFuture | GatewayResult:
    """Run the routing policy for the new URI from a 3xx response.

    The forwarded call counts as made by `owner`, the user whose phone sent the 3xx. If the
    forwarded call fails, the request gets its previous Request-URI and headers back.
    """
    forwarding, previous_outcome, forwarder = (request.forwarding, request.outcome, request.forwarded_by)
    uri = forwarding.request_uri
    changes = forwarding.pending_header_changes
    message = _message_before_media_relay(request)
    # a copy of the current header changes
    changes = None if changes is None else changes.copy_with_headers_removed(())
    referred_uri, forwarding.uri_from_3xx_or_refer = forwarding.uri_from_3xx_or_refer, new_uri
    request.forwarded_by = user_for_aor(request.worker, owner)
    _record_forwarding_user(request, owner)
    forwarding.header_changes().add(b"Diversion", diversion_header)
    request.set_request_uri(new_uri)
    request.fallback_response_status, was_tracked = 0, request.dialog is not None
    earlier_branches = [] if request.fork is None else [*request.fork.branches]
    try:
        assert request.policy is not None
        await fetch_bindings_of_new_uri(request)
        await request.policy(request)
        if not was_tracked:  # the policy may have begun to track the call only now
            _record_forwarding_user(request, owner)
        outcome = request.outcome
        if outcome is None or outcome is previous_outcome:
            outcome = _outcome_without_forwarding(request.fallback_response_status or 480)
        elif not outcome.status:
            await outcome
        # further redirects are billed to the new callee
        final_outcome = await follow_redirect(request, outcome, max_redirects)
    finally:
        request.forwarded_by, forwarding.uri_from_3xx_or_refer = forwarder, referred_uri
    if final_outcome.status >= 300:
        _expect_late_answers(request, earlier_branches)
        _record_forwarding_user(request, b"" if forwarder is None else forwarder.aor)
        request.set_request_uri(uri)
        forwarding.pending_header_changes, forwarding.message = changes, message
        # Rewritten headers stay in `originals`, because late responses still carry them.
        for header, value in [*forwarding.headers_before_rewrite.items()]:
            forwarding.rewrite_from_to_or_call_id(header, forwarding.header_changes().new_header_value(header) or value)
    return final_outcome


def _expect_late_answers(request: ProxyRequest, earlier_branches: list[Branch]) -> None:
    """Keep the forwarding user as the payer of the gateways that were called for it, because one may yet answer."""
    fork, dialog = request.fork, request.dialog
    if fork is None or dialog is None:
        return
    for branch in fork.branches:
        if branch.is_gateway and branch not in earlier_branches:
            request.worker.features[CallTracker].forks.late_answers.remember_attempt(fork, dialog, branch)


def _message_before_media_relay(request: ProxyRequest) -> Message:
    """Return the request as it was before the media relay rewrote its SDP. Changes that the policy
    made to the SDP are included.
    """
    fork, message = request.fork, request.forwarding.message
    if isinstance(fork, SdpRewritingFork) and message in fork.rewritten_offers.values():
        return fork.original_request
    return message


def _record_forwarding_user(request: ProxyRequest, user: bytes) -> None:
    """Store the forwarding user, to whom the call is billed, in the dialog record."""

    if request.dialog is not None:
        request.dialog.update_or_retry(Dialog.put_optional_field, FORWARDED_BY_FIELD, user)


def _next_redirect_uri(
    response: Message, phone: Target, called_uri: Uri, domains: Domains, visited: list[bytes]
) -> bytes:
    """Return the untried Contact URI with the highest q-value in a 3xx, or empty bytes.

    Many phones append their own host to the number that the user entered. That host is replaced by
    the domain of `called_uri`.
    """
    try:
        contacts = parse_contacts(response.headers(CONTACT))
        phone_host = parse_uri((phone.remote_binding or phone).uri).host
    except BadMessage:
        return b""
    for contact in sorted(
        contacts, key=lambda contact_value: contact_value.q if contact_value.q >= 0 else DEFAULT_Q, reverse=True
    ):
        try:
            uri = parse_uri(contact.uri.partition(b"?")[0])
            if uri.scheme == b"tel" or uri.host == phone_host:
                uri = parse_uri(uri_with(called_uri, uri.user, None, None))
            if domains.aor_key_for_uri(uri) not in visited:
                return uri.raw
        except (BadMessage, ValueError):
            continue
    return b""


def _diversion_for_redirect(called_uri: Uri, response: Message) -> bytes:
    """Build the Diversion header value (RFC 5806) with the forwarding user and the reason."""
    match = _REASON_PARAM_PATTERN.search(b",".join(response.named(b"Diversion")))
    return diversion_value(called_uri.raw, match[1].lower() if match else b"unconditional")


def diversion_value(diverter: bytes, reason: bytes) -> bytes:
    """Build a Diversion header value (RFC 5806) for a forwarded or transferred call."""
    return b"<%b>;reason=%b;counter=1" % (diverter, reason)


def _find_redirector_and_suppress_3xx(fork: Fork | None, first_branch: int) -> Target | None:
    """Return the registered phone that sent the 3xx to be followed. As a side effect, the status of
    every branch that got a 3xx is changed to 480.

    Changing the status keeps any redirect from reaching the caller. Only branches from index
    `first_branch` on are candidates.

    The result is None if the 3xx was already followed. It is also None if the 3xx did not come from
    a registered phone, because the forwarding user is then unknown.
    """
    if fork is None:
        return None
    best = fork.best_failed_branch(first_branch)
    is_redirect = 300 <= best.status < 400
    for branch in fork.branches:
        if 300 <= branch.status < 400:
            branch.status, branch.response = 480, None
    return best.target if is_redirect and best.target.aor else None


def _outcome_without_forwarding(status: int) -> RelayFuture:
    """Return the result of a request that was not forwarded: a `RelayFuture` that a policy can
    await and that already has the final status code `status`.
    """
    outcome = RelayFuture()
    outcome.end(status)
    return outcome
