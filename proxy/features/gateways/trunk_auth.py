"""Trunk authentication: responding to a gateway's digest challenge (RFC 3261 §22).

The request is resent with the trunk's credentials and a higher CSeq, and later requests of the
dialog are shifted to match. The original sender sees neither the challenge nor an authentication
failure.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from proxy.constants import DIALOG_FORMING_METHODS
from proxy.core.branch import Branch, replace_response_with_503
from proxy.core.context import WorkerContext
from proxy.core.cseq import first_cseq_offset, increase_cseq
from proxy.core.fork import Fork, ForkResultHandler
from proxy.core.forwarding import ForwardingState
from proxy.core.policy_errors import should_log_nth_error
from proxy.core.targets import target_for_request_uri
from proxy.dialog.legs.cseq_shift import allocate_cseq
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from proxy.dialog.validation import Validity, validate_in_dialog_request
from proxy.gateways.gateway import Gateway
from proxy.registrar.lookup import Target
from proxy.shm.named_values import NameValuePairs
from proxy.sip.address import Address
from proxy.sip.digest_client import AUTH_HEADERS_BY_STATUS, DigestClient

if TYPE_CHECKING:
    from proxy.features.gateways.gateway_sets import Gateways


def can_retry_with_credentials(gateway: Gateway, branch: Branch) -> bool:
    """Return True if a branch ended with a challenge and its gateway has credentials."""
    has_credentials = len(gateway.username) > 0
    return has_credentials and branch.response is not None and branch.status in AUTH_HEADERS_BY_STATUS


class TrunkAuthentication:
    """The digest authentication state of one request towards one gateway."""

    def __init__(
        self, worker_gateways: Gateways, forwarding_state: ForwardingState, gateway: Gateway, target: Target
    ) -> None:
        self.worker_gateways = worker_gateways
        self.forwarding = forwarding_state
        self.gateway = gateway
        self.target = target
        self.credentials = b""  # the header lines that the last attempt added to the target
        self.digest_client = DigestClient(gateway.username, gateway.password)

    def prepare_retry(self, branch: Branch) -> bool:
        """Prepare a request that a gateway has challenged for resending with the trunk's credentials.

        The request also gets a new CSeq. Return False if the gateway has already rejected the
        credentials.
        """
        response = branch.response
        if response is None or not self.digest_client.accept_challenge(response):
            return False
        replace_response_with_503(branch)
        forwarding, gateways = self.forwarding, self.worker_gateways
        message = forwarding.message
        method, body = message.method.encode(), message.body
        cnonce = new_cnonce(gateways.random_float_function)
        lines = self.digest_client.authorization_headers(method, self.target.uri, cnonce, body)
        self.target.headers = self.target.headers.removesuffix(self.credentials) + lines
        self.credentials = lines
        cseq = self._choose_cseq_for_retry()
        if cseq != message.cseq or forwarding.original_cseq:
            increase_cseq(forwarding, cseq - message.cseq)
        return True

    def restore_original_cseq(self) -> None:
        """Restore the request's original CSeq, so that it can be sent to another gateway."""
        if self.forwarding.original_cseq:
            increase_cseq(self.forwarding, first_cseq_offset(self.forwarding))

    def _choose_cseq_for_retry(self) -> int:
        """Return the CSeq with which to resend the request with credentials (RFC 3261 §22.2).

        The CSeq stays unchanged if there is no tracked dialog that could renumber the later
        requests to match.
        """
        forwarding, message = self.forwarding, self.forwarding.message
        dialog = forwarding.dialog
        if dialog is not None and dialog.has_leg():
            return dialog.recipient().update(allocate_cseq, message.cseq) or message.cseq
        is_last = message.to_tag and message.method == "BYE"
        is_standalone = not message.to_tag and message.method not in DIALOG_FORMING_METHODS
        has_dialog = dialog is not None
        challenges = self.digest_client.challenge_count if is_last or is_standalone or has_dialog else 0
        return message.cseq + first_cseq_offset(forwarding) + challenges


