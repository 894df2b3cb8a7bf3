"""The awaitable result of `relay()`, with its timeout."""

from __future__ import annotations

import cython

from proxy.core.fork import Fork
from proxy.core.pending import Pending, round_timeout
from proxy.sip.message import Message

RELAY_TIMEOUT_TIMER = 0  # timer IDs of an `Outcome`
RECOVERY_STORE_TIMER = 1
RECOVERY_STORE_DELAY_S = 1.0  # seconds; calls answered sooner are never stored


class Outcome(Pending):
    """The awaitable result of `relay()`; `status` is 0 until it has completed.

    `response` is the best failure response as received, or None if there was none.
    """

    def __init__(self) -> None:
        self.init_outcome()

    def init_outcome(self) -> None:
        """Initialise the result of a new `relay()` call. It replaces `__init__`, which is slower in
        compiled code.
        """
        self.init_state()
        self.status = 0
        self.in_progress = True
        self.response: Message | None = None
        self.fork: Fork | None = None  # set if the relay has a timeout
        self.timeout = 0.0
        self.recovery_key = b""  # key of the stored request, for recovery by another worker

    def outcome(self) -> Outcome:
        """Return this object, which is the value of `await request.relay()`."""
        return self

    def end(self, status: int) -> None:
        """Complete the result of `relay()` with the final `status`.

        If the request was stored for recovery after a worker crash, the stored copy is removed.
        """
        fork = self.fork
        if self.recovery_key and fork is not None:
            for feature in fork.worker.features.on_wait_ended:
                feature.on_wait_ended(self.recovery_key)
        self.status = status
        self.fork = None
        self.finish(None)

    def set_timeout(self, fork: Fork, timeout: float, now: float) -> None:
        """Start the timer that ends this `relay()` after `timeout` seconds.

        For an initial INVITE, also start the timer after which the ringing request is stored, so
        that another worker can recover it after a crash.
        """
        self.fork = fork
        self.timeout = round_timeout(timeout)
        fork.deadline_ms = fork.worker.wall_ms + cython.cast(cython.int, self.timeout * 1_000)
        timers = fork.worker.transaction_layer.timers
        timers.start(now, self.timeout, self, RELAY_TIMEOUT_TIMER)
        if fork.is_invite and not fork.is_in_dialog:
            timers.start(now, RECOVERY_STORE_DELAY_S, self, RECOVERY_STORE_TIMER)

    def on_timer(self, timer: int, now: float) -> None:
        """Handle the expiry of the timeout of a `relay()` call, or of the timer for storing a
        ringing INVITE.

        Either its timeout has expired and the open branches are given up, or the INVITE has rung
        long enough to be stored for crash recovery.
        """
        fork = self.fork
        if fork is not None and timer == RECOVERY_STORE_TIMER:
            self._store_for_recovery(fork)
        elif fork is not None:
            fork.time_out_open_branches(now)

    def _store_for_recovery(self, fork: Fork) -> None:
        """Offer a ringing INVITE to the features that store it for crash recovery (R20).

        Another worker can then run the policy for it again if this worker crashes.
        """
        worker, relay = fork.worker, fork.relay
        if self.waiter is not None:
            until = (fork.deadline_ms + 999) // 1_000
            for feature in worker.features.on_long_wait:
                self.recovery_key = feature.on_long_wait(relay, until) or self.recovery_key
