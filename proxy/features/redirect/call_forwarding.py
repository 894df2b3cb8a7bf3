"""Call forwarding: `request.forward()`, and following the 3xx of a registered phone (RFC 3261 §8.1.3.4)."""

from __future__ import annotations

import re
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote_to_bytes

from proxy.core.branch import Branch
from proxy.core.fork import Fork
from proxy.core.relay_future import RelayFuture
from proxy.dialog.billing.rejection_sources import REJECTED_BY_AUTHENTICATION, REJECTED_BY_POLICY
from proxy.errors import BadMessage
from proxy.features.access.payers import user_for_aor
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.emergency_calls import is_emergency_number_for
from proxy.features.caller_id.evidence import account_uri, user_uri
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.profiles import track_call
from proxy.features.redirect.diversion import REASON_PATTERN, count_forwards, diversion_value, read_redirect_reason
from proxy.features.redirect.forward_record import Forward, ForwardRecord
from proxy.features.redirect.loops import admit_forward
from proxy.features.sql_location.on_demand import fetch_bindings_of_new_uri
from proxy.limits import causes
from proxy.limits.bounds import MAX_FORWARDS_PER_CALL
from proxy.registrar.domains import Domains
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message
from proxy.sip.uri import Uri, parse_uri, uri_with

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest
    from proxy.features.gateways.failover import GatewayResult

DEFAULT_MAX_FORWARDS_IN_A_ROW: Final = 5  # as in the policy API
DEFAULT_Q = 1_000  # q of a Contact without a q parameter, in thousandths
_VISUAL_SEPARATOR_PATTERN: Final = re.compile(rb"[-.() /]")  # RFC 3966 §3, and those that people type


def start_forward(
    request: ProxyRequest, number: bytes, user: bytes, reason: bytes, max_forwards: int
) -> Coroutine[Any, Any, RelayFuture | GatewayResult]:
    """Check the arguments of `request.forward()`, and return its coroutine. `user` is written as user@domain."""
    forward = make_forward(request, number, user, reason)
    _note_called_aor(request)
    return _forward(request, forward, max_forwards)


def make_forward(request: ProxyRequest, number: bytes, user: bytes, reason: bytes) -> Forward:
    """Return the forward of `user` to `number`. Raise ValueError if an argument or the request is unsuitable."""
    if request.method != "INVITE" or request.in_dialog:
        raise ValueError("only an initial INVITE can be forwarded")
    if not number or not REASON_PATTERN.fullmatch(reason):
        raise ValueError('forward() needs a number, and a reason of lower-case letters such as "user-busy"')
    return Forward(user, parse_uri(user_uri(number, user.rpartition(b"@")[2])), reason, account_uri(user))


async def route_in_parallel(forward: Forward, max_forwards: int, request: ProxyRequest) -> None:
    """Route the copy of a request that a parallel forward has. Nothing needs to be undone if that fails."""
    parallel_forward = request.parallel_forward
    status = await _find_refusal(request, forward, _note_called_aor(request), max_forwards)
    if not status:
        _address_to_target(request, forward)
        status = (await follow_redirect(request, await _run_policy(request), max_forwards)).status
    parallel_forward.status = status


def _address_to_target(request: ProxyRequest, forward: Forward) -> None:
    """Make a request a call of the forwarding user to the target."""
    request.forwarded_by = user_for_aor(request.worker, forward.user)
    request.forwarding.uri_from_3xx_or_refer = forward.target.raw
    request.forwarding.header_changes().add_first(b"Diversion", diversion_value(forward.diverter, forward.reason))
    request.set_request_uri(forward.target.raw)


async def follow_redirect(
    request: ProxyRequest, outcome: RelayFuture | GatewayResult, max_redirects: int
) -> RelayFuture | GatewayResult:
    """Forward a call to the Contact of a registered phone's 3xx response, and return the new
    outcome. This implements `request.follow_redirect()`.

    Any other `outcome` than a 3xx is returned unchanged. The result is 480 if the 3xx did not come
    from a registered phone, has no untried Contact, or would exceed `max_redirects`.
    """
    if not 300 <= outcome.status < 400 or outcome.response is None:
        return outcome
    return await forward_to_contact(request, outcome.response, request.branch_count_before_last_relay, max_redirects)


async def forward_to_contact(
    request: ProxyRequest, response: Message, first_branch: int, max_redirects: int
) -> RelayFuture | GatewayResult:
    """Forward a call as a 3xx asks, which is the best response of the branches from index `first_branch` on."""
    phone = _find_redirector_and_suppress_3xx(request.fork, first_branch)
    called_uri, visited = request.uri, _note_called_aor(request)
    best_uri = b""
    if phone is not None and len(visited) <= max_redirects:
        best_uri = _next_redirect_uri(response, phone, called_uri, request.worker.registrar.rules.domains, visited)
    if phone is None or not best_uri:
        return _outcome_without_forwarding(480)
    forward = Forward(phone.aor, parse_uri(best_uri), read_redirect_reason(response), _in_domain_of(phone, called_uri))
    return await _forward(request, forward, max_redirects)


def _in_domain_of(phone: Target, called_uri: Uri) -> bytes:
    """Return the called number in the domain of the user who has it, because a caller dials it in its own."""
    domain = phone.aor.rpartition(b"@")[2]
    is_elsewhere = called_uri.is_sip and called_uri.host != domain and b":" not in domain
    return uri_with(called_uri, None, domain, None) if is_elsewhere else called_uri.raw


