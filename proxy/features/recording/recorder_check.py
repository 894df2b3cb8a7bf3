"""Finds out whether a recorder still has a recording session."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from proxy.features.recording.accounts import Accounts
from proxy.features.recording.check_schedule import CHECK_INTERVAL_MS, CHECK_TOLERANCE_MS
from proxy.features.uac.change import LegState
from proxy.features.uac.leg import Leg

_OVERDUE_MS: Final = CHECK_INTERVAL_MS - CHECK_TOLERANCE_MS  # a request has been retransmitted once by then
_REFRESH_INTERVAL_MS: Final = 5 * CHECK_INTERVAL_MS - CHECK_TOLERANCE_MS
_MAX_PENDING_PINGS: Final = 4  # so that a slow recorder's response counts for as long as the default response timeout
# A recorder that has been prompt gets this long for a second ping. With the second before the first ping and the second
# between the two, a failure then costs less than three seconds.
_SECOND_PING_TIMEOUT_MS: Final = 700
_RESPONSE_TIME_SAMPLES: Final = 30
_MAX_FAILED_PINGS: Final = 2  # a single one may have crossed the closing of an idle connection
_STATUS_NO_SUCH_DIALOG: Final = 481
_STATUSES_FOR_UNSUPPORTED_METHOD: Final = (405, 501)  # they leave the dialog intact (RFC 5057 §5.1)

Probe = Callable[[Callable[[bool], None]], None]


class _Ping(NamedTuple):
    cseq: int
    sent_at_ms: int


class RecorderCheck:
    """Pings the recorder of one session, and passes what it learns to the `accounts`.

    A 2xx shows that the recorder has the session. So does a 405 or 501 from a recorder that has never sent a 2xx to a
    ping. Such a recorder gets no re-INVITE as a check, because SEMS would erase its files. A 503 may come from a load
    balancer, or from this server's own transport layer when the recorder's port is closed. A recorder that accepts no
    OPTIONS in either way gets re-INVITEs instead.

    `probe` is given if the operator has forbidden those re-INVITEs. It pings the recorder outside the session, and
    calls its argument with True if the recorder is running. A session that is in doubt then counts as lost.
    """

    def __init__(self, leg: Leg, accounts: Accounts, on_change: Callable[[], None], probe: Probe | None) -> None:
        self.leg, self._worker = leg, leg.worker
        self._probe = probe
        self._is_probing = False  # `probe` has replaced the pings in the session
        self._accounts: Accounts | None = accounts
        self._on_change = on_change
        self._pending_pings: deque[_Ping] = deque()
        self.waiting_since_ms = 0  # for the oldest request since the last response
        self._responded_at_ms = 0
        self._silent_sentinel: RecorderCheck | None = None  # whose wait for a response counts for this session too
        self._has_sentinel_missed_ping = False
        self._response_times_ms: deque[int] = deque([0], maxlen=_RESPONSE_TIME_SAMPLES)  # of the latest pings
        self.stalls_at_ms = 0  # when its silence becomes unusual; 0 unless a ping is overdue
        self._accepts_pings = False
        self._lacks_options_method = False  # it responds to pings with 405 or 501
        self._has_ping_succeeded = False  # in this session
        self._next_refresh_ms = 0
        self._failed_pings = 0
        self.has_lost_session = False
        self.needs_refresh = False  # a re-INVITE is due; the caller sends it, and resets this

    @property
    def is_overdue(self) -> bool:
        """True if a request has had no response, although it has been retransmitted."""
        return self.silent_ms >= _OVERDUE_MS

    @property
    def has_fault(self) -> bool:
        """True if a ping is overdue, has failed, or has left the session in doubt."""
        return self.is_overdue or self._failed_pings > 0 or self.has_lost_session or self.needs_refresh

    @property
    def is_routine(self) -> bool:
        """True if pings show whether the recorder has the session, and have found no fault."""
        is_in_doubt = self.has_fault or self._has_sentinel_missed_ping
        return self._has_ping_succeeded and not is_in_doubt and self.leg.state is LegState.IDLE

    @property
    def silent_ms(self) -> int:
        """The time for which the recorder has owed a response."""
        return self._worker.wall_ms - self.waiting_since_ms if self.waiting_since_ms else 0

    @property
    def has_stalled(self) -> bool:
        """True if the recorder has missed two pings, and is silent for twice its longest recent response time."""
        return 0 < self.stalls_at_ms <= self._worker.wall_ms

    @property
    def is_unreachable(self) -> bool:
        """True if the recorder's port is closed, or something else responds in its place."""
        return self._failed_pings >= _MAX_FAILED_PINGS

    def learn_from(self, sentinel: RecorderCheck) -> None:
        """Copy the sentinel's OPTIONS support and response time, so that this session's first ping detects a crash."""
        self._accepts_pings = sentinel._accepts_pings
        self._lacks_options_method = sentinel._lacks_options_method
        self._adopt_response_time(sentinel)

    def _adopt_response_time(self, sentinel: RecorderCheck) -> None:
        """Allow a slow recorder as much time as it has recently needed in the sentinel's session."""
        self._response_times_ms.append(max(sentinel._response_times_ms))

    def share_silence_of(self, sentinel: RecorderCheck) -> None:
        """Count the overdue ping of another session as one of this session."""
        self._silent_sentinel = sentinel
        self._has_sentinel_missed_ping = True
        self._adopt_response_time(sentinel)
        self.on_request_sent(sentinel.waiting_since_ms)

    def follow_sentinel(self) -> None:
        """Start the gap of a shared silence. Once the sentinel has a response, wait only for this session's pings."""
        if (sentinel := self._silent_sentinel) is None:
            return
        self._report_if_overdue()
        if sentinel._responded_at_ms > self.waiting_since_ms:
            self._adopt_response_time(sentinel)
            self._stop_waiting()
            self.waiting_since_ms = self._pending_pings[0].sent_at_ms if self._pending_pings else 0

    def _stop_waiting(self) -> None:
        self.waiting_since_ms = self.stalls_at_ms = 0
        self._responded_at_ms = self._worker.wall_ms
        self._silent_sentinel = None

    def run(self) -> None:
        """Do one check."""
        now_ms = self._worker.wall_ms
        is_overdue = self._report_if_overdue()
        # A ping that overtook a lost re-INVITE would have the recorder reject its retransmission (RFC 3261 §12.2.2).
        if self.leg.state is LegState.PENDING:
            return
        if self._accepts_pings:
            if is_overdue and not self.stalls_at_ms:
                # The timeout starts now, because this worker may have been too busy to read the first response.
                usual_until_ms = self.waiting_since_ms + 2 * max(self._response_times_ms)
                self.stalls_at_ms = max(now_ms + _SECOND_PING_TIMEOUT_MS, usual_until_ms)
            self.on_request_sent(now_ms)
            self._ping()
        elif now_ms >= self._next_refresh_ms:
            has_ping_failed = self._next_refresh_ms > 0
            self.needs_refresh = has_ping_failed and self._probe is None
            self._is_probing = has_ping_failed and self._probe is not None
            self._next_refresh_ms = now_ms + (_REFRESH_INTERVAL_MS if has_ping_failed else _OVERDUE_MS)
            self._ping()

    def _ping(self) -> None:
        """Send a new ping, because the growing intervals between retransmissions would miss a recorder's return."""
        if len(self._pending_pings) >= _MAX_PENDING_PINGS:
            self.leg.abandon_ping(self._pending_pings.popleft().cseq)
        now_ms = self._worker.wall_ms
        if self._probe is not None and self._is_probing:
            self._pending_pings.append(_Ping(0, now_ms))
            self._probe(partial(self._on_probe_result, now_ms))
        else:
            self._pending_pings.append(_Ping(self.leg.ping(partial(self._on_ping_status, now_ms)), now_ms))

    def _on_probe_result(self, sent_at_ms: int, is_running: bool) -> None:
        if _Ping(0, sent_at_ms) in self._pending_pings:  # otherwise it has been abandoned
            self._on_ping_status(sent_at_ms, 200 if is_running else 503)

    def _forget_pings(self, until_ms: int) -> None:
        """Stop the pings before one that has succeeded, because their lower CSeq would get 500 (RFC 3261 §12.2.2)."""
        while self._pending_pings and self._pending_pings[0].sent_at_ms <= until_ms:
            ping = self._pending_pings.popleft()
            if ping.sent_at_ms < until_ms:
                self.leg.abandon_ping(ping.cseq)

    def _on_ping_status(self, sent_at_ms: int, status: int) -> None:
        is_unsupported = status in _STATUSES_FOR_UNSUPPORTED_METHOD
        self._lacks_options_method |= is_unsupported and not self._accepts_pings
        if 200 <= status < 300 or (is_unsupported and self._lacks_options_method):
            may_have_restarted = self._accepts_pings and self._has_missed_ping(sent_at_ms)
            self._accepts_pings = self._has_ping_succeeded = True
            self._forget_pings(sent_at_ms)
            self._response_times_ms.append(self._worker.wall_ms - sent_at_ms)
            if may_have_restarted:
                self._doubt_session()
            else:
                self.on_response(sent_at_ms)
        elif status == _STATUS_NO_SUCH_DIALOG and self._accepts_pings:  # some recorders respond so to every OPTIONS
            self.has_lost_session = True
            self._on_change()
        elif self._accepts_pings and not self._worker.transaction_layer.is_full():
            self._failed_pings += 1
            if self._failed_pings <= _MAX_FAILED_PINGS:
                self._on_change()

    def _has_missed_ping(self, sent_at_ms: int) -> bool:
        """Return True if a ping before the one of this time has failed, or is overdue and has had no response."""
        is_earlier_ping_pending = bool(self._pending_pings) and self._pending_pings[0].sent_at_ms < sent_at_ms
        is_late = self._worker.wall_ms - sent_at_ms > self._usual_ms
        return self._failed_pings > 0 or is_earlier_ping_pending or is_late or self._has_sentinel_missed_ping

    @property
    def _usual_ms(self) -> int:
        """The response time beyond which the recorder has probably missed the first transmissions of a ping."""
        return max(_OVERDUE_MS, 2 * max(self._response_times_ms))

    def _doubt_session(self) -> None:
        """Take no evidence from a ping after a silence, because some recorders accept any OPTIONS after a restart."""
        self._report_if_overdue()
        self._stop_waiting()
        self._failed_pings = 0
        self._has_sentinel_missed_ping = False
        self.needs_refresh = self._probe is None and not self._lacks_options_method
        self.has_lost_session |= not self.needs_refresh
        self._on_change()

    def on_request_sent(self, at_ms: int) -> None:
        """Note that the recorder has owed a response since this time."""
        self.waiting_since_ms = min(self.waiting_since_ms or at_ms, at_ms)

    def on_response(self, sent_at_ms: int) -> None:
        """Note a response that shows that the recorder has the session, to a request of this time."""
        was_overdue = self._report_if_overdue()
        self._stop_waiting()
        self._failed_pings = 0
        if self._accounts is not None:
            self._accounts.on_response(self._worker.wall_ms if was_overdue else sent_at_ms)

    def _report_if_overdue(self) -> bool:
        """Start a gap if a response is overdue. What has held it up has probably dropped the audio too."""
        is_overdue = self.is_overdue
        if is_overdue and self._accounts is not None:
            self._accounts.on_silence()
        return is_overdue

    def close(self) -> None:
        """Ignore further responses, because the recorder has been given up."""
        self._accounts = None
