"""The check of each branch of a command, such as an intercom call, against the owner of the phone that it reaches."""

from __future__ import annotations

import re
from hmac import compare_digest
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from proxy.core.context import WorkerContext
from proxy.core.default_checks import DefaultChecks
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_FORBIDDEN_REFER, REJECTED_FORBIDDEN_TARGET
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID
from proxy.features.access.actor import find_actor, find_sender
from proxy.features.access.commands import find_command, list_event_packages
from proxy.features.access.owner import find_owner
from proxy.features.access.permissions import NOBODY, Action, Actor, is_permitted
from proxy.features.access.tenants import has_several_tenants
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.sender import authenticate
from proxy.features.policy_tools.auto_answer import remove_auto_answer_headers
from proxy.features.toll_fraud.destinations import is_trusted_source
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.features.toll_fraud.reporting import log_denied_request
from proxy.limits.counters import FORBIDDEN_REFERS, REQUESTS_TO_FORBIDDEN_TARGETS
from proxy.registrar.layout import TARGET_DENIED_AS_TOLL_FRAUD_FLAG
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.headers import parse_routes
from proxy.sip.uri import Uri, parse_uri

_STATUS_FORBIDDEN: Final = 403
_INTERCOM_PARAMETER: Final = re.compile(rb";intercom\b", re.IGNORECASE)


class Command(NamedTuple):
    """An action that all of `actors` must be permitted to do to each phone that a request reaches.

    `exempt` has the users and addresses to which the request may go anyway, because they are in the call that it names.
    """

    action: Action
    actors: set[Actor]
    exempt: frozenset[bytes] = frozenset()


def is_table_enforced(worker: WorkerContext) -> bool:
    """Return False for a policy without the default checks, which decides by itself if there is one tenant."""
    return DefaultChecks in worker.features or has_several_tenants(worker.registrar.rules.domains)


async def identify_command_sender(policy: PolicyHandler, request: ProxyRequest) -> None:
    """Run the policy for a request in an untracked dialog, after a local user has authenticated if it is a command."""
    is_command = request.has_own_route and find_command(request.message) is not None
    must_authenticate = is_command and request.is_from_us and find_sender(request.forwarding) == NOBODY
    if not must_authenticate or await authenticate(request, must_own_uri=False) is not None:
        await policy(request)


def list_actors(request: ProxyRequest) -> set[Actor]:
    """Return those who answer for a request. A forwarding user chooses the phone, but the sender writes the request."""
    if request.is_transfer_invite:
        return {find_actor(request)}
    return {find_actor(request), find_sender(request.forwarding)}


def prepare_branch_check(request: ProxyRequest) -> None:
    """Store in `forwarding.command` what a request would make a phone do, and for whom."""
    forwarding, has_tenants = request.forwarding, has_several_tenants(request.worker.registrar.rules.domains)
    action = find_command(request.message, has_tenants and bool(forwarding.dialog_id))
    is_operators_call = request.is_transfer_invite and not forwarding.uri_from_3xx_or_refer
    forwarding.command = None if action is None or is_operators_call else [Command(action, list_actors(request))]
    if action is None and request.method == "NOTIFY" and not request.in_dialog:
        # A user must not set another tenant's MWI. Any other sender is trusted, or admitted by the policy.
        forwarding.command = [Command(Action.NOTIFY, {actor for actor in list_actors(request) if actor.aor})]


def check_branch(forwarding: ForwardingState, target: Target, address: Address) -> int:
    """Return 0 if a command may be sent to `address`, and otherwise 403. An intercom call becomes an ordinary call."""
    if _is_checked_by_peer_node(forwarding, address):
        return 0
    commands: list[Command] = forwarding.command
    for command in commands:
        for actor in command.actors:
            owner = find_owner(forwarding, target, address, actor)
            if owner is None or (owner or address.hostport) in command.exempt:
                continue
            if is_permitted(forwarding.worker.registrar.rules.domains, actor, command.action, owner):
                continue
            if command.action is Action.AUTO_ANSWER:
                _remove_auto_answer(forwarding, owner or address.hostport)
            elif command.action is not Action.SUBSCRIBE or not _is_subscription_at_server(forwarding, target, address):
                return _deny(forwarding, target, command.action, owner or address.hostport)
    return 0