def _note_called_aor(request: ProxyRequest) -> list[bytes]:
    """Add the Request-URI to the AoRs from which the call has been forwarded, and return those."""
    visited = request.aors_tried_in_redirects
    if visited is None:
        visited = request.aors_tried_in_redirects = []
    visited.append(request.worker.registrar.rules.domains.aor_key_for_uri(request.uri))
    return visited


async def _forward(request: ProxyRequest, forward: Forward, max_forwards: int) -> RelayFuture | GatewayResult:
    """Forward a call unless that must be refused, and return the outcome."""
    visited = request.aors_tried_in_redirects or []
    if request.final_status or request.cancelled:
        return _outcome_without_forwarding(request.final_status or 487)
    if request.fork is None and request.dialog is None and CallTracker in request.worker.features:
        track_call(request)  # so that the payer is stored before the first branch is sent
    record = ForwardRecord(request, forward, len(visited))
    outcome: RelayFuture | GatewayResult
    if len(visited) > MAX_FORWARDS_PER_CALL or record.is_new_in_replay():
        outcome = _outcome_without_forwarding(480)
    elif status := await _find_refusal(request, forward, visited, max_forwards):
        record.refuse(status)
        outcome = _outcome_without_forwarding(status)
    else:
        outcome = await _route_forwarded(request, forward, record, max_forwards)
    if outcome.status >= 300:
        # If no branch was sent and the policy does nothing else, the caller must not learn the reason.
        request.fallback_response_status = 480
        request.rejected_by = request.rejected_by or (REJECTED_BY_POLICY if request.fork is None else b"")
    return outcome


async def _find_refusal(request: ProxyRequest, forward: Forward, visited: list[bytes], max_forwards: int) -> int:
    """Return the status with which a forward is refused whatever the policy says; 0 if there is none."""
    worker = request.worker
    is_loop = worker.registrar.rules.domains.aor_key_for_uri(forward.target) in visited
    if is_loop or count_forwards(request.forwarding) >= max_forwards:
        return 480
    matcher = worker.emergency_call_matcher
    if matcher.has_emergency_request_uri(request.message):  # an emergency centre may pass its calls on
        return 0
    number = _VISUAL_SEPARATOR_PATTERN.sub(b"", unquote_to_bytes(matcher.dialled_number(forward.target)))
    if is_emergency_number_for(worker, user_for_aor(worker, forward.user), number):
        return 403
    auth = worker.features.get(Authentication)
    user = None if auth is None else auth.user_for_aor(forward.user)
    if (
        auth is not None
        and user is not None
        and (await auth.is_user_suspended(user) or await auth.is_user_removed(user))
    ):
        request.rejected_by, request.failure_cause = REJECTED_BY_AUTHENTICATION, causes.SUSPENDED_USER
        return 403
    return 0 if admit_forward(request, forward.user) else 480


async def _route_forwarded(
    request: ProxyRequest, forward: Forward, record: ForwardRecord, max_forwards: int
) -> RelayFuture | GatewayResult:
    """Run the policy for the target of a forward, as a call of the forwarding user.

    If the forwarded call fails, the request gets its previous Request-URI, headers, payer and dialog profiles back.
    """
    forwarding, forwarder = request.forwarding, request.forwarded_by
    uri, referred_uri = forwarding.request_uri, forwarding.uri_from_3xx_or_refer
    changes = forwarding.pending_header_changes
    message = forwarding.message if request.fork is None else request.fork.offered_request()
    # a copy of the current header changes
    changes = None if changes is None else changes.copy_with_headers_removed(())
    record.begin()
    _address_to_target(request, forward)
    was_tracked = request.dialog is not None
    earlier_branches = [] if request.fork is None else [*request.fork.branches]
    try:
        outcome = await _run_policy(request)
        if not was_tracked:  # the policy may have begun to track the call only now
            record.begin()
        # further redirects are billed to the new callee
        outcome = await follow_redirect(request, outcome, max_forwards)
    finally:
        request.forwarded_by, forwarding.uri_from_3xx_or_refer = forwarder, referred_uri
    if outcome.status >= 300:
        _expect_late_answers(request, earlier_branches)
        record.undo(outcome.status)
        request.set_request_uri(uri)
        forwarding.pending_header_changes, forwarding.message = changes, message
        # Rewritten headers stay in `originals`, because late responses still carry them.
        for header, value in [*forwarding.headers_before_rewrite.items()]:
            forwarding.rewrite_from_to_or_call_id(header, forwarding.header_changes().new_header_value(header) or value)
    return outcome


async def _run_policy(request: ProxyRequest) -> RelayFuture | GatewayResult:
    """Run the policy once more, and return the outcome of its last relay, or else its response."""
    previous_outcome, request.fallback_response_status = request.outcome, 0
    assert request.policy is not None
    try:
        await fetch_bindings_of_new_uri(request)
        await request.policy(request)
    except BadMessage as error:  # such as a failed query, which would reject a call that is not forwarded
        request.fallback_response_status = error.status
    outcome = request.outcome
    if outcome is None or outcome is previous_outcome:
        return _outcome_without_forwarding(request.final_status or request.fallback_response_status or 480)
    if not outcome.status:
        await outcome
    return outcome


def _expect_late_answers(request: ProxyRequest, earlier_branches: list[Branch]) -> None:
    """Keep the forwarding user as the payer of the gateways that were called for it, because one may yet answer."""
    fork, dialog = request.fork, request.dialog
    if fork is None or dialog is None:
        return
    for branch in fork.branches:
        if branch.is_gateway and branch not in earlier_branches:
            request.worker.features[CallTracker].forks.late_answers.remember_attempt(fork, dialog, branch)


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
