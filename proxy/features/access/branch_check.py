"""The check of each branch of a command, such as an intercom call, against the owner of the phone that it reaches."""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_FORBIDDEN_REFER, REJECTED_FORBIDDEN_TARGET
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID
from proxy.features.access.actor import find_actor, find_sender
from proxy.features.access.commands import find_command, list_event_packages
from proxy.features.access.owner import find_owner
from proxy.features.access.permissions import NOBODY, Action, Actor, is_permitted
from proxy.features.auth.sender import authenticate
from proxy.features.policy_tools.auto_answer import remove_auto_answer_headers
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.features.toll_fraud.reporting import log_denied_request
from proxy.limits.counters import FORBIDDEN_REFERS, REQUESTS_TO_FORBIDDEN_TARGETS
from proxy.registrar.layout import TARGET_DENIED_AS_TOLL_FRAUD_FLAG
from proxy.registrar.lookup import Target
from proxy.sip.address import Address

_STATUS_FORBIDDEN: Final = 403


class Command(NamedTuple):
    """An action that all of `actors` must be permitted to do to each phone that a request reaches."""

    action: Action
    actors: set[Actor]


async def identify_command_sender(policy: PolicyHandler, request: ProxyRequest) -> None:
    """Run the policy for a request in an untracked dialog, after a local user has authenticated if it is a command."""
    is_command = request.has_own_route and find_command(request.message) is not None
    must_authenticate = is_command and request.is_from_us and find_sender(request.forwarding) == NOBODY
    if not must_authenticate or await authenticate(request, must_own_uri=False) is not None:
        await policy(request)


def prepare_branch_check(request: ProxyRequest) -> None:
    """Store in `forwarding.command` what a request would make a phone do, and for whom."""
    forwarding, action = request.forwarding, find_command(request.message)
    is_operators_call = request.is_transfer_invite and not forwarding.uri_from_3xx_or_refer
    if action is None or is_operators_call:
        forwarding.command = None
    elif request.is_transfer_invite:
        forwarding.command = Command(action, {find_actor(request)})
    else:  # a forwarding user chooses the phone, but the sender has written the request
        forwarding.command = Command(action, {find_actor(request), find_sender(forwarding)})


def check_branch(forwarding: ForwardingState, target: Target, address: Address) -> int:
    """Return 0 if a command may be sent to `address`, and otherwise 403. An intercom call becomes an ordinary call."""
    command: Command = forwarding.command
    if _is_checked_by_peer_node(forwarding, address):
        return 0
    for actor in command.actors:
        owner = find_owner(forwarding, target, address, actor)
        if owner is None or is_permitted(forwarding.worker.registrar.rules.domains, actor, command.action, owner):
            continue
        if command.action is Action.AUTO_ANSWER:
            _remove_auto_answer(forwarding, owner or address.hostport)
        elif not _may_be_presence_elsewhere(forwarding, target):
            return _deny(forwarding, target, owner or address.hostport)
    return 0


def _may_be_presence_elsewhere(forwarding: ForwardingState, target: Target) -> bool:
    """Return True for a SUBSCRIBE that may be meant for another provider, and reveals no calls if it is not."""
    is_subscribe = forwarding.command.action is Action.SUBSCRIBE
    return is_subscribe and not target.aor and b"dialog" not in list_event_packages(forwarding.message)


def _is_checked_by_peer_node(forwarding: ForwardingState, address: Address) -> bool:
    """Return True if a request comes from, or goes to, the node that has routed its dialog to a phone of this node."""
    if forwarding.dialog_id != PLACEHOLDER_DIALOG_ID:
        return False
    peers = forwarding.worker.features[GatewayAndTrustedAddresses].cluster_hosts
    return forwarding.source.host in peers or (address.host in peers and bool(forwarding.get_remaining_routes()))


def _remove_auto_answer(forwarding: ForwardingState, callee: bytes) -> None:
    if remove_auto_answer_headers(forwarding.header_changes()):
        source, call_id = forwarding.source.host, forwarding.message.call_id
        forwarding.worker.log.info("auto-answer removed", source=source, callee=callee, call_id=call_id)


def _deny(forwarding: ForwardingState, target: Target, recipient: bytes) -> int:
    is_refer = forwarding.command.action is Action.REFER
    forwarding.worker.counters.add(FORBIDDEN_REFERS if is_refer else REQUESTS_TO_FORBIDDEN_TARGETS, 1)
    target.uri_source_flags |= TARGET_DENIED_AS_TOLL_FRAUD_FLAG
    event = REJECTED_FORBIDDEN_REFER if is_refer else REJECTED_FORBIDDEN_TARGET
    log_denied_request(
        forwarding, event, _STATUS_FORBIDDEN, b"%b is not known to be in the sender's tenant" % recipient
    )
    return _STATUS_FORBIDDEN
