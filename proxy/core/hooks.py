"""The hooks through which optional features take part in the proxy core's processing of a message.

A feature derives from one of the three classes here, overrides the methods that it needs, and is
installed with `worker.features[Kind] = feature`. The core calls only overridden hooks, so a feature
that is not installed costs one test of an empty tuple or a pointer.

- `Feature`: hooks that any number of features share, called in the order of installation.
- `DialogObserver`: the one object that follows every message of a tracked call.
- `TopologyHidingHooks`: the one object that rewrites messages at the edge, and undoes that.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from proxy.core.branch import Branch, BranchEventHandler
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.registry import HOOK_NAMES, FeatureRegistry
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.topology_hiding import TopologyHidingState
from proxy.registrar.lookup import Target
from proxy.registrar.save import RegisterResult
from proxy.sip.address import Address
from proxy.sip.message import Message

PolicyHandler = Callable[[Any], Coroutine[Any, Any, None]]


class InviteCrashRecovery(Protocol):
    """The stored branches of a ringing INVITE, for resuming it after a worker crash or failover.

    The policy runs again for the INVITE (rule R22 in ARCHITECTURE.md). While
    `request.stored_invite_replay` is set, its operations restore the stored branches instead of
    sending new requests.
    """

    def peek_next_branch_to_restore(self) -> Any:
        """Return the next branch to be restored, without restoring it. The branches were saved
        before a crash or failover, and the policy's next `relay()` call restores this one first.
        """

    def restore_saved_branches(self, targets: list[Target] | None) -> None:
        """Restore an INVITE's saved branches in place of forwarding the INVITE again.

        After a crash or failover, the policy runs a second time. Each of its `relay()` calls then
        gets the branches that the corresponding `relay()` call created in the first run. Nothing is
        sent.
        """

    def restore_remaining_branches(self) -> None:
        """Restore all remaining saved branches of an INVITE that was taken over after a crash or
        failover, without consulting the policy.

        This is needed if the policy routes the INVITE differently than it did before the crash or
        failover.
        """

    def defer_cancel_until_branches_restored(self, reason: bytes) -> None:
        """Postpone a CANCEL that arrives while its INVITE is being recovered after a crash or
        failover. The CANCEL takes effect once the INVITE's branches are restored.
        """


class Feature:
    """Base class of an optional feature, such as media relaying, that takes part in routing by overriding hook methods.

    Requests and forks are typed `Any` here because their modules import this one.
    """

    def attach_hooks(self, feature_registry: FeatureRegistry) -> None:
        """Add this feature to the worker's subscriber list of each hook method that it overrides."""
        for name in HOOK_NAMES:
            if getattr(type(self), name) is not getattr(Feature, name):
                setattr(feature_registry, f"hooks_for_{name}", (*getattr(feature_registry, f"hooks_for_{name}"), self))

    # -- a request is received --------------------------------------------------------------------

    def on_unsigned_route_header(self, request: Any) -> None:
        """Handle a request that has no Route entry with a valid signature of this server.

        The server signs its Record-Route entries, so such a request has not proved that it belongs
        to a dialog routed here. A feature may recognise it by other means, for example as coming
        from a peer node.
        """

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Choose the coroutine function that routes an in-dialog request.

        This hook runs after the Route header is processed. Return `policy`, the handler chosen so
        far, to leave the routing unchanged.
        """
        return policy

    def on_request(self, request: Any, policy: PolicyHandler) -> PolicyHandler | None:
        """Choose the coroutine function that routes a new request.

        Return `policy`, the handler chosen so far, to leave the routing unchanged. Return None if
        the feature starts the handler itself later.
        """
        return policy

    # -- a REGISTER is saved ----------------------------------------------------------------------

    def save_registration(self, request: Any) -> bool:
        """Handle a REGISTER in place of the registrar; return False to leave it to the registrar."""
        return False

    def delay_register_response(self, request: Any, result: RegisterResult) -> bool:
        """Give a feature the chance to send the 200 to an accepted REGISTER later.

        Return True if the feature takes over sending that response.
        """
        return False

    # -- peers are identified ---------------------------------------------------------------------

    def serves_realm(self, realm: bytes) -> bool:
        """Return True if this server authenticates for a digest realm that is not a local domain."""
        return False

    def has_credentials_with_fresh_nonce(self, request: Message, source: Address, now_ms: int) -> bool:
        """Return True if a REGISTER carries credentials for a recent digest challenge. Such a
        request has priority under overload.
        """
        return False

    def is_in_trust_domain(self, address: Address) -> bool:
        """Return True if an address is in the trust domain of RFC 3325."""
        return False

    def find_trunk(self, address: Address, socket: bytes) -> Any:
        """Return the `Trunk` of the gateway at an address, preferably one with the listener `socket`, or None."""
        return None

    # -- targets are selected ---------------------------------------------------------------------

    def select_contacts(self, request: Any, called_uri: bytes, contacts: list[Target]) -> list[Target]:
        """Filter or replace the registered contacts of the called user `called_uri` before the
        request is forked to them.

        Return the targets to use.
        """
        return contacts

    def method_triggers_push_notification(self, method: str) -> bool:
        """Return True if a request with this method triggers a push notification.

        This decides whether a contact without an open connection counts as reachable.
        """
        return False

    def target_from_route_token(self, forwarding_state: ForwardingState) -> Target | None:
        """Return the target of an initial request, if a token in our Route entry or the Request-URI names it.

        For example, a feature may have put a phone's flow token into a Path entry that now returns
        as Route. Return None if the request has no token of this feature.
        """
        return None

    def on_relay_without_explicit_target(
        self, forwarding_state: ForwardingState, target: Target, has_own_route: bool
    ) -> None:
        """Inspect or adjust the target when the policy calls `relay()` without targets.

        Such a request is forwarded along its own Route header or to its Request-URI.
        """

    def check_destination(
        self, forwarding_state: ForwardingState, target: Target, address: Address, is_from_dns: bool
    ) -> int:
        """Check whether a request may be sent to `address`, to which `target` has been resolved.
        Return 0 to allow it, or the SIP status code with which the branch fails.
        """
        return 0

    # -- a fork starts and ends -------------------------------------------------------------------

    def before_relay(self, request: Any, targets: list[Target] | None) -> None:
        """Inspect or change a request just before the policy forwards it to `targets`.

        If the feature sends a final response here, the request is not forwarded.
        """

    def create_fork(self, forwarding_state: ForwardingState) -> Any:
        """Return an instance of a `Fork` subclass for this request; None for the plain class."""
        return None

    def on_invite_still_ringing(self, forwarding_state: ForwardingState, deadline: int) -> bytes:
        """Handle an INVITE that is still ringing one second after it was forwarded.

        A feature can use this hook to store the request for crash recovery. `deadline` is the time
        at which the INVITE will time out.

        To be notified when the ringing is over, return any bytes that identify the INVITE; they are
        passed to `on_ringing_ended`. Otherwise return empty bytes.

        In B2BUA mode, this is also called for a re-INVITE that gets 100 Trying before its next hop has responded. The
        result is then passed to `on_policy_resumed_after_failure`, which comes before the final response is sent.
        """
        return b""

    def on_ringing_ended(self, invite_key: bytes) -> None:
        """Handle the end of ringing for an INVITE that was earlier reported to this feature as still ringing.

        `invite_key` is the value that `on_invite_still_ringing` returned for that INVITE.
        """

    def on_policy_suspended_after_failure(self, fork: Any) -> bytes:
        """Handle an INVITE whose branches have all failed while its policy awaits something else.
        This is not called for the initial INVITE of a tracked call.

        Return any bytes that identify the INVITE, to have them passed to
        `on_policy_resumed_after_failure`. Otherwise return empty bytes.
        """
        return b""

    def on_policy_resumed_after_failure(self, invite_key: bytes) -> None:
        """Handle the next relay or the end of the INVITE for which
        `on_policy_suspended_after_failure` returned `invite_key`. The resulting messages have not
        been sent yet.
        """

    def on_all_branches_failed(self, request: Any, fork: Any, now: float) -> bool:
        """Handle the failure of all branches of a forwarded request.

        Return True if the feature has started a new attempt, for example with credentials.
        """
        return False

    def on_fork_succeeded(self, forwarding_state: ForwardingState) -> None:
        """Handle the first 2xx response of a fork, after it was forwarded upstream."""

    # -- a branch to a contact with push parameters starts and ends -------------------------------

    def delay_branch(self, branch: Branch, now: float) -> bool:
        """Return True to hold back a branch, for example until a push notification has woken the
        phone. The feature must then start or close the branch itself.
        """
        return False

    def on_branch_unreachable(self, branch: Branch, status: int, now: float) -> None:
        """Handle a branch that failed without a response, or with 430 Flow Failed."""

    # -- a message is forwarded without a transaction ---------------------------------------------

    def delay_stateless_forwarding(
        self, message: Message, resume_callback: Callable[[Message], None], destination: Address | None
    ) -> bool:
        """Return True to postpone the stateless forwarding of an ACK or response.

        A feature may do so to rewrite the SDP first, for example. It must then call the function
        `resume_callback` with the message to forward. `destination` is the address to which a
        response will be sent, and None for an ACK.
        """
        return False


class ForkObserver:
    """The part of a `DialogObserver` that sees the branches and responses of a fork."""

    def on_branches_changed(self, fork: BranchEventHandler) -> None:
        """Handle a new branch of a forwarded INVITE, or the caller's CANCEL of that INVITE.

        This is called before the new INVITE or the CANCEL is sent.
        """

    def on_response(self, fork: BranchEventHandler, status: int, message: Message, branch: Branch) -> None:
        """Handle a 1xx or 2xx response that was forwarded upstream. `message` is None if the fast
        path forwarded the response without parsing it.
        """

    def on_branch_ended(self, fork: BranchEventHandler, branch: Branch, message: Message | None) -> None:
        """Handle an INVITE branch that has ended while the caller has no final response yet."""

    def on_fork_discarded(self, fork: BranchEventHandler) -> None:
        """Handle a fork that this worker is about to drop, because its call seems to be handled elsewhere."""

    def on_fork_succeeded(self, fork: BranchEventHandler) -> None:
        """Handle the first 2xx response to a forwarded request. This is the last chance to read the
        request, because the fork releases it afterwards.
        """

    def on_all_branches_failed(self, fork: BranchEventHandler, best_branch: Branch | None) -> None:
        """Handle a fork that has ended without a 2xx response; `best_branch` is its best failure."""

    def may_be_late_answer(self, fork: BranchEventHandler, response: Message) -> bool:
        """Return False if a gateway's 2xx is certainly the answer of its call, or a retransmission of that."""
        return False

    def hang_up_late_answer(self, fork: BranchEventHandler, branch: Branch, response: Message) -> bool:
        """Hang up a gateway whose 2xx no live call can take. Return False if the 2xx is to be forwarded."""
        return False

    def hang_up_stray_answer(self, response: Message, source: Address, listener: int, has_failed: bool) -> bool:
        """Do what `hang_up_late_answer` does for a 2xx without a transaction, or whose transaction `has_failed`."""
        return False


