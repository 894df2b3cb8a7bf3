"""`ServerRequest`: the state and core handling of a received request (RFC 3261 §16.3, §18.2).

Its base class `PolicyRunner` runs the policy, and its subclass `ProxyRequest` adds the routing
operations but no state.

If the policy ends without responding to the request, a response is sent here. A server transaction
is created only when state is needed.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

import cython

from proxy.constants import CAPABILITY_HEADERS, DIALOG_FORMING_METHODS, SIP_PORT, reason_phrase
from proxy.core import history
from proxy.core.async_operations import AsyncOperation
from proxy.core.branch import CHALLENGE_STATUSES, replace_response_with_503
from proxy.core.branch_states import CALLING
from proxy.core.context import WorkerContext
from proxy.core.default_checks import DefaultChecks
from proxy.core.default_target import find_default_target
from proxy.core.failed_attempts import stage_failed_attempts
from proxy.core.failed_call_messages import keep_failed_call
from proxy.core.fork import Fork
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import DialogObserver, InviteCrashRecovery, get_topology_hiding_hooks
from proxy.core.loop_detection import has_looped
from proxy.core.next_hop.route_names import resolve_routes_then_run_policy
from proxy.core.privacy import describe_offender
from proxy.core.reject_reasons import record_rejection
from proxy.core.relay_future import RelayFuture
from proxy.core.reply import Reply, ReplyRewriter
from proxy.core.route import is_topology_hiding_contact, remove_own_routes
from proxy.core.runner import PolicyRunner
from proxy.dialog.billing.rejection_sources import (
    REJECTED_BAD_REQUEST,
    REJECTED_BY_OVERLOAD_CONTROL,
    REJECTED_DATABASE_FAILURE,
    REJECTED_INTERNAL_ERROR,
)
from proxy.errors import BadMessage, BadUri, PolicyAborted, RejectedWithoutDatabase, RequestRejected
from proxy.limits import bounds, causes
from proxy.limits import counters as counter_ids
from proxy.limits.counters import (
    LOOPS_DETECTED,
    REJECTED_AT_TRANSACTION_LIMIT,
    SERVER_TRANSACTIONS_CREATED,
    STATELESS_1XX_SENT,
    STATELESS_RESPONSES_SENT,
    TOO_MANY_HOPS,
)
from proxy.registrar.lookup import Target
from proxy.sip.address import Address, parse_address
from proxy.sip.header_ids import PROXY_REQUIRE, RECORD_ROUTE, REPLACES, ROUTE
from proxy.sip.message import Message
from proxy.sip.patching import build_response, via_matches_source
from proxy.sip.scanner import can_any_worker_handle_request
from proxy.sip.uri import Uri
from proxy.transaction.layer import Transaction

if TYPE_CHECKING:
    from proxy.core.user import User

# a peer's ring timeout may fire early, by rounding and clock skew
RING_TIMEOUT_TOLERANCE_MS = 1_000
EMPTY_BYTES = b""
_SEND_100_TRYING_TIMER_ID = 0
# how often 100 Trying may be postponed; after three seconds, peers may consider us down
_MAX_TIMES_TO_POSTPONE_100_TRYING = 15
_MAX_TIMES_TO_AWAIT_NEXT_HOP = 15  # the same for the 100 to a re-INVITE that has been forwarded
# leaves room for lines that the core and the policy add
_MAX_RELAYED_HEADER_LINES = bounds.MAX_HEADER_LINES - 16


def _allocate_fork_object(forwarding_state: ForwardingState) -> Fork:
    """Create the fork for a request; a feature may substitute its own subclass."""
    for feature in forwarding_state.worker.features.hooks_for_create_fork:
        fork: Fork | None = feature.create_fork(forwarding_state)
        if fork is not None:
            return fork
    return Fork.__new__(Fork)


class ServerRequest(PolicyRunner):
    """A received request that the server processes, from running the policy to the final response."""

    def __init__(self, worker: WorkerContext, message: Message, source: Address, listener: int) -> None:
        self.init_request(worker, message, source, listener)

    def init_request(self, worker: WorkerContext, message: Message, source: Address, listener: int) -> None:
        """Initialise the object for a received request. It replaces `__init__`, which is slower in compiled code."""
        self.init_runner(worker)
        self.message = message
        self.datagram = message.data  # as received, whereas `message` may be replaced
        self.source = source
        self.listener = listener
        self.forwarding = ForwardingState.__new__(ForwardingState)
        self.forwarding.init_forwarding_state(worker, message, source, listener)
        self.method = message.method
        self.policy: Callable[[Any], Coroutine[Any, Any, None]] | None = None
        self.server_transaction: Transaction | None = None
        self.fork: Fork | None = None
        self.final_status = 0  # the final status sent upstream, 0 if none yet
        self.dropped = False
        self.is_handed_to_other_worker = False  # handed over to another worker or node
        self.cancelled = False
        # the response is sent after a database write, without the policy
        self.is_response_deferred = False
        self.has_own_route = False
        self.is_from_peer_node = False  # another node of the cluster has already run the policy
        # accepted earlier by a worker or node that has since lost it
        self.is_resumed_after_takeover = False
        # set while the policy repeats that earlier run
        self.stored_invite_replay: InviteCrashRecovery | None = None
        # A REGISTER never belongs to a dialog, but some clients copy the To tag of the challenge into it.
        self.in_dialog = len(message.to_tag) > 0 and self.method != "REGISTER"
        self.outcome: RelayFuture | None = None
        self.branch_count_before_last_relay = 0  # number of branches before the latest `relay()`
        # status to send if the policy does nothing else, e.g. no gateway
        self.fallback_response_status = 0
        self.stored_request_key = EMPTY_BYTES  # of a stored fallback response or re-INVITE
        self.rejected_by = EMPTY_BYTES  # the last check that denied the request, for the CDR
        self.failure_cause = EMPTY_BYTES  # set just before a rejection whose cause `rejected_by` does not show
        self.forwarded_by: User | None = None  # the user who redirected or transferred the call
        self.parallel_forward: Any = None  # the `ParallelForward`, if this is the copy that routes one
        self.is_transfer_invite = False  # built by this server, to call a transfer target
        self.verified_caller_uri = EMPTY_BYTES  # an alias that the sender owns, or the proven URI of a transferee
        # AoRs already tried while following redirects
        self.aors_tried_in_redirects: list[bytes] | None = None
        # created on first use
        self._uri: Uri | None = None
        self._values_stored_by_policy: dict[Any, Any] | None = None

    def copy_from(self, other: ServerRequest) -> None:
        """Make a new request a copy of `other`, with the same server transaction but no branches."""
        self.forwarding.copy_from(other.forwarding)
        self.datagram = EMPTY_BYTES  # the dialog record has it once, with the branches of the original
        self.policy, self.server_transaction = other.policy, other.server_transaction
        self.has_own_route, self.is_resumed_after_takeover = other.has_own_route, other.is_resumed_after_takeover
        self.is_transfer_invite, self.verified_caller_uri = other.is_transfer_invite, other.verified_caller_uri
        self.aors_tried_in_redirects = list(other.aors_tried_in_redirects or ())
        self._values_stored_by_policy = dict(cython.cast(ServerRequest, other)._values_stored_by_policy or {})

    # -- running the policy ---------------------------------------------------------------------

    def run(self, policy: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        """Process a new request: remove this server's own Route entries, and then run the routing
        function `policy` for it.
        """
        self.policy = policy
        message = self.message
        if self.forwarding.is_invite and not self.in_dialog:
            observer = self.worker.features.dialog_observer
            if observer is not None:
                observer.failover.on_initial_invite(self)
        if (
            message.has(ROUTE)
            or self.in_dialog
            or message.has(REPLACES)
            or is_topology_hiding_contact(message.request_uri)
        ):
            self.preprocess_route()
            if self.in_dialog:
                for feature in self.worker.features.hooks_for_on_in_dialog_request:
                    policy = feature.on_in_dialog_request(self.forwarding, policy)
            if not self.has_own_route and len(self.forwarding.get_remaining_routes()) > 0:
                policy = partial(resolve_routes_then_run_policy, policy)
        for feature in self.worker.features.hooks_for_on_request:
            handler = feature.on_request(self, policy)
            if handler is None:
                return
            policy = handler
        self.start(policy)

    def can_await_without_hanging(self, operation: AsyncOperation) -> bool:
        """Return True if the policy may await `operation`.

        The operation must be certain to complete, and nothing else may be waiting for it.
        """
        if isinstance(operation, RelayFuture) and operation is not self.outcome:
            return False
        return operation.is_operation_running and operation.waiter is None

    def prepare_for_policy_await(self) -> bool:
        """Return True if the policy may be suspended at an `await`.

        A suspended request needs a server transaction, which is created here. The result is False
        if the request was rejected instead, or handed to another worker.
        """
        if self.fork is not None and not self.fork.open_branch_count:
            self._report_policy_wait(self.fork)
        return self.server_transaction is not None or self.final_status > 0 or self.dropped or self.ensure_transaction()

    def _report_policy_wait(self, fork: Fork) -> None:
        """Tell the features that the policy is waiting although all branches have failed, if no
        dialog record would let another worker continue the INVITE (rule R27 in ARCHITECTURE.md).
        """
        if (
            fork.is_invite
            and (fork.is_in_dialog or fork.dialog_observer is None)
            and not (self.final_status or fork.final_status or self.dropped or self.stored_request_key)
            and not self._would_be_lost_on_crash()  # otherwise the caller still retransmits
        ):
            for feature in self.worker.features.hooks_for_on_policy_suspended_after_failure:
                self.stored_request_key = feature.on_policy_suspended_after_failure(fork) or self.stored_request_key

    def _remove_stored_request(self) -> None:
        """Have the features remove the fallback response or the re-INVITE that they have stored, if any."""
        if self.stored_request_key:
            for feature in self.worker.features.hooks_for_on_policy_resumed_after_failure:
                feature.on_policy_resumed_after_failure(self.stored_request_key)
            self.stored_request_key = EMPTY_BYTES

    def on_bad_message(self, error: BadMessage) -> None:
        """Send an error response because `BadMessage` was raised while the policy ran, for example
        for a malformed header. The exception supplies the status code and reason phrase.
        """
        if isinstance(error, BadUri):
            self.worker.counters.add(counter_ids.MESSAGES_WITH_BAD_URI, 1)
        if isinstance(error, RejectedWithoutDatabase):
            self.failure_cause = causes.DATABASE
        headers = error.headers if isinstance(error, RequestRejected) else b""
        self._reply_with_error(error.status, error.reason, headers)

    def _reply_with_error(self, status: int, reason: str, headers: bytes = b"") -> None:
        """Send an error response because the policy has failed, and cancel any open branches."""
        if self.stored_invite_replay is not None:
            self.stored_invite_replay.restore_remaining_branches()
            return
        if self.parallel_forward is not None:
            self.final_status = status
            self.parallel_forward.on_handler_ended()
            return
        self.rejected_by = (
            REJECTED_INTERNAL_ERROR
            if not reason
            else REJECTED_DATABASE_FAILURE
            if self.failure_cause == causes.DATABASE
            else REJECTED_BY_OVERLOAD_CONTROL
            if status == 503
            else REJECTED_BAD_REQUEST
        )
        self.send_response(status, reason.encode() or reason_phrase(status), headers, b"")
        observer = self.worker.features.dialog_observer
        if self.fork is not None:
            self._end_fork(self.fork, status)
        elif observer is not None:
            observer.on_invite_rejected(self.forwarding, status)

    def on_policy_error(self, error: BaseException) -> None:
        """Log an exception in the policy and reply 500."""
        PolicyRunner.on_policy_error(self, error)
        self._reply_with_error(500, "")

    def pause(self, seconds: float) -> AsyncOperation:
        """Return an awaitable that finishes after `seconds`.

        It finishes at once if the policy is run again after a crash or failover and had already
        passed this point.
        """
        pending = PolicyRunner.pause(self, seconds)
        if self.stored_invite_replay is not None:
            pending.finish(None)
        return pending

    def policy_run_id(self) -> bytes:
        """Return an ID for the request that is the same for its retransmissions."""
        message = self.message
        return b"%b %b %d" % (message.call_id, message.from_tag, message.cseq)

    def extra_log_fields(self) -> dict[str, object]:
        """Return the Call-ID and method as context fields for log lines."""
        return {"call_id": self.message.call_id, "method": self.method}

    # -- before forwarding ----------------------------------------------------------------------

    def set_request_uri(self, uri: bytes) -> None:
        """Change the Request-URI, for both forwarding and the policy."""
        self.forwarding.set_request_uri(uri)
        self._uri = None

    def preprocess_route(self) -> None:
        """Remove our own Route entries (RFC 3261 §16.4) and undo topology hiding."""
        forwarding = self.forwarding
        self.has_own_route = remove_own_routes(forwarding)
        if not self.has_own_route and self.undo_topology_hiding():
            self.has_own_route = remove_own_routes(forwarding)
        forwarding.addressed_uri = forwarding.request_uri
        if self.has_own_route:
            if forwarding.flow_tokens:
                forwarding.rewrite_from_and_to_headers_in_dialog()
            # A NOTIFY may create the subscription's dialog (RFC 6665 §4.3). If either method lacks Record-Route,
            # Asterisk's `rewrite_contact` makes this server the remote target.
            if not forwarding.dialog_id and self.method in ("NOTIFY", "SUBSCRIBE"):
                forwarding.adds_record_route = True
        else:
            for feature in self.worker.features.hooks_for_on_unsigned_route_header:
                feature.on_unsigned_route_header(self)

    def undo_topology_hiding(self) -> bool:
        """Undo topology hiding in a request that is addressed to a Contact masked by this server.

        Return True if the request was restored, and False if it needed no restoring.
        """
        restored = get_topology_hiding_hooks(self.worker).undo_hiding_in_request(self.message)
        if restored is None:
            return False
        self.message, hiding_state = restored
        forwarding = self.forwarding
        # Preserve these fields: a transfer's INVITE already has its Via and dialog record.
        previous_state = (
            forwarding.top_via,
            forwarding.source_host_and_connection,
            forwarding.adds_record_route,
            forwarding.dialog_id,
            forwarding.dialog,
        )
        if hiding_state is None:
            hiding_state = forwarding.topology_hiding_state
        forwarding.init_forwarding_state(self.worker, self.message, self.source, self.listener)
        (
            forwarding.top_via,
            forwarding.source_host_and_connection,
            forwarding.adds_record_route,
            forwarding.dialog_id,
            forwarding.dialog,
        ) = previous_state
        forwarding.topology_hiding_state = hiding_state
        return True

    def passes_loop_checks(self) -> bool:
        """Return True if Max-Forwards and loop detection allow forwarding; sends no response."""
        return self.message.max_forwards != 0 and not has_looped(self.forwarding, self.source)

    def _passes_forwarding_checks(self) -> bool:
        """Return True if the request passes the checks for forwarding (RFC 3261 §16.3).

        These cover Max-Forwards, loops, Proxy-Require and size. If one fails, the request is
        rejected with an error response.
        """
        message = self.message
        self.rejected_by = REJECTED_BAD_REQUEST
        if message.max_forwards == 0:
            self.reject(483)
        elif has_looped(self.forwarding, self.source):
            self.worker.counters.add(LOOPS_DETECTED, 1)
            self.reject(482)
        elif message.has(PROXY_REQUIRE) and (unsupported := self.forwarding.unsupported_option_tags()):
            self.reject(420, b"Unsupported: " + unsupported + b"\r\n")
        elif message.header_count > _MAX_RELAYED_HEADER_LINES:
            self.reject(513)
        else:
            self.rejected_by = EMPTY_BYTES
            return True
        return False

    def _may_use_transaction_reserve(self) -> bool:
        """Return True for an in-dialog request or an emergency call, unless the reserve is used up."""
        worker = self.worker
        if worker.transaction_layer.is_full():
            return False
        return bool(self.message.to_tag) or worker.emergency_call_matcher.matches_request(self.message)

    def ensure_transaction(self) -> bool:
        """Create the server transaction, which absorbs retransmissions; return True if it exists.

        At `[limits] transactions`, a new request is rejected with 503. Transactions must live
        on the worker that owns the Call-ID (rule R3 in ARCHITECTURE.md). If that is another worker,
        the request is dropped here and passed to that worker, which runs the policy again.
        """
        if self.server_transaction is not None:
            return True
        if can_any_worker_handle_request(self.message.data) and self._hand_over_to_call_id_owner():
            return False
        worker = self.worker
        layer = worker.transaction_layer
        if layer.is_at_limit() and not self._may_use_transaction_reserve():
            worker.counters.add(REJECTED_AT_TRANSACTION_LIMIT, 1)
            self.reject_no_capacity(503)
            return False
        self.forwarding.top_via_with_received()
        self.server_transaction = layer.create_server_transaction(
            self.message, self.reply_address(), self.listener, self
        )
        worker.counters.add(SERVER_TRANSACTIONS_CREATED, 1)
        if self.forwarding.is_invite:
            if worker.trying_delay_s > 0:
                self.server_transaction.start_transaction_user_timer(
                    worker.now, worker.trying_delay_s, _SEND_100_TRYING_TIMER_ID
                )
            else:
                self.send_response(100, b"Trying", b"", b"")
        return True

    def _hand_over_to_call_id_owner(self) -> bool:
        """Pass the request to the worker process that is responsible for its Call-ID. Return False
        if that is this worker.
        """
        hand_over = self.worker.hand_over_to_call_id_owner
        if hand_over is None:
            return False
        self.is_handed_to_other_worker = hand_over(self.listener, self.source.sockaddr, self.message.data)
        self.dropped = self.is_handed_to_other_worker
        return self.is_handed_to_other_worker

    # -- forwarding -----------------------------------------------------------------------------

    def forward(
        self,
        targets: list[Target] | None,
        timeout: float | None,
        response_timeout: float | None,
        continue_on_6xx: bool = False,
    ) -> RelayFuture:
        """Forward the request statefully, and return the awaitable result.

        Args:
            targets: The destinations; with None, the request follows its Route or Request-URI.
            timeout: The seconds to wait for a final response. With None, an INVITE gets the
                configured default.
            response_timeout: The seconds to wait for the first response from each address.
            continue_on_6xx: If True, a 6xx does not cancel the other branches.
        """
        self.enforce_async_operation_limit()
        outcome = self.get_or_create_relay_future()
        if self.cancelled:
            self.reject(487)
        for feature in self.worker.features.hooks_for_before_relay:
            feature.before_relay(self, targets)
        if self.final_status or self.dropped or not self._passes_forwarding_checks() or not self.ensure_transaction():
            if self.is_handed_to_other_worker:
                raise PolicyAborted
            outcome.end(self.final_status or 500)
            return outcome
        if not (self.create_fork(targets) if self.fork is None else self._reuse_fork(targets)):
            outcome.end(self.final_status)
            return outcome
        fork, now = self.fork, self.worker.now
        assert fork is not None
        if fork.response_rewriter is None:
            fork.response_rewriter = self._create_response_rewriter()
        fork.response_timeout_s = 0.0 if response_timeout is None else response_timeout
        fork.continues_after_6xx = continue_on_6xx
        if self.stored_invite_replay is not None:
            self.stored_invite_replay.restore_saved_branches(targets)
            return outcome
        fork.forwarding_attempt_number += 1
        fork.final_response_deadline_ms = 0
        if timeout is None and self.worker.invite_timeout_s > 0 and self.forwarding.is_invite:
            timeout = self.worker.invite_timeout_s
        if timeout is not None:
            outcome.set_timeout(fork, timeout, now)
        if targets is None:
            fork.forward_to_target(find_default_target(self.forwarding, self.has_own_route), now)
        elif len(targets) == 1:
            fork.forward_to_target(targets[0], now)
        elif targets:
            fork.start(targets, now)
        elif not fork.open_branch_count:
            self.reject(480)
            outcome.end(480)
        return outcome

    def get_or_create_relay_future(self) -> RelayFuture:
        """Return the `RelayFuture`, the object that a policy awaits for the result of `relay()`. A
        new one is created if there is none yet, or if the previous one already has its result.
        """
        outcome = self.outcome
        if outcome is None or outcome.status:
            outcome = self.outcome = RelayFuture.__new__(RelayFuture)
            outcome.init_relay_fields()
        return outcome

    def create_fork(self, targets: list[Target] | None = None) -> bool:
        """Create the request's `Fork`; return False if dialog tracking rejects the request."""
        worker, forwarding = self.worker, self.forwarding
        observer = worker.features.dialog_observer
        if (
            observer is not None
            and not self.is_from_peer_node
            and not self._passes_dialog_tracking_check(observer, targets)
        ):
            return False
        if self.has_own_route and forwarding.dialog is None:
            forwarding.fix_contact_after_nat_change()
        assert self.server_transaction is not None
        fork = self.fork = _allocate_fork_object(forwarding)
        fork.init_fork(self, worker, forwarding, self.server_transaction)
        if self.parallel_forward is not None:
            self.parallel_forward.group.add_fork(fork)
        # only the responses to INVITE, UPDATE and BYE change a dialog
        if forwarding.dialog is not None and (forwarding.is_invite or self.method in ("BYE", "UPDATE")):
            fork.dialog_observer = observer
        return True

    def _reuse_fork(self, targets: list[Target] | None) -> bool:
        """Prepare the request's fork for another `relay()` call by the policy.

        Dialog tracking checks the request again, because the policy may have changed it. Return
        False if the check rejects it.

        If all earlier branches have ended, their 3xx responses are replaced by 503, so that the
        caller is not redirected should the new attempt fail.
        """
        fork, forwarding = self.fork, self.forwarding
        observer = self.worker.features.dialog_observer
        assert fork is not None
        self._remove_stored_request()
        if not fork.open_branch_count:  # otherwise this relay joins the running one
            self.branch_count_before_last_relay = len(fork.branches)
            fork.cancel_reason_headers = b""  # the Reason for cancelling the earlier branches
            for branch in fork.branches:
                if 300 <= branch.status < 400:
                    replace_response_with_503(branch)
        if observer is None or not forwarding.is_invite or self.is_from_peer_node or self.in_dialog:
            return True
        if not self._passes_dialog_tracking_check(observer, targets):
            return False
        if forwarding.dialog is not None:
            fork.dialog_observer = observer
        return True

    def _passes_dialog_tracking_check(self, dialog_observer: DialogObserver, targets: list[Target] | None) -> bool:
        """Ask dialog tracking whether the request may be forwarded.

        If not, send the error response and return False.
        """
        status = dialog_observer.before_forward(self.forwarding, targets)
        if status:
            self.reject_no_capacity(status)
        return status == 0

    def _create_response_rewriter(self) -> ReplyRewriter | None:
        """Return the object that passes this request's responses to the policy's `on_reply` handler
        and restores their From and To. Return None if responses need no rewriting.
        """
        worker, forwarding = self.worker, self.forwarding
        if worker.policy_reply_handler is None:
            has_changes = (
                len(forwarding.headers_before_rewrite) > 0
                or forwarding.strips_path_from_response
                or len(forwarding.our_name_in_responses) > 0
            )
            return ReplyRewriter(forwarding, worker.server_identity, None) if has_changes else None
        return ReplyRewriter(forwarding, worker.server_identity, self._run_on_reply_handler)

    def _run_on_reply_handler(self, reply: Reply) -> bool:
        """Call the policy's `on_reply` handler for a response; return False if it raised an exception."""
        handler = self.worker.policy_reply_handler
        if handler is None:  # removed by a reload
            return True
        try:
            handler(self, reply)
        except BaseException as error:  # noqa: BLE001 - a policy may raise anything
            self.log_policy_error(error)
            return False
        return True

    def cancel(self, reason: bytes, now: float) -> None:
        """Handle a CANCEL for this INVITE (RFC 3261 §9.2, §16.10); `reason` has Reason lines to pass on."""
        if self.parallel_forward is not None:
            self.parallel_forward.cancel(reason)
            return
        if self.stored_invite_replay is not None:
            self.stored_invite_replay.defer_cancel_until_branches_restored(reason)
            return
        self.cancelled = True
        dialog = self.forwarding.dialog
        if dialog is not None:
            dialog.cancelled = True
        fork = self.fork
        if fork is not None:
            fork.cancel(reason, now)
            if fork.open_branch_count == 0 and not fork.final_status and not self.final_status:
                self.reject(487)  # no branch is open, and the policy awaits something else
                self._end_fork(fork, 487)
        elif not self.final_status:
            self.reject(487)

    def on_policy_returned(self) -> None:
        """Handle the end of the policy's routing function, making sure that the request is not left
        without a final response.
        """
        if self.stored_invite_replay is not None:
            if self._continue_failed_call():  # as the previous worker did, so that its further branches are restored
                return
            self.stored_invite_replay.restore_remaining_branches()
        fork = self.fork
        self.outcome = None
        if self.parallel_forward is not None:
            self.parallel_forward.on_handler_ended()
        elif fork is None:
            if self.dropped and self.server_transaction is not None:
                self.worker.transaction_layer.abandon_transaction(self.server_transaction)
            elif self.fallback_response_status and not self.final_status and not self.dropped:
                self.reject_no_capacity(self.fallback_response_status)
            elif not self.final_status and not self.dropped and not self.is_response_deferred:
                self.worker.log.warning("policy gave no answer", method=self.method)
                self.failure_cause = causes.POLICY_ERROR
                self.reject(500)
            observer = self.worker.features.dialog_observer
            if observer is not None:
                observer.on_invite_rejected(self.forwarding, self.final_status)
        elif self.final_status:
            self._end_fork(fork, self.final_status)
        elif self.dropped:
            self._end_fork(fork, 500)
            if self.server_transaction is not None:
                self.worker.transaction_layer.abandon_transaction(self.server_transaction)
        elif fork.open_branch_count == 0 and not fork.final_status:
            self._forward_best_failure(fork)

    def _end_fork(self, fork: Fork, status: int) -> None:
        """Cancel the fork's branches because the request was replied to locally or dropped."""
        if self.forwarding.dialog is not None and not self.in_dialog:
            # the dialog may have been created after the fork
            fork.dialog_observer = self.worker.features.dialog_observer
        self._remove_stored_request()
        fork.end_with_status(status, self.worker.now)

    def on_request_moved_to_other_worker(self) -> None:
        """Drop the server transaction, because the request was handed to another worker."""
        if self.server_transaction is not None and self.fork is None:
            self.dropped = True
            self.worker.transaction_layer.abandon_transaction(self.server_transaction)

    def on_all_branches_failed(self, fork: Fork, now: float) -> None:
        """Handle the failure of all branches, by completing the result of `relay()`.

        A feature may start a new attempt instead, for example with credentials. A policy that
        awaits the result continues and decides what happens next. If the policy has already
        returned, the best failure response is forwarded upstream.
        """
        if self.is_resumed_after_takeover and self.parallel_forward is None and _did_other_node_forward_cancel(fork):
            self.cancelled = fork.cancelled = True
            if self.forwarding.dialog is not None:
                self.forwarding.dialog.cancelled = True
        for feature in self.worker.features.hooks_for_on_all_branches_failed:
            if feature.on_all_branches_failed(self, fork, now):
                return
        outcome = self.outcome
        is_awaited = outcome is not None and self.awaited_operation is outcome
        if outcome is not None:
            earlier_branches = self.branch_count_before_last_relay
            outcome.response = fork.best_failed_branch(earlier_branches).response if fork.branches else None
            outcome.end(fork.best_failure_status(earlier_branches) if fork.branches else 500)
        if not is_awaited and self.coroutine is None:
            self._forward_best_failure(fork)
        elif self.awaited_operation is not None and not fork.open_branch_count:
            self._report_policy_wait(fork)

    def _forward_best_failure(self, fork: Fork) -> None:
        """Forward the fork's best failure upstream, and record it in the CDR or history."""
        if self.parallel_forward is not None:
            self.parallel_forward.on_handler_ended()
            return
        if self._continue_failed_call():
            return
        if not self.in_dialog and self.forwarding.dialog is None:
            history.add_failed_call_event(self)
        elif not self.in_dialog:
            # the dialog may have been created after the fork
            fork.dialog_observer = self.worker.features.dialog_observer
        self._remove_stored_request()
        had_response = fork.final_status != 0
        fork.forward_best_response(self.worker.now)
        if fork.is_invite and not self.in_dialog and not had_response:
            keep_failed_call(self, fork, fork.server_transaction.datagram)

    def _continue_failed_call(self) -> bool:
        """Return True if the server itself has continued a failed call whose handler has ended."""
        checks = self.worker.features.get(DefaultChecks) if self.forwarding.is_invite and not self.in_dialog else None
        return checks is not None and checks.continue_failed_call is not None and checks.continue_failed_call(self)

    def discard_failed_fork(self) -> None:
        """Forget a fork whose branches have all failed, without responding. The next relay starts a new one."""
        fork = self.fork
        if fork is not None:
            fork.discard_failure_responses()
            fork.owner = None
            self.fork = None

    def on_fork_succeeded(self, fork: Fork, now: float) -> None:
        """Resume the policy with the result of `relay()`, after the first 2xx was forwarded."""
        self._remove_stored_request()
        self.final_status = fork.final_status
        self.fork = None  # the fork stays alive for 2xx retransmissions
        if fork.dialog_observer is None and self.forwarding.dialog is not None and not self.in_dialog:
            # A dialog created while the call was ringing would never see the call end.
            self.forwarding.dialog.on_failure(self.final_status)
        for feature in self.worker.features.hooks_for_on_fork_succeeded:
            feature.on_fork_succeeded(self.forwarding)
        outcome = self.outcome
        if outcome is not None:
            outcome.end(fork.final_status)

    def on_call_taken_over_by_peer(self) -> None:
        """Stop running the policy for this request, because another node has taken over the call."""
        self.dropped = self.is_handed_to_other_worker = True
        self.coroutine = self.awaited_operation = self.fork = self.stored_invite_replay = None
        outcome = self.outcome
        if outcome is not None:
            outcome.fork = outcome.waiter = None
        if self.parallel_forward is not None:
            self.parallel_forward.on_call_taken_over_by_peer()

    # -- responses ------------------------------------------------------------------------------

    def on_timer(self, timer: int, now: float) -> None:
        """Send 100 Trying for an INVITE after 200 ms (RFC 3261 §17.2.1).

        The 100 is postponed, a limited number of times, while the INVITE has been neither forwarded
        nor stored for recovery. The caller then keeps retransmitting, so the call is not lost if
        this worker crashes (rule R20 in ARCHITECTURE.md). The 100 to a re-INVITE also waits for the
        next hop's first response. A B2BUA must not wait for the other leg, so it stores the re-INVITE instead.
        """
        server = self.server_transaction
        if server is None or server.datagram or self.final_status or self.dropped:
            return
        if timer < _MAX_TIMES_TO_POSTPONE_100_TRYING and self._would_be_lost_on_crash():
            worker = self.worker
            if timer == _SEND_100_TRYING_TIMER_ID and worker.send_to_anycast_peers is not None:
                worker.send_to_anycast_peers(self.message.data)
            server.start_transaction_user_timer(now, worker.trying_delay_s, timer + 1)
        elif (
            timer < _MAX_TIMES_TO_AWAIT_NEXT_HOP and self._is_unconfirmed_udp_reinvite() and not self._store_reinvite()
        ):
            server.start_transaction_user_timer(now, self.worker.trying_delay_s, timer + 1)
        else:
            self.send_response(100, b"Trying", b"", b"")

    def _is_unconfirmed_udp_reinvite(self) -> bool:
        """Return True for a forwarded re-INVITE whose next hop has not responded, and whose sender retransmits."""
        fork = self.fork
        if fork is None or not fork.is_in_dialog or self.source.transport or not fork.branches:
            return False
        return bool(fork.branches[-1].state <= CALLING)

    def _store_reinvite(self) -> bool:
        """Store a re-INVITE of a call in B2BUA mode for another worker or node.

        Return False if its sender must keep retransmitting it: in another mode, or if a peer would lack it.
        """
        hiding, worker = self.forwarding.topology_hiding_state, self.worker
        if hiding is None or not hiding.is_b2bua:
            return False
        if worker.send_to_anycast_peers is not None:
            return False  # anycast nodes do not resume each other's stored requests
        expires_at = worker.wall + int(worker.transaction_layer.transaction_timeout_s)
        for feature in worker.features.hooks_for_on_invite_still_ringing:
            self.stored_request_key = (
                feature.on_invite_still_ringing(self.forwarding, expires_at) or self.stored_request_key
            )
        tracker = worker.dialog_tracker
        return len(self.stored_request_key) > 0 or (tracker is not None and tracker.store.cluster is None)

    def _would_be_lost_on_crash(self) -> bool:
        """Return True if the request would be lost if this worker crashed now.

        That is so until a branch has been sent or the request has been stored for recovery.
        """
        fork = self.fork
        if fork is not None:
            for branch in fork.branches:
                # a branch that waits for a push has stored the request
                if branch.client_transaction is not None or branch.target.push_notification_data is not None:
                    return False
                if branch.target.forward is not None and len(branch.via_branch) > 0:
                    return False
        return True

    def reply_address(self) -> Address:
        """Return the address for responses, always on the source host (RFC 3261 §18.2.2, RFC 3581 §4).

        Some old phones send from one port and listen on another, so the port in Via is used if the
        host in Via is the source host. Otherwise the source port is used, because a phone behind
        NAT knows neither its public host nor its public port. The source port is also used if Via
        has `rport`.
        """
        port = self.message.sent_by_port() or SIP_PORT
        if port == self.source.port or self.message.wants_rport() or self.source.transport:
            return self.source
        if not via_matches_source(self.message, self.source):
            return self.source
        return parse_address(self.source.host, port)

    def send_response(self, status: int, reason: bytes, headers: bytes, body: bytes) -> None:
        """Send a response to the request; a second final response is ignored."""
        if self.final_status or self.dropped:
            return
        # the caller has already received this response, or must not receive it
        if self.stored_invite_replay is not None:
            if status >= 200:
                self.stored_invite_replay.restore_remaining_branches()
            return
        if self.parallel_forward is not None:
            self.parallel_forward.on_local_response(status, reason, headers)
            return
        worker = self.worker
        if status == 200 and self.method == "OPTIONS":
            headers += _missing_options_reply_headers(headers)
        tag = worker.branch_and_route_signer.local_to_tag(self.message) if status > 100 else b""
        via = self.forwarding.top_via or None
        source = self.source if via is None else None
        copies_record_route = (  # RFC 3261 §12.1.1
            100 < status < 300
            and self.message.has(RECORD_ROUTE)
            and self.method in DIALOG_FORMING_METHODS
            and b"\nrecord-route:" not in b"\n" + headers.lower()  # a feature has copied it
        )
        datagram = build_response(self.message, status, reason, tag, headers, body, via, copies_record_route, source)
        if self.forwarding.topology_hiding_state is not None:
            datagram = get_topology_hiding_hooks(worker).hide_topology_in_generated_response(self.forwarding, datagram)
        if status >= 200:
            self.final_status = status
            if status == 483:
                worker.counters.add(TOO_MANY_HOPS, 1)
            elif status == 403 and not self.in_dialog:
                self._log_forbidden(reason)
            if status >= 300 and not self.in_dialog:
                self._record_rejection_reason(status, reason)
                if self.forwarding.is_invite and (self.rejected_by or status not in CHALLENGE_STATUSES):
                    keep_failed_call(self, self.fork, datagram)
        if self.server_transaction is not None:
            self.server_transaction.send_response(status, datagram, worker.now)
            return
        worker.transaction_layer.send_stateless(datagram, self.reply_address(), self.listener)
        worker.counters.add(STATELESS_RESPONSES_SENT, 1)
        worker.counters.add(STATELESS_1XX_SENT + status // 100 - 1, 1)

    def _record_rejection_reason(self, status: int, reason: bytes) -> None:
        """Record in the CDR or history which check or policy rejected the request.

        A digest challenge does not count as a rejection.
        """
        fork, dialog = self.fork, self.forwarding.dialog
        if self.cancelled or (not self.rejected_by and status in CHALLENGE_STATUSES):
            return
        branch = (
            None if fork is None or not fork.branches else fork.best_failed_branch(self.branch_count_before_last_relay)
        )
        cdr_fields = record_rejection(self.forwarding, branch, self.rejected_by, status, reason, self.failure_cause)
        if dialog is None:
            history.add_rejection_event(self, cdr_fields, status)
        else:
            dialog.staged_optional_fields = cdr_fields | history.build_party_fields(self)
            if fork is not None and not self.in_dialog:
                stage_failed_attempts(dialog, self.forwarding, fork.branches, status)

    def _log_forbidden(self, reason: bytes) -> None:
        """Log a warning for a request that was rejected with 403."""
        offender = describe_offender(self.worker, self.source)
        self.worker.log.warning(
            "request refused", **offender, reason=reason, method=self.method, user=self.message.from_uri
        )

    def reject(self, status: int, headers: bytes = b"") -> None:
        """Send a final response with the standard reason phrase."""
        self.send_response(status, reason_phrase(status), headers, b"")

    def reject_no_capacity(self, status: int) -> None:
        """Reject the request for lack of capacity; a 503 gets Retry-After."""
        self.rejected_by = self.rejected_by or REJECTED_BY_OVERLOAD_CONTROL
        self.reject(status, b"Retry-After: 5\r\n" if status == 503 else b"")


def _did_other_node_forward_cancel(fork: Fork) -> bool:
    """Return True if a branch's 487 shows that the caller has cancelled through another node.

    This applies to an INVITE that this worker took over after a crash or failover. If a 487 arrives
    before the ring timeout although this worker sent no CANCEL, another cluster node must have
    forwarded the caller's CANCEL.
    """
    return any(
        branch.status == 487
        and (branch.client_transaction is not None or branch.target.forward is not None)
        and not branch.is_failover_stopped
        and not 0 < branch.final_response_deadline_ms <= fork.worker.wall_ms + RING_TIMEOUT_TOLERANCE_MS
        for branch in fork.branches
    )


def _missing_options_reply_headers(headers: bytes) -> bytes:
    """Return the Allow, Accept and Supported lines that `headers` lacks, for a 200 to OPTIONS. See RFC 3261 §11.2."""
    if not headers:
        return CAPABILITY_HEADERS
    present = {line.partition(b":")[0].strip().lower() for line in headers.split(b"\r\n")}
    lines = CAPABILITY_HEADERS.splitlines(keepends=True)
    return b"".join(line for line in lines if line.partition(b":")[0].lower() not in present)
