"""The awaitable result of `relay()`, with its timeout."""

from __future__ import annotations

import cython

from proxy.core.fork import Fork
from proxy.core.pending import Pending, round_timeout
from proxy.sip.message import Message

TIMEOUT_TIMER = 0  # timer IDs of an `Outcome`
STORE_TIMER = 1
STORE_AFTER_S = 1.0  # seconds; calls answered sooner are never stored


class Outcome(Pending):
    """The awaitable result of `relay()`; `status` is 0 until it has completed.

    `response` is the best failure response as received, or None if there was none.
    """

    def __init__(self) -> None:
        self.init_outcome()

    def init_outcome(self) -> None:
        """Initialise the state; cheaper than calling the class."""
        self.init_state()
        self.status = 0
        self.in_progress = True
        self.response: Message | None = None
        self.context: Fork | None = None  # set if the relay has a timeout
        self.timeout = 0.0
        self.stored_key = b""  # key of the stored request, for recovery by another worker

    def outcome(self) -> Outcome:
        """Return this object, which is the value of `await request.relay()`."""
        return self

    def end(self, status: int) -> None:
        """Complete the result of `relay()` with the final `status`.

        If the request was stored for recovery after a worker crash, the stored copy is removed.
        """
        context = self.context
        if self.stored_key and context is not None:
            for feature in context.worker.features.on_wait_ended:
                feature.on_wait_ended(self.stored_key)
        self.status = status
        self.context = None
        self.finish(None)

    def set_timeout(self, context: Fork, timeout: float, now: float) -> None:
        """Start the timer that ends this `relay()` after `timeout` seconds.

        For an initial INVITE, also start the timer after which the ringing request is stored, so
        that another worker can recover it after a crash.
        """
        self.context = context
        self.timeout = round_timeout(timeout)
        context.deadline_ms = context.worker.wall_ms + cython.cast(cython.int, self.timeout * 1_000)
        timers = context.worker.transaction_layer.timers
        timers.start(now, self.timeout, self, TIMEOUT_TIMER)
        if context.is_invite and not context.is_in_dialog:
            timers.start(now, STORE_AFTER_S, self, STORE_TIMER)

    def on_timer(self, timer: int, now: float) -> None:
        """Handle a timer of a running `relay()`.

        Either its timeout has expired and the open branches are given up, or the INVITE has rung
        long enough to be stored for crash recovery.
        """
        context = self.context
        if context is not None and timer == STORE_TIMER:
            self._store_request(context)
        elif context is not None:
            context.time_out_open_branches(now)

    def _store_request(self, context: Fork) -> None:
        """Offer a ringing INVITE to the features that store it for crash recovery (R20).

        Another worker can then run the policy for it again if this worker crashes.
        """
        worker, relay = context.worker, context.relay
        if self.waiter is not None:
            until = (context.deadline_ms + 999) // 1_000
            for feature in worker.features.on_long_wait:
                self.stored_key = feature.on_long_wait(relay, until) or self.stored_key
