"""The rules for who may send a REFER when `[auth]` is enabled.

A REFER costs its receiver money: a phone places the new call with its owner's credentials, and a
gateway bills it to the provider. So the sender must be a gateway, a trusted address or a local
user, and a user may send a REFER only to phones of the same tenant. branch_check.py verifies where it
really goes.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_FORBIDDEN_REFER
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID
from proxy.features.access.actor import find_sender, find_sending_leg, find_user_of_sending_leg
from proxy.features.access.parties import verified_aor
from proxy.features.access.permissions import Action, is_permitted
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.sender import authenticate
from proxy.features.toll_fraud.destinations import is_dialog_record_missing, is_trusted_source
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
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
        # a worker accepted this REFER before it crashed
        if transfer_state is not None and transfer_state.refer_request == request.message.data:
            forwarding.authenticated_caller = b"@".join(transfer_state.billed_user.split(b"\0")[::2])
        elif aor := find_user_of_sending_leg(forwarding):
            forwarding.authenticated_caller = aor
        elif request.is_from_us and await authenticate(request, must_own_uri=False) is None:
            return
    await policy(request)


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


def refer_denial_reason(forwarding_state: ForwardingState, targets: list[Target] | None) -> bytes:
    """Return the reason for rejecting a REFER, or b"" if it may be relayed. `targets` are its
    destinations, or None if it follows its route set.
    """
    worker = forwarding_state.worker
    if Authentication not in worker.features or _is_checked_by_peer_node(forwarding_state):
        return b""
    actor, leg = find_sender(forwarding_state), find_sending_leg(forwarding_state)
    if not actor.aor:
        return b"" if actor.is_trusted else REASON_UNKNOWN_SENDER
    if leg is None and is_dialog_record_missing(forwarding_state):
        return _REASON_UNKNOWN_DIALOG
    owners = [target.aor for target in targets or ()] + ([verified_aor(worker, leg.other)] if leg else [])
    is_allowed = all(is_permitted(worker.registrar.rules.domains, actor, Action.REFER, aor) for aor in owners if aor)
    return b"" if is_allowed else _REASON_OTHER_DOMAIN


def reject_refer_if_unauthorized(request: ProxyRequest, targets: list[Target] | None) -> None:
    """Reject a REFER that the policy is about to relay, unless its sender may send it."""
    forwarding: ForwardingState = request.forwarding
    # a user must not address an out-of-dialog REFER to a gateway either
    if not request.in_dialog and not may_refer_without_authentication(forwarding):
        forwarding.uri_from_3xx_or_refer = forwarding.addressed_uri
    reason = refer_denial_reason(forwarding, targets)
    if reason and not request.final_status:
        reject_refer(request, reason)


def reject_refer(request: ProxyRequest, reason: bytes) -> None:
    """Respond 403 to a REFER, and log and count it."""
    request.worker.counters.add(FORBIDDEN_REFERS, 1)
    log_denied_request(request.forwarding, REJECTED_FORBIDDEN_REFER, STATUS_FORBIDDEN, reason)
    request.reject(STATUS_FORBIDDEN)