def check_intercom_uri(forwarding: ForwardingState, target: Target, address: Address) -> int:
    """Return 403 if a branch's URI asks another tenant's phone to answer by itself, and otherwise 0."""
    worker, domains = forwarding.worker, forwarding.worker.registrar.rules.domains
    if forwarding.message.to_tag or not _INTERCOM_PARAMETER.search(unquote_to_bytes(target.uri)):
        return 0
    if Authentication not in worker.features or not is_table_enforced(worker):
        return 0
    actor = NOBODY if forwarding.uri_from_3xx_or_refer else find_sender(forwarding)  # a 3xx or a REFER has named it
    owner = find_owner(forwarding, target, address, actor)
    if owner is None or (owner and target.aor) or is_permitted(domains, actor, Action.AUTO_ANSWER, owner):
        return 0  # the second case is a phone that has registered this URI itself
    return _deny(forwarding, target, Action.AUTO_ANSWER, owner or address.hostport)


def _is_subscription_at_server(forwarding: ForwardingState, target: Target, address: Address) -> bool:
    """Return True for a SUBSCRIBE to a trusted address, such as a conference focus, that reveals no user's calls."""
    is_server = (
        not target.aor and is_trusted_source(forwarding.worker, address) and not forwarding.get_remaining_routes()
    )
    return is_server and b"dialog" not in list_event_packages(forwarding.message)


def _is_checked_by_peer_node(forwarding: ForwardingState, address: Address) -> bool:
    """Return True if a request comes from, or goes to, the node that has routed its dialog to a phone of this node."""
    if forwarding.dialog_id != PLACEHOLDER_DIALOG_ID:
        return False
    peers = forwarding.worker.features[GatewayAndTrustedAddresses].cluster_hosts
    return forwarding.source.host in peers or (address.host in peers and not _may_be_passed_again(forwarding))


def _may_be_passed_again(forwarding: ForwardingState) -> bool:
    """Return True if the next node might also find a placeholder, whose signature is valid on every node."""
    uris = [parse_uri(route.uri) for route in parse_routes(forwarding.get_remaining_routes())]
    if parse_uri(forwarding.request_uri).param(b"did") == PLACEHOLDER_DIALOG_ID:
        return True
    if uris and uris[0].param(b"did") != PLACEHOLDER_DIALOG_ID and _is_signed(forwarding, uris[0]):
        return False
    return any(uri.param(b"did") == PLACEHOLDER_DIALOG_ID for uri in uris)


def _is_signed(forwarding: ForwardingState, route: Uri) -> bool:
    signer, message = forwarding.worker.branch_and_route_signer, forwarding.message
    dialog_id = route.param(b"did") or b""
    signatures = [
        signer.sign_record_route(message.call_id, tag, dialog_id) for tag in (message.from_tag, message.to_tag)
    ]
    return any(compare_digest(route.param(b"k") or b"", signature) for signature in signatures)


def _remove_auto_answer(forwarding: ForwardingState, callee: bytes) -> None:
    if remove_auto_answer_headers(forwarding.header_changes()):
        source, call_id = forwarding.source.host, forwarding.message.call_id
        forwarding.worker.log.info("auto-answer removed", source=source, callee=callee, call_id=call_id)


def _deny(forwarding: ForwardingState, target: Target, action: Action, recipient: bytes) -> int:
    is_refer = action is Action.REFER
    forwarding.worker.counters.add(FORBIDDEN_REFERS if is_refer else REQUESTS_TO_FORBIDDEN_TARGETS, 1)
    target.uri_source_flags |= TARGET_DENIED_AS_TOLL_FRAUD_FLAG
    event = REJECTED_FORBIDDEN_REFER if is_refer else REJECTED_FORBIDDEN_TARGET
    log_denied_request(
        forwarding, event, _STATUS_FORBIDDEN, b"%b is not known to be in the sender's tenant" % recipient
    )
    return _STATUS_FORBIDDEN
