"""Gateway routing with failover: `relay_to` tries a set's gateways until one accepts.

The next gateway is tried after no response, no ringing, or 408, 500, 502, 503 or 504; for an emergency call, after any
rejection. A call that has rung or been cancelled does not fail over, nor does one that a gateway has authenticated
(backend_auth.py). A gateway that was given up for its post-dial delay is tried again if no other takes the call.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Generator
from typing import Any

import cython

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.async_operations import AsyncOperation, rounded_timeout_s
from proxy.core.branch import CHALLENGE_STATUSES, DEFAULT_FAILOVER_STATUSES, Branch
from proxy.core.branch_states import FINAL_RESPONSE_RECEIVED
from proxy.core.fork import Fork
from proxy.core.policy_acks import relay_ack
from proxy.core.policy_usage import MAX_RECORDED_MISSING_AWAITS, RECORDED_MISSING_AWAITS
from proxy.core.proxy_request import ProxyRequest
from proxy.core.relay_future import RelayFuture
from proxy.core.ringing_timeout import EMERGENCY_RINGING_TIMEOUT_S
from proxy.dialog.billing.rejection_sources import REJECTED_NO_GATEWAY
from proxy.features.gateways.affinity import follows_registrations, has_user_affinity, sender_username
from proxy.features.gateways.backend_auth import on_backend_failure
from proxy.features.gateways.channels import acquire_channel, is_channel_free, is_node_quota_exhausted, release_channel
from proxy.features.gateways.deck_rate import find_deck_rate, order_by_cost
from proxy.features.gateways.gateway_sets import Gateways, find_routes, find_source_gateway
from proxy.features.gateways.registrars import find_registrar, respond_to_refresh, store_registrar
from proxy.features.gateways.related_calls import find_gateway_of_related_call
from proxy.features.gateways.results import record_gateway_result
from proxy.features.gateways.trunk_auth import TrunkAuthentication, can_retry_with_credentials, on_credentials_rejected
from proxy.features.spending.admission import Refusal, admit_attempt
from proxy.features.spending.budget import Budget
from proxy.features.toll_fraud.protected import canonical_uri_host
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.health import postpone_next_probe_call
from proxy.gateways.routes import Routes
from proxy.gateways.selection import RankedGateways
from proxy.limits.causes import PRICE_LIMIT
from proxy.registrar.lookup import Target
from proxy.sip.message import Message
from proxy.transaction.timers import TimerOwner

__all__ = [
    "DEFAULT_FAILOVER_STATUSES",
    "GatewayResult",
    "Gateways",
    "find_routes",
    "find_source_gateway",
    "has_free_channel",
    "relay_to",
]

STATUS_UNAVAILABLE = 503
STATUS_NOT_FOUND = 404
STATUS_NO_SUCH_DIALOG = 481
# The first wait for unused channel quota from other nodes. Each further wait is twice as long, for a busy peer.
_CHANNEL_QUOTA_WAIT_S = 0.1
_MAX_CHANNEL_QUOTA_WAITS = 4
_MIN_WAIT_AFTER_TAKEOVER_S = 2.0  # the 180 may have gone to the failed node, and the gateway has yet to repeat it
_OUTAGE_STATUSES = (408, 503, 504)
_CALLEE_REJECTIONS = (486, 600, 603)  # any other gateway would get the same response


class PostDialDelayTimer(TimerOwner):
    """Timer that fails over when a gateway does not ring in time and another one is available.

    A timer cannot be cancelled, so `failover` is cleared when the attempt ends, which frees the request.
    """

    def start(self, failover: GatewayFailover, fork: Fork, timeout_s: float) -> None:
        """Start the timer for the fork's latest branch. It replaces `__init__`, whose arguments are slower to pass."""
        self.failover: GatewayFailover | None = failover
        self.branch: Branch | None = fork.branches[-1]
        self.timeout_s, self.has_expired = timeout_s, False
        sent_ms = self.branch.sent_at_ms  # in the past if the call was taken over
        if sent_ms and fork.worker.wall_ms - sent_ms >= 1_000:
            remaining_s = timeout_s - (fork.worker.wall_ms - sent_ms) // 1_000
            timeout_s = max(remaining_s, min(timeout_s, _MIN_WAIT_AFTER_TAKEOVER_S))
        fork.worker.transaction_layer.timers.start(fork.worker.now, rounded_timeout_s(timeout_s), self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Time out the current branch, so that the next gateway is tried. Leave the branch alone if
        it is ringing or has a final response, or if no other gateway is available.
        """
        failover, timed_branch = self.failover, self.branch
        if failover is None or failover.fork is None or timed_branch is None:
            return
        fork, target = failover.fork, timed_branch.target
        branch = _branches_to(fork, target)[-1]
        is_waiting = not (branch.state == FINAL_RESPONSE_RECEIVED or branch.is_timed_out or branch.ringing_since)
        if branch is timed_branch and is_waiting and failover.has_other_gateway():
            self.has_expired = True
            fork.on_response_timeout(branch, now)  # resumes the policy if no branch is left
        branch = _branches_to(fork, target)[-1]
        if self.failover is not None and branch is not timed_branch:  # it has moved on to the next address
            self.branch, self.has_expired = branch, False
            fork.worker.transaction_layer.timers.start(now, rounded_timeout_s(self.timeout_s), self, 0)
        else:
            self.failover = None  # break the reference cycle


class GatewayResult:
    """The result of routing a request to a gateway set with `relay_to`."""

    def __init__(self) -> None:
        self.status = STATUS_UNAVAILABLE  # the final status, as in the result of `relay()`
        self.response: Message | None = None  # the best failure response
        self.gateway: Gateway | None = None  # the gateway that accepted the request
        self.tried: list[Gateway] = []

    def __repr__(self) -> str:
        return f"<GatewayResult {self.status} gateway={self.gateway} tried={self.tried}>"


GatewayResultConverter = Callable[[ProxyRequest, GatewayResult], Any]


def relay_to(
    request: ProxyRequest,
    gateway_set: str | Routes,
    key: str | bytes | None,
    max_attempts: int,
    failover_statuses: Collection[int],
    timeout: float | None,
    response_timeout: float | None,
    load_balancer_resource: str = "",
    convert_result: GatewayResultConverter | None = None,
    budget: Budget | None = None,
) -> Awaitable[Any]:
    """Return an awaitable that forwards a request to a gateway set, with failover.

    Awaiting it gives a `GatewayResult`. If `convert_result` is given, that function is called with
    the request and this result, and its return value is given instead.
    """
    failover = GatewayFailover.__new__(GatewayFailover)
    failover.init_failover(request, max_attempts, failover_statuses, timeout, load_balancer_resource)
    failover.gateway_set, failover.policy_key = gateway_set, key.encode() if isinstance(key, str) else key or b""
    failover.response_timeout, failover.result_converter = response_timeout, convert_result
    failover.budget = budget
    return failover


class GatewayFailover:
    """The state of one `relay_to` call, which tries the gateways of a set in turn.

    It starts when the policy awaits it. Each step returns the operation to wait for before the next
    step, or None when `result` is complete.
    """

    gateway_set: str | Routes
    policy_key: bytes
    hash_key: bytes | None
    response_timeout: float | None
    result_converter: GatewayResultConverter | None
    budget: Budget | None

    def __await__(self) -> Generator[AsyncOperation, None, Any]:
        self.was_awaited_by_policy = True
        if self.request.in_dialog:
            awaitable = _relay_in_dialog(self.request, self.ring_timeout, self.response_timeout)
            self.result = yield from awaitable.__await__()
        else:
            self._select_gateway_set()
            is_register = self.request.forwarding.upstream_registration is not None
            pending = None if is_register and self._respond_to_refresh(False) else self.try_next_gateway()
            while pending is not None:
                if not cython.cast(AsyncOperation, pending).is_done:
                    yield pending
                pending = self.on_attempt_or_quota_wait_finished()
            if is_register and (self.result.response is None or self.result.response.status in _OUTAGE_STATUSES):
                self._respond_to_refresh(True)
        if self.result_converter is None:
            return self.result
        return self.result_converter(self.request, self.result)

    def __del__(self) -> None:
        if not self.was_awaited_by_policy and len(RECORDED_MISSING_AWAITS) < MAX_RECORDED_MISSING_AWAITS:
            RECORDED_MISSING_AWAITS.append("relay_to")

    def init_failover(
        self,
        request: ProxyRequest,
        max_attempts: int,
        failover_statuses: Collection[int],
        timeout: float | None,
        load_balancer_resource: str,
    ) -> None:
        """Initialise the failover state for one request. This is a separate method because passing
        arguments to `__init__` is slower.
        """
        self.was_awaited_by_policy = False
        self.request = request
        self.max_attempts = max_attempts
        self.failover_statuses = failover_statuses
        self.ring_timeout = timeout
        # the load_balancer resource that the call needs; "" for none
        self.load_balancer_resource = load_balancer_resource
        self.result = GatewayResult()
        self.tried_targets: list[Target] = []  # the targets of the gateways in `result.tried`
        self.first_branch_index = -1  # index in the fork of the first branch to a gateway
        self.channel_quota_waits = 0
        self.slow_gateway: Gateway | None = None  # the first that did not ring in time, until it is tried again
        self.has_retried_slow_gateway = False
        self.refusal: Refusal | None = None  # why the budget has kept a gateway from being tried
        self.has_affordable_gateway = False
        # the current attempt
        self.fork: Fork | None = None
        self.pending_relay_future: RelayFuture | None = None
        self.gateway: Gateway | None = None
        self.started_at = 0.0
        self.trunk_auth: TrunkAuthentication | None = None
        self.post_dial_delay_timer: PostDialDelayTimer | None = None
        # the attempt had failed before the call was taken over
        self.has_failed_on_previous_worker = False

    def _select_gateway_set(self) -> None:
        """Look up the members and the failover timeouts of the gateway set that the policy has
        passed to `relay_to`. Raise ValueError if there is no such set.
        """
        gateways = self.request.worker.features.get(Gateways)
        if gateways is None:
            raise RuntimeError("this node has no gateways")
        self.gateways, gateway_set, resource = (gateways, self.gateway_set, self.load_balancer_resource)
        if isinstance(gateway_set, str):
            name, members = gateway_set, gateways.get_gateway_set(gateway_set)
            if resource:
                members = gateways.filter_by_load_balancer_resource(members, resource)
            members = order_by_cost(self.request, gateways, members)
        elif resource and not gateway_set.set_name:
            raise ValueError("resource cannot be used with routes from dr_rules")
        else:
            name, members = gateway_set.set_name, gateway_set
        self.members = members
        self.timeouts = gateways.get_timeouts(name)
        if self.response_timeout is None:
            self.response_timeout = self.timeouts.response_timeout
        self.hash_key = self.policy_key or _default_hash_key(self.request, members)
        self._create_gateway_selector()

    def _create_gateway_selector(self) -> None:
        self.selector = self.gateways.create_gateway_selector(
            self.members, self.request.worker, self.hash_key, self.load_balancer_resource
        )

    def _respond_to_refresh(self, has_failed: bool) -> bool:
        """Respond to a REGISTER in the name of its PBX if that is allowed, and return True if so."""
        if self.request.final_status or self.request.dropped:
            return False
        gateway = respond_to_refresh(self.request, self.members, self.hash_key, has_failed)
        if gateway is not None:
            self.result.status, self.result.response, self.result.gateway = 200, None, gateway
        return gateway is not None

    # -- choosing a gateway -----------------------------------------------------------------------

    def try_next_gateway(self) -> AsyncOperation | None:
        """Send the request to the next gateway that has a free channel."""
        request, tried = self.request, self.result.tried
        if request.stored_invite_replay is not None:
            return self._reselect_gateway_of_previous_worker()
        while not request.final_status and not request.cancelled:
            gateway = self._select_gateway()
            if gateway is None and not tried and self._should_wait_for_channel_quota():
                self.channel_quota_waits += 1
                return request.pause(_CHANNEL_QUOTA_WAIT_S * (1 << (self.channel_quota_waits - 1)))
            if gateway is None or self._is_at_attempt_limit():
                break
            if self._is_within_budget(gateway) and self._acquire_channel(gateway, True):
                postpone_next_probe_call(self.gateways.state_table, gateway.state_table_row, request.worker.wall_ms)
                return self._start_attempt(gateway)
        if self.refusal is not None and not self.has_affordable_gateway:
            self.result.status = self.refusal.reject(request)
        elif not tried:
            # Only LCR knows that a number has no route.
            has_route = self.members.members or self._is_whole_set()
            request.fallback_response_status = STATUS_UNAVAILABLE if has_route else STATUS_NOT_FOUND
            request.rejected_by = REJECTED_NO_GATEWAY
        return self._retry_slow_gateway()

    def _is_whole_set(self) -> bool:
        """Return True if neither routing rules nor prices have chosen the gateways."""
        return isinstance(self.gateway_set, str) and not isinstance(self.members, RankedGateways)

    def _is_within_budget(self, gateway: Gateway) -> bool:
        """Store a call's price at a gateway, and reserve money for it. Return False if the gateway must be skipped."""
        request = self.request
        if not request.forwarding.is_invite:
            return True
        refusal = admit_attempt(request, gateway.name_bytes, find_deck_rate(request, gateway), self.budget)
        if refusal is not None and (self.refusal is None or self.refusal.cause == PRICE_LIMIT):
            self.refusal = refusal
        self.has_affordable_gateway |= refusal is None
        return refusal is None

    def _is_at_attempt_limit(self) -> bool:
        """Return True if the policy allows no further attempt. An emergency call has no such limit."""
        return 0 < self.max_attempts <= len(self.result.tried) and not self.request.is_emergency

    def _retry_slow_gateway(self) -> AsyncOperation | None:
        """Send the call again, without a time limit, to a gateway that did not ring in time. It may only be slow."""
        gateway, request = self.slow_gateway, self.request
        self.slow_gateway = None
        if gateway is None or request.final_status or request.cancelled or not self._acquire_channel(gateway, True):
            return None
        self.has_retried_slow_gateway = True
        return self._start_attempt(gateway)

    def _select_gateway(self) -> Gateway | None:
        """Return the preferred gateway, then those in the set's order; None if none is left."""
        wall_ms = self.request.worker.wall_ms
        if not self.selector.tried_gateways:
            gateway = self._find_preferred_gateway()
            if gateway is not None and self.gateways.state_table.is_gateway_available(gateway.state_table_row, wall_ms):
                self.selector.tried_gateways.append(gateway)
                return gateway
        return self.selector.next_gateway(wall_ms)

    def _find_preferred_gateway(self) -> Gateway | None:
        """Return the gateway that has challenged the request, or has a call or a registration that it depends on.

        A disabled gateway keeps serving its calls and registrations, so that it can be drained.
        """
        request, members = self.request, self.members
        gateway = self.gateways.digest_retry_affinity.pop_challenging_gateway(request.message.call_id, members)
        if gateway is not None and not self.gateways.state_table.is_disabled(gateway.state_table_row):
            return gateway
        if len(members.members) < 2 or request.method == "REGISTER":
            return None
        # A held call overrides neither the policy's key nor the prices of least-cost routing.
        follows_held_call = request.forwarding.is_invite and not self.policy_key and self._is_whole_set()
        sources = self.gateways.index_by_source_address
        gateway = find_gateway_of_related_call(request.forwarding, members, sources, follows_held_call)
        if gateway is None and follows_registrations(members):
            return find_registrar(request, members, self.policy_key)
        return gateway

    def _should_wait_for_channel_quota(self) -> bool:
        return self.channel_quota_waits < _MAX_CHANNEL_QUOTA_WAITS and is_node_quota_exhausted(
            self.request.worker, self.gateways.state_table, self.members, self.load_balancer_resource
        )

    def _acquire_channel(self, gateway: Gateway, enforces_limits: bool) -> bool:
        """Reserve a channel on a gateway and add the call to its estimated load. Return False if no channel is free."""
        gateways = self.gateways
        if not acquire_channel(
            self.request, gateways.state_table, gateway, self.load_balancer_resource, enforces_limits
        ):
            return False
        estimate = (
            gateways.active_call_estimates.get((gateway.state_table_row, self.load_balancer_resource))
            if gateways.active_call_estimates
            else None
        )
        if estimate is not None and self.request.forwarding.is_invite:
            estimate.estimated_calls += 1
        return True

    def _reselect_gateway_of_previous_worker(self) -> AsyncOperation | None:
        """Repeat the gateway choice of the worker from which this worker has taken over a ringing call.

        After the takeover the policy runs again, and must produce the same branches. The dialog
        record lists the previous worker's branches. The next one in that list decides:

        - If it went to an untried gateway of this set, that gateway is used. The call already holds
          a channel there.
        - If it went to a gateway that had timed out before the last one, that gateway is used again.
        - Otherwise, if a gateway of this set has been tried, no further one is tried.
        - Otherwise, if it went to a gateway of another set, this set had no free gateway, and fails
          again.
        - Otherwise it went to a target that is not a gateway. That branch is recreated first, and
          the set is tried next.

        Return the operation to await, or None if this set has nothing more to try.
        """
        request = self.request
        assert request.stored_invite_replay is not None
        stored = request.stored_invite_replay.peek_next_branch_to_restore()
        # The previous worker may have had other prices.
        candidates = self.members.source if isinstance(self.members, RankedGateways) else self.members
        for gateway in candidates.members:
            if gateway.name_bytes == stored.gateway and gateway not in self.result.tried:
                self.selector.tried_gateways.append(gateway)
                return self._start_attempt(gateway)
        if self.slow_gateway is not None and self.slow_gateway.name_bytes == stored.gateway:
            gateway, self.slow_gateway, self.has_retried_slow_gateway = self.slow_gateway, None, True
            return self._start_attempt(gateway)
        if self.result.tried:
            return None
        if stored.gateway:  # no gateway of this set was free
            request.fallback_response_status = STATUS_UNAVAILABLE
            request.rejected_by = REJECTED_NO_GATEWAY
            return None
        self.gateway = None
        self.pending_relay_future = request.relay([stored.target], None, None)
        return self.pending_relay_future

    def has_other_gateway(self) -> bool:
        """Return True if an untried gateway has capacity and another attempt is allowed."""
        if self._is_at_attempt_limit():
            return False
        for gateway in self.members.members:
            if gateway not in self.selector.tried_gateways and is_channel_free(
                self.request, self.gateways.state_table, gateway, self.load_balancer_resource
            ):
                return True
        return False

    # -- one gateway ------------------------------------------------------------------------------

    def _start_attempt(self, gateway: Gateway) -> AsyncOperation | None:
        """Send the request to a gateway for the first time."""
        request = self.request
        forwarding, target = request.forwarding, _build_target_for_gateway(request, gateway)
        entry = [(target, gateway.name_bytes)]
        forwarding.gateways_tried = entry if forwarding.gateways_tried is None else forwarding.gateways_tried + entry
        self.result.tried.append(gateway)
        self.tried_targets.append(target)
        self.gateway, self.started_at = gateway, request.worker.now
        self.trunk_auth = self.post_dial_delay_timer = None
        return self._send(target)

    def _send(self, target: Target) -> AsyncOperation | None:
        """Forward the request to the current gateway, and start its ringing timeout."""
        request, replay = self.request, self.request.stored_invite_replay
        self.has_failed_on_previous_worker = (
            replay is not None and replay.peek_next_branch_to_restore().failure_status > 0
        )
        outcome = self.pending_relay_future = request.relay([target], self.ring_timeout, self.response_timeout)
        fork = self.fork = request.fork
        if fork is None or request.final_status or request.dropped:  # ended before it could be sent
            self.result.status = outcome.status
            return None
        if self.first_branch_index < 0:
            self.first_branch_index = len(fork.branches) - 1
        fork.status_not_counted_as_ringing = 183 if self.timeouts.is_183_ignored_as_ringing else 0
        # resent with credentials; the timeout keeps running
        if self.post_dial_delay_timer is not None:
            self.post_dial_delay_timer.branch = fork.branches[-1]
        elif self.timeouts.max_post_dial_delay and request.forwarding.is_invite:
            self._start_post_dial_delay_timer(fork)
        return outcome

    def _start_post_dial_delay_timer(self, fork: Fork) -> None:
        """Limit the time until the current gateway rings, unless it is the last resort."""
        if self.has_retried_slow_gateway or len(self.selector.tried_gateways) >= len(self.members.members):
            return
        timeout_s = self.timeouts.max_post_dial_delay
        if self.request._is_emergency():
            timeout_s = min(timeout_s, EMERGENCY_RINGING_TIMEOUT_S)
        timer = self.post_dial_delay_timer = PostDialDelayTimer.__new__(PostDialDelayTimer)
        timer.start(self, fork, timeout_s)

    def on_attempt_or_quota_wait_finished(self) -> AsyncOperation | None:
        """Take the next failover step after the awaited operation has completed.

        That operation is either the attempt at the current gateway, or a wait for cluster peers to
        give this node part of their share of a gateway's call limit.

        Return the next operation to await, or None when the failover is finished.
        """
        outcome, fork, gateway, result = (self.pending_relay_future, self.fork, self.gateway, self.result)
        if outcome is None:
            self._create_gateway_selector()
            return self.try_next_gateway()
        self.pending_relay_future = None
        result.status, result.response = outcome.status, outcome.response
        if gateway is None or fork is None:  # the branches of a replay that went to no gateway
            return self.try_next_gateway() if outcome.status >= 300 else None
        target = self.tried_targets[-1]
        branch = _decisive_branch_for_gateway(fork, target)
        is_rejected = can_retry_with_credentials(gateway, branch)
        if is_rejected and self._prepare_credentials(gateway, target, branch):
            return self._send(target)
        if self.post_dial_delay_timer is not None:
            self.post_dial_delay_timer.failover = self.post_dial_delay_timer.branch = None
        if self.trunk_auth is not None:
            self.trunk_auth.restore_original_cseq()
        if not self.has_failed_on_previous_worker:
            record_gateway_result(self.request, self.gateways, gateway, branch, self.started_at)
        if is_rejected:
            on_credentials_rejected(self.request.worker, self.gateways, gateway, branch)
        if 200 <= outcome.status < 300:
            self._on_accepted(fork, gateway)
            return None
        is_final = on_backend_failure(self.request, gateway, branch)
        result.status = fork.best_failure_status(self.first_branch_index)
        result.response = fork.best_failed_branch(self.first_branch_index).response
        if not self.has_failed_on_previous_worker:
            release_channel(self.request, gateway, self.load_balancer_resource)
        return self._continue_after_failure(gateway, branch, is_final)

    def _continue_after_failure(self, gateway: Gateway, branch: Branch, is_final: bool) -> AsyncOperation | None:
        """Start the next attempt after `branch` has failed. Return None if its failure ends the failover."""
        is_replay = self.request.stored_invite_replay is not None
        has_expired = self.post_dial_delay_timer is not None and self.post_dial_delay_timer.has_expired
        # The dialog record does not say which timeout has ended an attempt.
        is_slow = (has_expired and branch.has_provisional_response) or (is_replay and branch.is_timed_out)
        if is_slow and self.slow_gateway is None and not self.has_retried_slow_gateway:
            self.slow_gateway = gateway
        if is_replay or has_expired:
            return self.try_next_gateway()
        if branch.ringing_since or is_final:
            return None
        is_rejection = branch.status >= 400 and branch.status not in CHALLENGE_STATUSES
        if branch.status in self.failover_statuses or (is_rejection and self.request.is_emergency):
            return self.try_next_gateway()
        return self._retry_slow_gateway() if is_rejection and branch.status not in _CALLEE_REJECTIONS else None

    def _prepare_credentials(self, gateway: Gateway, target: Target, branch: Branch) -> bool:
        """Add the trunk's credentials to the request after a digest challenge. Return False if the
        gateway has already rejected them.
        """
        if self.trunk_auth is None:
            self.trunk_auth = TrunkAuthentication(self.gateways, self.request.forwarding, gateway, target)
        return self.trunk_auth.prepare_retry(branch)

    def _on_accepted(self, fork: Fork, current_gateway: Gateway) -> None:
        """Record which gateway responded with 2xx.

        It may be an earlier gateway whose response arrived after the failover to `current_gateway`.
        The call then counts against that earlier gateway's call limit instead.
        """
        accepting_gateway = current_gateway
        for index in range(len(self.tried_targets) - 1):
            if 200 <= _decisive_branch_for_gateway(fork, self.tried_targets[index]).status < 300:
                accepting_gateway = self.result.tried[index]
                release_channel(self.request, current_gateway, self.load_balancer_resource)
                self._acquire_channel(accepting_gateway, False)
                break
        self.result.gateway = accepting_gateway
        if self.request.forwarding.path_flow_tokens:
            store_registrar(self.request, accepting_gateway, self.hash_key or b"")


def has_free_channel(request: ProxyRequest, gateway: Gateway, load_balancer_resource: str) -> bool:
    """Return True if a gateway is enabled, available and below its concurrent call limit. No
    channel is reserved, so another call may still take the last one.
    """
    return is_channel_free(request, request.worker.features[Gateways].state_table, gateway, load_balancer_resource)


def _default_hash_key(request: ProxyRequest, gateway_set: GatewaySet) -> bytes | None:
    """Return the hash key that sends all requests of one user to the same gateway.

    It applies if the policy gives no key. The result is None if the set's normal order is to be
    used.
    """
    if not has_user_affinity(gateway_set, request.method):
        return None
    if request.method != "REGISTER" and find_source_gateway(request) is not None:
        return None  # a trunk may send all its calls with one From
    return sender_username(request.message) or None


async def _relay_in_dialog(
    request: ProxyRequest, timeout: float | None, response_timeout: float | None
) -> GatewayResult:
    """Forward an in-dialog request along its route set, ignoring the gateway set."""
    result = GatewayResult()
    if request.came_by_our_route:
        outcome = await request.relay(None, timeout, response_timeout)
        if request.method == "ACK":
            relay_ack(request, None, outcome)
        result.status, result.response = outcome.status, outcome.response
    else:
        result.status = request.fallback_response_status = STATUS_NO_SUCH_DIALOG
    return result


def _build_target_for_gateway(request: ProxyRequest, gateway: Gateway) -> Target:
    """Return the target for a request to a gateway, with the number rewritten for it."""
    request_uri, matcher = request.forwarding.request_uri, request.worker.emergency_call_matcher
    if gateway.advertised_hostport and _is_transfer_back_to_gateway(request):
        return gateway.build_target_keeping_request_uri(request_uri)
    uri = request._parsed_uri()
    number = uri.user if uri.is_sip else matcher.dialled_number(uri)
    is_rewritten = gateway.strip > 0 or len(gateway.prefix) > 0
    return gateway.build_target(request_uri, number, is_rewritten and _is_emergency_number(request, number))


def _is_emergency_number(request: ProxyRequest, number: bytes) -> bool:
    """Return True for an emergency number of the node, or for the one of the caller's own country that was dialled."""
    if request.message.has_prefixed_emergency_number and number.isdigit() and number in request.message.uri.user:
        return True
    return request.worker.emergency_call_matcher.is_emergency_number(number)


def _branches_to(fork: Fork, target: Target) -> list[Branch]:
    """Return the branches to a gateway, one per address tried, oldest first."""
    return [branch for branch in fork.branches if branch.target is target]


def _decisive_branch_for_gateway(fork: Fork, target: Target) -> Branch:
    """Return the branch of `fork` whose response counts as the result of the attempt at the gateway `target`.

    A gateway has one branch per address tried. One with a 2xx is preferred, otherwise the last one
    counts.
    """
    result_branch = fork.branches[-1]
    for branch in fork.branches:
        if branch.target is target:
            result_branch = branch
            if 200 <= branch.status < 300:
                break
    return result_branch


def _is_transfer_back_to_gateway(request: ProxyRequest) -> bool:
    """Return True if the request is the INVITE of a call transfer in which both the transferor and
    the transfer target are reached through gateways.

    This server has generated the INVITE because of a gateway's REFER. The Request-URI must stay as
    the Refer-To gave it, because Microsoft Teams identifies the transfer target by the parameters
    of that URI.
    """
    server = request.server_transaction
    if server is None or server.listener != LISTENER_ID_FOR_OWN_REQUESTS or request.forwarded_by is not None:
        return False
    is_gateway_uri = (
        canonical_uri_host(request.forwarding.request_uri) in request.worker.features[Gateways].configured_host_names
    )
    return is_gateway_uri and find_source_gateway(request) is not None