class _InDialogAuthRetry(ForkResultHandler):
    """The handler that resends an in-dialog request with trunk credentials after a challenge.

    It temporarily receives the results of the request's fork in place of the original
    `ForkResultHandler`, and passes on every result other than a challenge.
    """

    def __init__(self, fork_owner: ForkResultHandler, trunk_auth: TrunkAuthentication) -> None:
        self.fork_owner = fork_owner
        self.trunk_auth = trunk_auth

    def on_all_branches_failed(self, fork: Fork, now: float) -> None:
        """Resend the in-dialog request with trunk credentials after a 401 or 407. Pass any other
        failure on to the fork's original handler.
        """
        branch = fork.branches[-1]
        credentials = self.trunk_auth
        if can_retry_with_credentials(credentials.gateway, branch):
            if fork.cancelled:
                replace_response_with_503(branch)
            elif credentials.prepare_retry(branch):
                fork.forward_to_target(credentials.target, now)
                return
            else:
                worker, status = fork.worker, branch.status
                credentials.worker_gateways.state_table.count_failure(credentials.gateway.state_table_row, status)
                on_credentials_rejected(worker, credentials.worker_gateways, credentials.gateway, branch)
        fork.owner = self.fork_owner
        self.fork_owner.on_all_branches_failed(fork, now)

    def on_fork_succeeded(self, fork: Fork, now: float) -> None:
        """Pass the 2xx result of the in-dialog request on to the fork's original handler."""
        self.fork_owner.on_fork_succeeded(fork, now)


def retry_with_trunk_auth(gateways: Gateways, fork_owner: ForkResultHandler, fork: Fork, now: float) -> bool:
    """Resend an in-dialog request with trunk credentials after a gateway has challenged it. Return
    False if the failure is not such a challenge.
    """
    branch: Branch = fork.branches[-1]
    worker, client = fork.worker, branch.client_transaction
    if branch.status not in AUTH_HEADERS_BY_STATUS or branch.response is None:
        return False
    if client is None:
        return False
    dialog = fork.forwarding.dialog
    listener: Address = worker.server_identity.listeners[client.listener]
    profiles: NameValuePairs = []
    if dialog is not None and dialog.from_caller and _follows_dialog_route(fork.forwarding, branch.target):
        profiles = dialog.profiles()
    gateway = find_gateway_of_call_leg(gateways, profiles, client.address, listener.hostport)
    if gateway is None or not gateway.username:
        return False
    fork.owner = _InDialogAuthRetry(fork_owner, TrunkAuthentication(gateways, fork.forwarding, gateway, branch.target))
    fork.owner.on_all_branches_failed(fork, now)
    return True


def _follows_dialog_route(forwarding_state: ForwardingState, target: Target) -> bool:
    """Return True if an in-dialog request is sent to the remote target and along the route set
    stored for its dialog. Return False if its sender or the policy has directed it elsewhere.
    """
    dialog = forwarding_state.dialog
    if dialog is None or not dialog.recipient().contact:
        return False
    validity = validate_in_dialog_request(
        dialog, forwarding_state.message, target.uri, forwarding_state.get_remaining_routes()
    )
    dialog_target = target_for_request_uri(forwarding_state)
    routes = [(item.received, item.path, item.next_hop) for item in (target, dialog_target)]
    return validity in (Validity.VALID, Validity.BAD_CSEQ) and routes[0] == routes[1]


def find_gateway_of_call_leg(
    gateways: Gateways, profiles: NameValuePairs, address: Address, socket: bytes
) -> Gateway | None:
    """Return the gateway on one leg of a call, or None if that party is not a gateway.

    The gateway that the call was routed to is named in the call's dialog `profiles`; any other is
    found by `address`.
    """
    gateway_name = dict(profiles).get(GATEWAY_CALLS_PROFILE, b"").decode()
    gateway: Gateway | None = gateways.gateway(gateway_name) or gateways.index_by_source_address.find_gateway(
        address, socket
    )
    return gateway


def on_credentials_rejected(worker: WorkerContext, gateways: Gateways, gateway: Gateway, branch: Branch) -> None:
    """Log that a gateway rejected the trunk credentials, and fail its branch with 503."""
    count = gateways.state_table.failures_by_code(gateway.state_table_row).get(branch.status, 1)
    if should_log_nth_error(count):
        worker.log.warning("gateway refuses our login", gateway=gateway.name, status=branch.status, times=count)
    replace_response_with_503(branch)


def new_cnonce(random_float: Callable[[], float]) -> bytes:
    """Return a random client nonce (cnonce)."""
    return b"%016x" % int(random_float() * 2**64)
