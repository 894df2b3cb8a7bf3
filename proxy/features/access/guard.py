"""The hooks that check each forwarded request against the table of permissions, whatever the policy is.

This module only selects the few requests that need a check; branch_check.py, refer.py and replaces.py decide.
"""

from __future__ import annotations

from functools import partial

from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.core.request import ServerRequest
from proxy.features.access.branch_check import check_branch, identify_command_sender, prepare_branch_check
from proxy.features.access.refer import identify_refer_sender, reject_refer_if_unauthorized
from proxy.features.access.replaces import reject_replaces_if_unauthorized
from proxy.features.access.tenants import has_several_tenants
from proxy.features.auth.authentication import Authentication
from proxy.features.topology_hiding.dialog_references import may_reference_dialog
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.message import Message


class AccessGuard(Feature):
    """Keeps a request from controlling the phones and calls of another tenant. It needs `[auth]`."""

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Return the handler for an in-dialog request. For a command, it first identifies the sender."""
        message, worker = forwarding_state.message, forwarding_state.worker
        if _is_refer(message):
            return partial(identify_refer_sender, policy)
        if len(forwarding_state.dialog_id) > 0 or not _may_be_command(message) or Authentication not in worker.features:
            return policy
        return (
            partial(identify_command_sender, policy) if has_several_tenants(worker.registrar.rules.domains) else policy
        )

    def before_relay(self, request: ProxyRequest, targets: list[Target] | None) -> None:
        """Reject a request whose actor may not send it, or have its branches checked once they are resolved."""
        received: ServerRequest = request
        forwarding, message = received.forwarding, received.message
        may_replace = forwarding.is_invite and may_reference_dialog(message)
        if not (may_replace or _may_be_command(message)):
            return
        if received.is_from_peer_node or Authentication not in received.worker.features:
            return
        if _is_refer(message):
            reject_refer_if_unauthorized(request, targets)
        if has_several_tenants(received.worker.registrar.rules.domains):
            prepare_branch_check(request)
            if may_replace:
                reject_replaces_if_unauthorized(request)
        elif len(forwarding.dialog_id) > 0 and received.in_dialog and not _is_refer(message):
            prepare_branch_check(request)  # the policy decides on all other requests of a single tenant

    def check_destination(
        self, forwarding_state: ForwardingState, target: Target, address: Address, is_from_dns: bool
    ) -> int:
        """Return 0 if a branch may be sent to `address`, and otherwise the status with which it fails."""
        return 0 if forwarding_state.command is None else check_branch(forwarding_state, target, address)


def _is_refer(request: Message) -> bool:
    """Return True if a request is a REFER. The first letter is compared first, for speed."""
    return request.data[request.start] == ord("R") and request.method == "REFER"


def _may_be_command(request: Message) -> bool:
    """Return False if `find_command` would certainly find nothing. This is much faster."""
    data = request.data
    letter = data[request.start]
    if letter != ord("I") and letter != ord("U"):
        return letter == ord("N") or letter == ord("S") or _is_refer(request)
    for index in range(request.header_count):
        if not request.header_id[index]:
            letter = data[request.name_start[index]] | 0x20
            if letter == ord("a") or letter == ord("c") or letter == ord("p"):
                return True
    return False
