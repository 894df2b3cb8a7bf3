"""The hooks that check each forwarded request against the table of permissions, whatever the policy is.

This module only selects the few requests that need a check; branch_check.py, refer.py and replaces.py decide.
"""

from __future__ import annotations

from functools import partial

import cython

from proxy.core.default_checks import DefaultChecks
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.core.request import ServerRequest
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID
from proxy.features.access.actor import find_verified_sending_leg
from proxy.features.access.branch_check import (
    check_branch,
    check_intercom_uri,
    identify_command_sender,
    is_table_enforced,
    prepare_branch_check,
)
from proxy.features.access.mailbox import check_mailbox_branch, is_about_mailbox, restore_mailbox
from proxy.features.access.refer import identify_refer_sender, reject_refer_if_unauthorized
from proxy.features.access.replaces import check_referenced_calls
from proxy.features.access.tenants import has_several_tenants
from proxy.features.access.transit import find_restricted_role
from proxy.features.auth.authentication import Authentication
from proxy.features.toll_fraud.destinations import is_dialled_number, mark_target_as_senders_choice
from proxy.features.topology_hiding.dialog_references import find_referenced_party, is_refer, may_reference_dialog
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.header_ids import EVENT, REPLACES
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.sip.grammar import find_byte


class AccessGuard(Feature):
    """Keeps a request from controlling phones and calls that its actor has no right to. It needs `[auth]`."""

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Return the handler for an in-dialog request. For a command, it first identifies the sender."""
        message, worker = forwarding_state.message, forwarding_state.worker
        if is_refer(message):
            return partial(identify_refer_sender, policy)
        if len(forwarding_state.dialog_id) > 0 or not _may_be_command(message):
            return policy
        if worker.features.get(Authentication) is None or not has_several_tenants(worker.registrar.rules.domains):
            return policy
        return partial(identify_command_sender, policy)

    def before_relay(self, request: ProxyRequest, targets: list[Target] | None) -> None:
        """Reject a request whose actor may not send it, or have its branches checked once they are resolved."""
        received: ServerRequest = request
        forwarding, message = received.forwarding, received.message
        may_replace = forwarding.is_invite and may_reference_dialog(message)
        if not (may_replace or _may_be_command(message)):
            return
        if received.is_from_peer_node or received.worker.features.get(Authentication) is None:
            return
        if is_refer(message):
            reject_refer_if_unauthorized(request, targets)
        if _has_mailbox_check(forwarding):
            restore_mailbox(request)
        if _needs_check(request):
            prepare_branch_check(request)
            if may_replace and is_table_enforced(received.worker):
                check_referenced_calls(request)

    def on_relay_without_explicit_target(
        self, forwarding_state: ForwardingState, target: Target, has_own_route: bool
    ) -> None:
        """Keep a user from bypassing the policy's barring and limits by dialling a number at a gateway's address."""
        if forwarding_state.is_invite and not has_own_route and _dials_number_elsewhere(forwarding_state):
            mark_target_as_senders_choice(forwarding_state, target)

    def check_destination(
        self, forwarding_state: ForwardingState, target: Target, address: Address, is_from_dns: bool
    ) -> int:
        """Return 0 if a branch may be sent to `address`, and otherwise the status with which it fails."""
        if forwarding_state.is_invite and _has_parameter_with_i(target.uri):
            status = check_intercom_uri(forwarding_state, target, address)
            if status:
                return status
        if not forwarding_state.is_invite and _has_mailbox_check(forwarding_state):
            status = check_mailbox_branch(forwarding_state, target, address)
            if status:
                return status
        return 0 if forwarding_state.command is None else check_branch(forwarding_state, target, address)


def _needs_check(request: ProxyRequest) -> bool:
    """Return False if the policy decides on a request, or if it comes from a server that the policy has chosen."""
    forwarding = request.forwarding
    if has_several_tenants(request.worker.registrar.rules.domains):
        return True
    if not request.in_dialog:
        return request.forwarded_by is not None or is_table_enforced(request.worker)
    if request.method == "REFER" or not forwarding.dialog_id:  # refer.py leaves a REFER of a peer's call to the peer
        return forwarding.dialog_id == PLACEHOLDER_DIALOG_ID
    sender = find_verified_sending_leg(forwarding)
    if sender is None or not sender.is_gateway():  # which includes any server that the policy has chosen
        return True
    return request.method == "NOTIFY" and len(find_restricted_role(forwarding)) > 0


def _dials_number_elsewhere(forwarding: ForwardingState) -> bool:
    """Return True for a user's new call to a number at another host."""
    worker, uri = forwarding.worker, parse_uri(forwarding.request_uri)
    if not forwarding.authenticated_caller or DefaultChecks not in worker.features:
        return False
    is_elsewhere = not worker.server_identity.is_ours(uri) or len(forwarding.get_remaining_routes()) > 0
    return is_elsewhere and is_dialled_number(uri.user) and not _replaces_tracked_call(forwarding)


def _replaces_tracked_call(forwarding: ForwardingState) -> bool:
    """Return True for the INVITE of an attended transfer, which goes to the Contact of a party, such as a gateway."""
    replaces = forwarding.message.header(REPLACES)
    return replaces is not None and find_referenced_party(forwarding.worker, replaces) is not None


def _has_mailbox_check(forwarding: ForwardingState) -> bool:
    """Return True if a request belongs to an MWI subscription, and the server must keep that at its mailbox."""
    if not forwarding.message.has(EVENT) or Authentication not in forwarding.worker.features:
        return False
    return is_about_mailbox(forwarding) and is_table_enforced(forwarding.worker)


def _has_parameter_with_i(uri: bytes) -> bool:
    """Return False if a URI certainly has no parameter `intercom`. This is much faster than parsing it."""
    index = find_byte(uri, 0, len(uri), ord(";"))
    while 0 <= index < len(uri) - 1:
        if uri[index + 1] | 0x20 == ord("i") or uri[index + 1] == ord("%"):
            return True
        index = find_byte(uri, index + 1, len(uri), ord(";"))
    return False


def _may_be_command(request: Message) -> bool:
    """Return False if `find_command` would certainly find nothing. This is much faster."""
    data = request.data
    letter = data[request.start]
    if letter != ord("I") and letter != ord("U"):
        return letter == ord("N") or letter == ord("S") or is_refer(request)
    for index in range(request.header_count):
        if not request.header_id[index]:
            letter = data[request.name_start[index]] | 0x20
            if letter == ord("x") and data[request.name_start[index] + 1] == ord("-"):  # as in X-Auto-Answer
                letter = data[request.name_start[index] + 2] | 0x20
            if letter == ord("a") or letter == ord("c") or letter == ord("p"):
                return True
    return False
