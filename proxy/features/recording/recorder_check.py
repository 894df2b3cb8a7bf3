"""Finds out whether a recorder still has a recording session."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.features.recording.accounts import Accounts
from proxy.features.uac.change import LegState
from proxy.features.uac.leg import Leg

CHECK_INTERVAL_MS: Final = 1_000
CHECK_TOLERANCE_MS: Final = 100  # a check may be this early
_OVERDUE_MS: Final = CHECK_INTERVAL_MS - CHECK_TOLERANCE_MS  # a request has been retransmitted once by then
_REFRESH_INTERVAL_MS: Final = 5 * CHECK_INTERVAL_MS - CHECK_TOLERANCE_MS
_MAX_PENDING_PINGS: Final = 2
_MAX_FAILED_PINGS: Final = 2  # a single one may have crossed the closing of an idle connection
_STATUS_NO_SUCH_DIALOG: Final = 481


class RecorderCheck:
    """Pings the recorder of one session, and passes what it learns to the `accounts`.

    Only a 2xx shows that the recorder has the session. A 503 may come from a load balancer, or from this server's own
    transport layer when the recorder's port is closed. A recorder that accepts no OPTIONS gets re-INVITEs instead.
    """

    def __init__(self, leg: Leg, accounts: Accounts, on_change: Callable[[], None]) -> None:
        self.leg, self._worker = leg, leg.worker
        self._accounts: Accounts | None = accounts
        self._on_change = on_change
        self._pending_pings: deque[int] = deque()  # their CSeq numbers
        self._waiting_since_ms = 0  # for the oldest request since the last response
        self._accepts_pings = False
        self._next_refresh_ms = 0
        self._failed_pings = 0
        self.has_lost_session = False

    @property
    def silent_ms(self) -> int:
        """The time for which the recorder has owed a response."""
        return self._worker.wall_ms - self._waiting_since_ms if self._waiting_since_ms else 0

    @property
    def is_unreachable(self) -> bool:
        """True if the recorder's port is closed, or something else responds in its place."""
        return self._failed_pings >= _MAX_FAILED_PINGS

    def run(self) -> bool:
        """Do one check. Return True if the recorder is to get a re-INVITE, because it accepts no OPTIONS."""
        now_ms = self._worker.wall_ms
        self._report_if_overdue()
        # A ping that overtook a lost re-INVITE would have the recorder reject its retransmission (RFC 3261 §12.2.2).
        if self.leg.state is LegState.PENDING:
            return False
        if self._accepts_pings:
            self.on_request_sent()
            self._ping()
            return False
        if now_ms < self._next_refresh_ms:
            return False
        needs_refresh = self._next_refresh_ms > 0
        self._next_refresh_ms = now_ms + (_REFRESH_INTERVAL_MS if needs_refresh else _OVERDUE_MS)
        self._ping()
        return needs_refresh

    def _ping(self) -> None:
        """Send a new ping, because the growing intervals between retransmissions would miss a recorder's return."""
        if len(self._pending_pings) >= _MAX_PENDING_PINGS:
            self.leg.abandon_ping(self._pending_pings.popleft())
        self._pending_pings.append(self.leg.ping(partial(self._on_ping_status, self._worker.wall_ms)))

    def _on_ping_status(self, sent_at_ms: int, status: int) -> None:
        if 200 <= status < 300:
            self._accepts_pings = True
            self._pending_pings.clear()
            self.on_response(sent_at_ms)
        elif status == _STATUS_NO_SUCH_DIALOG:
            self.has_lost_session = True
            self._on_change()
        elif self._accepts_pings and not self._worker.transaction_layer.is_full():
            self._failed_pings += 1
            if self._failed_pings == _MAX_FAILED_PINGS:
                self._on_change()

    def on_request_sent(self) -> None:
        """Note that the recorder owes a response."""
        self._waiting_since_ms = self._waiting_since_ms or self._worker.wall_ms

    def on_response(self, sent_at_ms: int) -> None:
        """Note a response that shows that the recorder has the session, to a request of this time."""
        was_overdue = self._report_if_overdue()
        self._waiting_since_ms = self._failed_pings = 0
        if self._accounts is not None:
            self._accounts.on_response(self._worker.wall_ms if was_overdue else sent_at_ms)

    def _report_if_overdue(self) -> bool:
        """Start a gap if a response is overdue. What has held it up has probably dropped the audio too."""
        is_overdue = self.silent_ms >= _OVERDUE_MS
        if is_overdue and self._accounts is not None:
            self._accounts.on_silence()
        return is_overdue

    def close(self) -> None:
        """Ignore further responses, because the recorder has been given up."""
        self._accounts = None