class FailoverObserver:
    """The part of a `DialogObserver` that knows what other workers and nodes have done with a call in setup."""

    def on_initial_invite(self, request: Any) -> None:
        """Handle an initial INVITE before the policy runs.

        Another worker or node may have forwarded this INVITE already and then failed. The observer
        may then set `request.stored_invite_replay`, so that the saved branches are restored and the
        INVITE is not forwarded twice.
        """

    def is_call_owned_by_other_worker_or_node(self, fork: BranchEventHandler) -> bool:
        """Return True if another worker or node now handles the call of an unfinished fork."""
        return False

    def must_postpone_response_timeout(self, fork: Any) -> bool:
        """Return True if a branch's silence proves nothing, because this node may not receive its responses."""
        return False

    def has_peer_node_sent_final_response(self, fork: Any) -> bool:
        """Return True if another cluster node has already forwarded the final response of a fork's call."""
        return False

    def should_delay_ring_timeout(self, fork: Any) -> bool:
        """Handle the expiry of an INVITE's ring timeout. Return True to postpone it, in which case
        the fork does not cancel its branches now.
        """
        return False

    def on_487_response(self, fork: Any, branch: Branch) -> bool:
        """Handle a 487 response on a branch. Return True if the INVITE was cancelled because it
        rang too long, so that the response must be treated as 408.
        """
        return False

    def guess_cancel_targets_after_node_failure(self, forwarding_state: ForwardingState) -> list[tuple[Any, int]]:
        """Guess where to send a CANCEL, when the node that forwarded the INVITE is unreachable.

        Return a list of (target, challenge count) pairs. The count says how often the INVITE was
        sent to that target again with credentials and a higher CSeq.
        """
        return []

    def peers_may_have_unreplicated_calls(self) -> bool:
        """Return True while another cluster node may have calls that this node does not know yet."""
        return False

    def take_over_orphaned_call_setup(self, message: Message, data: bytes, source: Address, listener: int) -> bool:
        """Take over a call in setup from a failed worker or node, if `message` belongs to one.

        `message` is a response or CANCEL that matches no local transaction, and `data` is its
        datagram. Return True if the call is taken over; the datagram is then processed again once
        the call's transactions have been restored.
        """
        return False

    def are_responses_routed_to_anycast_peer(
        self, forwarding_state: ForwardingState, has_response: bool, unresponsive_branches: list[Branch]
    ) -> bool:
        """Return True if the responses to this INVITE arrive at another cluster node, which can
        happen when the nodes share an anycast address. `has_response` is True if this node has
        received any response. `unresponsive_branches` are the branches for which this node has
        received none.
        """
        return False


