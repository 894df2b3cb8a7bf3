"""The rules for who may send a REFER when `[auth]` is enabled.

A REFER costs its receiver money: a phone places the new call with its owner's credentials, and a
gateway bills it to the provider. So the sender must be a gateway, a trusted address or a local
user, and a user may send a REFER only to phones of the same domain.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_FORBIDDEN_REFER
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID
from proxy.dialog.view import Party
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.sender import authenticate
from proxy.features.toll_fraud.destinations import is_dialog_record_missing, is_trusted_source
from proxy.features.toll_fraud.parties import are_in_same_tenant, initial_host_of, verified_aor
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses, normalize_host_of_address
from proxy.features.toll_fraud.reporting import log_denied_request
from proxy.limits.counters import FORBIDDEN_REFERS
from proxy.registrar.lookup import Target

STATUS_FORBIDDEN: Final = 403
REASON_UNKNOWN_SENDER: Final = b"the sender is neither a local user nor trusted"
_REASON_UNKNOWN_DIALOG: Final = b"the dialog is not known"
_REASON_OTHER_DOMAIN: Final = b"the recipient belongs to another domain"


async def identify_refer_sender(policy: Callable[[Any], Coroutine[Any, Any, None]], request: ProxyRequest) -> None:
    """Identify the user who sent an in-dialog REFER, then run the policy.

    The user is stored in `forwarding.authenticated_caller`. The From and To tags say which party of
    the dialog is the sender. However, each party knows both tags and could pose as the other. The
    tags are therefore trusted only if the REFER comes from that party's host. Otherwise the REFER
    is challenged if its From has a local domain.
    """
    forwarding: ForwardingState = request.forwarding
    if not may_refer_without_authentication(forwarding) and not _is_checked_by_peer_node(forwarding):
        dialog = request.dialog
        transfer_state = None if dialog is None else dialog.transfer
        sender = _find_sender(forwarding)
        # a worker accepted this REFER before it crashed
        if transfer_state is not None and transfer_state.refer_request == request.message.data:
            forwarding.authenticated_caller = b"@".join(transfer_state.billed_user.split(b"\0")[::2])
        elif sender is not None and _is_sent_by(forwarding, sender) and (aor := verified_aor(request.worker, sender)):
            forwarding.authenticated_caller = aor
        elif request.is_from_us and await authenticate(request, must_own_uri=False) is None:
            return
    await policy(request)


def _is_sent_by(forwarding_state: ForwardingState, sender: Party) -> bool:
    """Return True if an in-dialog request really comes from the host of `sender`.

    `sender` is the party of the dialog that the request's From and To tags identify as its sender.
    """
    # a callee can copy the caller's tag
    has_direction = forwarding_state.message.from_tag != forwarding_state.message.to_tag
    return has_direction and initial_host_of(sender) == normalize_host_of_address(forwarding_state.source)


def _is_checked_by_peer_node(forwarding_state: ForwardingState) -> bool:
    """Return True if another cluster node is responsible for checking this REFER.

    That node tracks the dialog, and the request has passed it or will pass it.
    """
    if forwarding_state.dialog_id != PLACEHOLDER_DIALOG_ID:
        return False
    return (
        not forwarding_state.is_sent_by_caller
        or forwarding_state.source.host in forwarding_state.worker.features[GatewayAndTrustedAddresses].cluster_hosts
    )


def may_refer_without_authentication(forwarding_state: ForwardingState) -> bool:
    """Return True if a REFER's sender need not be a known user: it is trusted, or `[auth]` is off."""
    return Authentication not in forwarding_state.worker.features or is_trusted_source(
        forwarding_state.worker, forwarding_state.source
    )


def _find_sender(forwarding_state: ForwardingState) -> Party | None:
    """Return the sender of an in-dialog request; None if it has no dialog record."""
    observer = forwarding_state.worker.features.dialog_observer
    dialog = None if observer is None or not forwarding_state.message.to_tag else observer.find_dialog(forwarding_state)
    return None if dialog is None or not dialog.has_leg() else dialog.sender()


def refer_denial_reason(forwarding_state: ForwardingState, targets: list[Target] | None) -> bytes:
    """Return the reason for rejecting a REFER, or b"" if it may be relayed. `targets` are its
    destinations, or None if it follows its route set.
    """
    if may_refer_without_authentication(forwarding_state) or _is_checked_by_peer_node(forwarding_state):
        return b""
    if not forwarding_state.authenticated_caller:
        return REASON_UNKNOWN_SENDER
    sender = _find_sender(forwarding_state)
    if sender is None and is_dialog_record_missing(forwarding_state):
        return _REASON_UNKNOWN_DIALOG
    recipients = [target.aor for target in targets or ()] + (
        [verified_aor(forwarding_state.worker, sender.other)] if sender else []
    )
    if all(
        are_in_same_tenant(forwarding_state.worker, forwarding_state.authenticated_caller, aor)
        for aor in recipients
        if aor
    ):
        return b""
    return _REASON_OTHER_DOMAIN


def reject_refer_if_unauthorized(request: ProxyRequest, targets: list[Target] | None) -> None:
    """Reject a REFER that the policy is about to relay, unless its sender may send it."""
    forwarding: ForwardingState = request.forwarding
    # a user must not address an out-of-dialog REFER to a gateway either
    if not request.in_dialog and not may_refer_without_authentication(forwarding):
        forwarding.uri_from_3xx_or_refer = request.message.request_uri
    reason = refer_denial_reason(forwarding, targets)
    if reason and not request.final_status:
        reject_refer(request, reason)


def reject_refer(request: ProxyRequest, reason: bytes) -> None:
    """Respond 403 to a REFER, and log and count it."""
    request.worker.counters.add(FORBIDDEN_REFERS, 1)
    log_denied_request(request.forwarding, REJECTED_FORBIDDEN_REFER, STATUS_FORBIDDEN, reason)
    request.reject(STATUS_FORBIDDEN)
