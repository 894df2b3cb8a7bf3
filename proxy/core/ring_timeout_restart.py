"""Restarts the ring timeout at provisional responses; see `[routing] ring_timeout_restart`."""

from __future__ import annotations

from proxy.core.branch_states import PROCEEDING
from proxy.core.fork import Fork


class RingTimeoutRestartRule:
    """The rule that decides which provisional responses restart the ring timeout.

    With `at_every_1xx`, every response from 101 to 199 restarts it; otherwise only the first 18x of
    a branch does. The rule is consulted only when the timeout expires, so it adds no work to the
    response path.
    """

    def __init__(self, at_every_1xx: bool) -> None:
        self.at_every_1xx = at_every_1xx

    def last_restart_time(self, fork: Fork, attempt: int) -> float | None:
        """Return the monotonic time of the latest response that restarts the ring timeout of
        one forwarding attempt, or None if none of its ringing branches has received one.
        """
        times = [
            # These responses also restart timer C (RFC 3261 §16.7 step 2).
            branch.timer_c_deadline - fork.worker.timer_c_s if self.at_every_1xx else branch.ringing_since
            for branch in fork.branches
            if branch.state == PROCEEDING and not branch.is_failover_stopped
            if branch.forwarding_attempt_number == attempt or not branch.final_response_deadline_ms
        ]
        return max(times, default=0.0) or None
