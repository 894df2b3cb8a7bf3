"""The awaitable result of `relay()`, with its timeout."""

from __future__ import annotations

import cython

from proxy.core.async_operations import AsyncOperation, rounded_timeout_s
from proxy.core.branch import Branch
from proxy.core.branch_states import FINAL_RESPONSE_RECEIVED
from proxy.core.fork import Fork
from proxy.core.ring_timeout_restart import RingTimeoutRestartRule
from proxy.sip.message import Message

_INVITE_BACKUP_TIMER_ID = 0  # the ID of a ring timer is its forwarding attempt's number plus 1
_DELAY_BEFORE_INVITE_BACKUP_S = 1.0  # calls that are answered sooner are never stored
_MIN_TIMEOUT_EXTENSION_S = 0.05  # the timers count in tenths of a second


class RelayFuture(AsyncOperation):
    """The awaitable result of `relay()`; `status` is 0 until it has completed.

    `response` is the best failure response as received, or None if there was none.
    """

    def __init__(self) -> None:
        self.init_relay_fields()

    def init_relay_fields(self) -> None:
        """Initialise the result of a new `relay()` call. It replaces `__init__`, which is slower in compiled code."""
        self.init_fields()
        self.status = 0
        self.is_operation_running = True
        self.response: Message | None = None
        self.fork: Fork | None = None  # set if the relay has a timeout
        self.timeout = 0.0  # of the latest relay
        # the running timeouts; there are several if relays have joined
        self._timeout_by_attempt: dict[int, float] | None = None
        self.stored_invite_key = b""  # key of the stored request, for recovery by another worker

    def outcome(self) -> RelayFuture:
        """Return the value of `await request.relay()`. This object is both the awaitable and its
        result, so it returns itself.
        """
        return self

    def end(self, status: int) -> None:
        """Complete the result of `relay()` with the final `status`.

        If the request was stored for recovery after a worker crash, the stored copy is removed.
        """
        fork = self.fork
        if self.stored_invite_key and fork is not None:
            for feature in fork.worker.features.hooks_for_on_ringing_ended:
                feature.on_ringing_ended(self.stored_invite_key)
        self.status = status
        self.fork = None
        self.finish(None)

    def set_timeout(self, fork: Fork, timeout: float, now: float) -> None:
        """Start the timer that ends this `relay()` after `timeout` seconds.

        For an initial INVITE, also start a second timer. If the INVITE is still ringing when that
        timer fires, it is stored so that another worker can recover it after a crash.
        """
        self.fork = fork
        self.timeout = rounded_timeout_s(timeout)
        fork.final_response_deadline_ms = fork.worker.wall_ms + cython.cast(cython.int, self.timeout * 1_000)
        timers = fork.worker.transaction_layer.timers
        if self._timeout_by_attempt is None:
            self._timeout_by_attempt = {}
        self._timeout_by_attempt[fork.forwarding_attempt_number] = self.timeout
        timers.start(now, self.timeout, self, fork.forwarding_attempt_number + 1)
        if fork.is_invite and not fork.is_in_dialog:
            timers.start(now, _DELAY_BEFORE_INVITE_BACKUP_S, self, _INVITE_BACKUP_TIMER_ID)

    def on_timer(self, timer: int, now: float) -> None:
        """Handle the expiry of the timeout or the backup timer of a `relay()` call.

        At the timeout, the branches without a final response fail, unless a provisional response
        has restarted the timeout. At the backup timer, the still ringing INVITE is stored for crash
        recovery.
        """
        fork = self.fork
        if fork is not None and timer == _INVITE_BACKUP_TIMER_ID:
            self._store_invite_for_recovery(fork)
        elif fork is not None:
            self._on_ring_timeout(fork, timer - 1, now)

    def _on_ring_timeout(self, fork: Fork, attempt: int, now: float) -> None:
        """Time out the branches of one relay, or all of them if no joined relay's timeout is still running."""
        timeouts = self._timeout_by_attempt or {}
        if self._extend_ring_timeout(fork, attempt, timeouts.get(attempt, self.timeout), now):
            return
        timeouts.pop(attempt, None)
        ringing = _open_branches(fork)
        expired = [branch for branch in ringing if branch.forwarding_attempt_number == attempt]
        if not timeouts or (len(expired) == len(ringing) and not fork.untried_q_value_groups):
            fork.time_out_open_branches(now)
            return
        for branch in expired:
            branch.is_failover_stopped = True
            fork.on_response_timeout(branch, now)
        if self.fork is not None:
            fork.report_branches_changed()

    def _extend_ring_timeout(self, fork: Fork, attempt: int, timeout: float, now: float) -> bool:
        """Keep waiting if a provisional response has restarted the ring timeout. Return False if
        the timeout has expired.
        """
        worker = fork.worker
        rule = worker.features.get(RingTimeoutRestartRule)
        restarted_at = rule.last_restart_time(fork, attempt) if rule is not None and fork.is_invite else None
        if restarted_at is None or restarted_at + timeout < now + _MIN_TIMEOUT_EXTENSION_S:
            return False
        remaining_s = rounded_timeout_s(restarted_at + timeout - now)
        worker.transaction_layer.timers.start(now, remaining_s, self, attempt + 1)
        # A worker or node that takes the call over needs the new deadline.
        deadline_ms = worker.wall_ms + round(remaining_s * 1_000)
        if attempt == fork.forwarding_attempt_number:
            fork.final_response_deadline_ms = deadline_ms
        for branch in fork.branches:
            if branch.forwarding_attempt_number == attempt:
                branch.final_response_deadline_ms = deadline_ms
        fork.report_branches_changed()
        if self.stored_invite_key:
            self._store_invite_for_recovery(fork)
        return True

    def _store_invite_for_recovery(self, fork: Fork) -> None:
        """Store a ringing INVITE for crash recovery, by calling each feature's
        `on_invite_still_ringing` hook (rule R20 in ARCHITECTURE.md).

        Another worker can then run the policy for it again if this worker crashes.
        """
        worker, forwarding = fork.worker, fork.forwarding
        if self.waiter is not None:
            deadlines_ms = [branch.final_response_deadline_ms for branch in _open_branches(fork)]
            deadlines_ms.append(fork.final_response_deadline_ms)
            expires_at = (max(deadlines_ms) + 999) // 1_000
            for feature in worker.features.hooks_for_on_invite_still_ringing:
                self.stored_invite_key = (
                    feature.on_invite_still_ringing(forwarding, expires_at) or self.stored_invite_key
                )


def _open_branches(fork: Fork) -> list[Branch]:
    return [branch for branch in fork.branches if branch.state != FINAL_RESPONSE_RECEIVED and not branch.is_timed_out]