class DialogObserver:
    """Base class of the feature that tracks dialogs; `forwarding.dialog` is the dialog of a request."""

    forks: ForkObserver
    failover: FailoverObserver

    def attach_hooks(self, features: FeatureRegistry) -> None:
        """Install this object as the worker's only dialog observer."""
        features.dialog_observer = self

    def find_dialog(self, forwarding_state: ForwardingState) -> Dialog | None:
        """Return the dialog that a request belongs to or creates; None if none is tracked."""
        return None

    def find_user_of(self, party: Any) -> bytes:
        """Return the user who authenticated as a call's caller, or whose binding was called; empty if there is none."""
        return b""

    def before_forward(self, forwarding_state: ForwardingState, targets: list[Target] | None) -> int:
        """Check a request before it is forwarded statefully. Return 0 to allow it, or the status
        code with which to reject it.
        """
        return 0

    def on_invite_rejected(self, forwarding_state: ForwardingState, status: int) -> None:
        """Handle a request that was rejected or dropped before any branch was sent. This is meant
        for initial INVITEs, but is also called for other requests.
        """

    def before_stateless_forwarding(self, forwarding_state: ForwardingState) -> bool:
        """Inspect an ACK or CANCEL before it is forwarded statelessly. Return False if it was
        handled here and must not be forwarded.
        """
        return True

    def on_ack_sent(self, forwarding_state: ForwardingState) -> None:
        """Update the dialog after its ACK was forwarded."""

    def restore_cseq_and_dialog_ids(self, response: Message) -> Message:
        """Return a response in which the CSeq and dialog identifiers are changed back to the values
        that the request's sender used.

        This is called for a response that matches no transaction, because the server may have
        changed those values when it forwarded the request.
        """
        return response

    def on_stateless_response(self, response: Message, source: Address, listener: int) -> None:
        """Handle a response that is forwarded without a transaction."""

    def on_response_overdue(self, forwarding_state: ForwardingState) -> None:
        """Handle a forwarded BYE or UPDATE that has had no final response for some seconds."""

    def on_unmatched_response(self, response: Message) -> bool:
        """Handle a response to a request that this server originated, if no transaction matches it.

        Return True if the observer has consumed the response.
        """
        return False


