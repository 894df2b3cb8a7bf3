"""Routing of ACKs by the policy, which `@sipherd.on_every_request(acks=True)` enables.

The core first does everything that does not depend on the destination, as for any other ACK. The
policy then gets the ACK as a request that already has its final response. So it gets neither a
response nor a transaction, and only `relay_ack` forwards it.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.core.default_target import find_default_target
from proxy.core.hooks import PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.core.relay_future import RelayFuture
from proxy.core.stateless import (
    forward_ack_without_policy,
    handle_unmatched_ack,
    notify_dialog_tracker_of_ack,
    send_stateless_request,
)
from proxy.limits.bounds import MAX_EXPECTED_FAILURE_ACKS
from proxy.limits.counters import REQUESTS_DROPPED
from proxy.registrar.lookup import Target
from proxy.sip.message import Message

_STATUS_FORWARDED: Final = 200
_STATUS_NOT_FORWARDED: Final = 500


class UnmatchedAckDispatcher:
    """Passes the ACKs that match no transaction to the policy."""

    def __init__(self) -> None:
        # hashes of the Via branches of INVITEs that failed without a transaction, oldest first
        self._failed_invite_branches: dict[int, None] = {}

    def on_stateless_response(self, response: Message, upstream_branch: bytes) -> None:
        """Remember a failure response that is forwarded after a worker crash or failover.

        Its ACK has the Via branch `upstream_branch` (RFC 3261 §17.1.1.3). Nothing else tells it
        from the ACK for a 2xx of a call that is not record-routed.
        """
        if response.status >= 300 and response.cseq_method == "INVITE":
            branches = self._failed_invite_branches
            branches[hash(upstream_branch)] = None
            if len(branches) > MAX_EXPECTED_FAILURE_ACKS:
                del branches[next(iter(branches))]

    def on_ack(self, ack: ProxyRequest, policy: PolicyHandler, may_rewrite_from_header: bool) -> None:
        """Handle an ACK that matches no transaction. `may_rewrite_from_header` is True if the
        policy may have changed the From of its INVITE.
        """
        handle_unmatched_ack(ack, partial(self._route, policy, may_rewrite_from_header))

    def _route(self, policy: PolicyHandler, may_rewrite_from_header: bool, ack: ProxyRequest) -> None:
        """Run the policy, unless the ACK must follow its initial INVITE (rule R4 in
        ARCHITECTURE.md), another node has routed it, or it lacks the To tag of any response.
        """
        follows_invite = not ack.has_own_route and hash(ack.message.branch) in self._failed_invite_branches
        if follows_invite or ack.is_from_peer_node or not ack.in_dialog:
            forward_ack_without_policy(may_rewrite_from_header, ack)
        else:
            ack.final_status = _STATUS_FORWARDED  # which is also the result of each `relay()`
            ack.start(partial(_run_policy, policy))


async def _run_policy(policy: PolicyHandler, ack: ProxyRequest) -> None:
    await policy(ack)
    if ack.outcome is None or ack.dropped:
        ack.worker.counters.add(REQUESTS_DROPPED, 1)


def relay_ack(ack: ProxyRequest, targets: list[Target] | None, relay_future: RelayFuture) -> None:
    """Forward an ACK statelessly to all `targets`, or along its Route or to its Request-URI if that
    is None. `relay_future` is the result of the policy's `relay()`, and fails if nothing is sent.
    """
    if targets is None:
        targets = [find_default_target(ack.forwarding, ack.has_own_route)]
    if not ack.dropped and send_stateless_request(ack, targets):
        notify_dialog_tracker_of_ack(ack)
    else:
        relay_future.status = _STATUS_NOT_FORWARDED