class TopologyHidingHooks:
    """Base class of the topology hiding feature.

    Its default methods leave messages unchanged. The core and the policy always see messages as
    they would be without topology hiding.
    """

    def attach_hooks(self, features: FeatureRegistry) -> None:
        """Install this object as the worker's only topology hiding filter."""
        features.topology_hiding_filter = self

    def undo_hiding_in_request(self, request: Message) -> tuple[Message, TopologyHidingState | None] | None:
        """Undo topology hiding in a received request; return None if there is nothing to undo.

        Otherwise return a pair: the restored request, and its dialog's `TopologyHidingState`, which
        holds the hidden route sets and CSeq offsets. The state may be None.
        """
        return None

    def undo_hiding_in_response(self, response: Message) -> Message:
        """Return a received response with topology hiding undone."""
        return response

    def unmask_replaces_header(self, value: bytes) -> bytes:
        """Return a Replaces header value with topology hiding undone."""
        return value

    def find_hiding_state_of_invite(self, request: Message) -> TopologyHidingState | None:
        """Return the topology hiding state of the INVITE that an ACK or CANCEL belongs to.

        The result is None if there is no such state.
        """
        return None

    def build_outgoing_request(
        self, forwarding_state: ForwardingState, target: Target, via_branch: bytes, listener: int, max_breadth: int
    ) -> bytes:
        """Build the request for one branch as `ForwardingState.build_branch_request` does, with the topology hidden.

        This is called for a request that has `forwarding_state.topology_hiding_state` set.
        """
        raise NotImplementedError("only a topology filter sets topology_hiding_state")

    def rewrite_response(self, response: Message, datagram: bytes, dialog: Dialog | None) -> bytes:
        """Apply topology hiding to a response that is about to be forwarded.

        `datagram` is `response` as it would be sent without hiding. The result is the datagram to
        send instead.
        """
        return datagram

    def hide_topology_in_generated_response(self, forwarding_state: ForwardingState, datagram: bytes) -> bytes:
        """Return a locally generated response with topology hiding applied."""
        return datagram

    def on_stateless_response(self, response: Message) -> None:
        """Handle a response that is forwarded statelessly, after topology hiding was undone."""


_NO_TOPOLOGY_HIDING = TopologyHidingHooks()


def get_topology_hiding_hooks(worker: WorkerContext) -> TopologyHidingHooks:
    """Return the worker's topology hiding filter, or a no-op filter if none is installed."""
    topology_hiding_hooks = worker.features.topology_hiding_filter
    return _NO_TOPOLOGY_HIDING if topology_hiding_hooks is None else topology_hiding_hooks
