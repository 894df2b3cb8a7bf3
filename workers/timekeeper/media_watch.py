"""Notices calls whose media relay has failed, by having their workers query it (rule R36 in ARCHITECTURE.md).

A restarted relay responds like a healthy one, so only a query for a session shows the difference. One call per relay
is checked twice a second, and all others in turn. After a takeover or a sign of a larger failure, some calls of every
relay are checked at once, and then all calls of each relay that has lost one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from proxy.dialog.billing.outage import Outage
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import EMERGENCY_FIELD
from proxy.dialog.tracker import DialogTracker
from proxy.features.media.anchoring import is_media_anchored, load_media_session
from proxy.features.media.move_state import BY_COMMAND, has_unfinished_remedy, load_move
from proxy.features.media.relays import RETRANSMIT_INTERVALS_S
from proxy.features.media_moves.mover import encode_check_request
from proxy.limits.counters import MEDIA_MOVES_STARTED, MEDIA_RELAY_TIMEOUTS, MEDIA_RELAYS_MARKED_DOWN
from proxy.shm.batch_scan import iter_batches
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, WorkerMessageBatch

MEDIA_WATCH_INTERVAL_MS: Final = 100
_SAMPLE_INTERVAL_S: Final = 0.5
_SAMPLE_CALLS: Final = 8  # per relay
_RECORDS_PER_SAMPLE: Final = 5
_FEW_CALLS: Final = 100
_RECHECK_INTERVAL_S: Final = 60.0  # between two rounds through the table
_STRICT_RECHECK_INTERVAL_S: Final = 5.0  # a party whose RTP has moved is silent until its call is checked
_LOSSES_FOR_FULL_CHECK: Final = 3  # within a sample interval; rtpengine also drops single sessions that carry no RTP
_FULL_CHECK_INTERVAL_S: Final = 2.0
_FULL_CHECK_CALLS_PER_S: Final = 4_000  # lengthens that interval for a large table, which the check reads whole
_FAILURE_COUNTERS: Final = (MEDIA_MOVES_STARTED, MEDIA_RELAY_TIMEOUTS, MEDIA_RELAYS_MARKED_DOWN)
_CHECKS_PER_TICK: Final = 500
_FAILED_RELAY_MEMORY_S: Final = 60.0
_REMINDER_INTERVAL_S: Final = 1.0
_DETECTION_MS: Final = 700  # a sample interval and two ticks
_FAILURE_WINDOW_MS: Final = 5_000  # a loss that is found within this time is dated like the first


@dataclass(slots=True)
class _RelayCalls:
    """The calls of one relay during a full check."""

    probes: dict[bytes, str] = field(default_factory=dict)  # those checked first, with their sessions' ID suffixes
    waiting: list[bytes] = field(default_factory=list)  # those that are checked only if a probe has to move


class MediaWatch:
    """Chooses the anchored calls to check, and reminds the workers of pending moves."""

    def __init__(self, process_context: ChildProcessContext, tracker: DialogTracker) -> None:
        self._context, self._tracker = process_context, tracker
        self._messages = WorkerMessageBatch(process_context, InternalMessage.CHECK_MEDIA)
        self._samples: dict[str, deque[bytes]] = {}  # dialog keys by relay
        self._queue: deque[bytes] = deque()  # at most the keys of the table
        self._watched: set[bytes] = set()  # just checked, or moving
        self._calls_by_relay: dict[str, _RelayCalls] = {}  # of the last full check, while some of them wait
        self._failed_at_by_relay: dict[str, float] = {}
        self._cursor = self._recent_losses = 0
        self._failure_counts = (0, 0, 0)
        self._failed_at_ms = self._noticed_at_ms = 0
        self._ownership: tuple[int, int] | None = None
        self._sample_at = self._reminder_at = self._full_check_at = self._round_at = 0.0
        self._needs_full_check = self._is_checking_round = False

    @property
    def is_active(self) -> bool:
        """True if `tick` should run every `MEDIA_WATCH_INTERVAL_MS`."""
        media = self._context.config.media
        return bool(media.rtpengine or media.table) and self._tracker.store.table.approximate_count > 0

    def tick(self, now: float, wall_ms: int) -> None:
        """Request the checks that are due."""
        self._note_failures(wall_ms)
        since_ms = wall_ms - _DETECTION_MS
        if wall_ms < self._noticed_at_ms + _FAILURE_WINDOW_MS:
            since_ms = min(since_ms, self._failed_at_ms or since_ms)
        if self._needs_full_check and not self._queue and now >= self._full_check_at:
            scan_s = self._tracker.store.table.approximate_count / _FULL_CHECK_CALLS_PER_S
            self._needs_full_check, self._full_check_at = False, now + max(_FULL_CHECK_INTERVAL_S, scan_s)
            self._start_full_check(now)
        elif self._recent_losses:
            self._queue_calls_of_failed_relays(now)
        keys = [self._queue.popleft() for _ in range(min(len(self._queue), _CHECKS_PER_TICK))]
        if now >= self._sample_at:
            self._sample_at, self._recent_losses = now + _SAMPLE_INTERVAL_S, self._recent_losses // 2
            keys += self._scan_next_calls(now) + self._pick_samples()
        if now >= self._reminder_at and not self._queue:
            self._reminder_at, watched, self._watched = now + _REMINDER_INTERVAL_S, self._watched, set()
            self._queue.extend(call.key for call in self._load_calls(watched) if _has_pending_work(call))
        for call in self._load_calls(dict.fromkeys(keys)):
            self._messages.add(*encode_check_request(call, since_ms))
            self._watched.add(call.key)
        self._messages.wake_workers()

    def _note_failures(self, wall_ms: int) -> None:
        """Widen the checks if this node has taken calls over, or the workers have found a failed relay or session."""
        store, outage = self._tracker.store, Outage(self._tracker.store.table)
        ownership = 0 if store.cluster is None else store.cluster.sharing_tag_change_count(), outage.end_ms
        if ownership != self._ownership:
            is_takeover = self._ownership is not None
            self._ownership, self._needs_full_check, self._full_check_at = ownership, True, 0.0
            if is_takeover or outage.is_recent(wall_ms):
                self._failed_at_ms, self._noticed_at_ms = outage.unattended_since_ms(wall_ms), wall_ms
        started_before, timeouts_before, marked_down_before = self._failure_counts
        started, timeouts, marked_down = map(self._context.tables.process_table.counter_total, _FAILURE_COUNTERS)
        self._failure_counts = started, timeouts, marked_down
        self._needs_full_check |= marked_down > marked_down_before  # the samples may have none of that relay's calls
        if (losses := started - started_before) <= 0:
            return
        if not self._recent_losses:
            self._queue.extend(key for keys in self._samples.values() for key in keys)
        if wall_ms >= self._noticed_at_ms + _FAILURE_WINDOW_MS:
            is_silent = timeouts != timeouts_before
            self._noticed_at_ms = wall_ms
            self._failed_at_ms = wall_ms - _DETECTION_MS - is_silent * int(sum(RETRANSMIT_INTERVALS_S) * 1_000)
        self._recent_losses += losses
        self._needs_full_check |= self._recent_losses >= _LOSSES_FOR_FULL_CHECK

    def _load_calls(self, keys: Iterable[bytes]) -> list[Dialog]:
        calls = filter(None, map(self._tracker.get_dialog, keys))
        return [call for call in calls if is_media_anchored(call) and call.is_live and call.is_owned()]

    def _start_full_check(self, now: float) -> None:
        """Queue the calls that must be checked in any case, and some of each relay. The others wait for the result."""
        self._calls_by_relay = {}
        self._failed_at_by_relay = {
            name: at for name, at in self._failed_at_by_relay.items() if now < at + _FAILED_RELAY_MEMORY_S
        }
        for rows in iter_batches(self._tracker.store.table.scan, _CHECKS_PER_TICK):
            for call in self._load_calls(key for key, _ in rows):
                if call.get(EMERGENCY_FIELD):
                    self._queue.appendleft(call.key)
                elif _has_pending_work(call) or not self._defer_check(call):
                    self._queue.append(call.key)
            self._context.heartbeat()
        self._calls_by_relay = {name: calls for name, calls in self._calls_by_relay.items() if calls.waiting}

    def _defer_check(self, call: Dialog) -> bool:
        """Return True if a call's check can wait for those of other calls on its relay."""
        session = load_media_session(call)
        if session.relay_name in self._failed_at_by_relay:
            return False
        calls = self._calls_by_relay.setdefault(session.relay_name, _RelayCalls())
        if len(calls.probes) < _SAMPLE_CALLS:
            calls.probes[call.key] = session.relay_call_id_suffix
            return False
        if len(self._queue) < _CHECKS_PER_TICK:  # waiting would delay these more than their queries do
            return False
        calls.waiting.append(call.key)
        return True

    def _queue_calls_of_failed_relays(self, now: float) -> None:
        for relay_name, calls in list(self._calls_by_relay.items()):
            if any(_has_lost_session(call, calls.probes[call.key]) for call in self._load_calls(calls.probes)):
                self._failed_at_by_relay[relay_name] = now
                self._queue.extend(self._calls_by_relay.pop(relay_name).waiting)

    def _scan_next_calls(self, now: float) -> list[bytes]:
        """Refresh the samples from the next part of the table, and return the keys whose turn it is."""
        if not self._cursor:
            self._is_checking_round = now >= self._round_at
            interval_s = _STRICT_RECHECK_INTERVAL_S if self._context.config.media.strict_source else _RECHECK_INTERVAL_S
            self._round_at = now + interval_s if self._is_checking_round else self._round_at
        table, keys = self._tracker.store.table, list[bytes]()
        # The limit also applies to the empty buckets of a scan.
        limit = max(_RECORDS_PER_SAMPLE, _FEW_CALLS - table.approximate_count)
        while len(keys) < _RECORDS_PER_SAMPLE:
            rows, self._cursor = table.scan(self._cursor, limit)
            keys += [key for key, _ in rows]
            if not self._cursor:
                break
        for call in self._load_calls(keys):
            if _has_pending_work(call):
                self._watched.add(call.key)
            elif relay_name := load_media_session(call).relay_name:
                sample = self._samples.setdefault(relay_name, deque(maxlen=_SAMPLE_CALLS))
                if call.key not in sample:
                    sample.append(call.key)
        return keys if self._is_checking_round else []

    def _pick_samples(self) -> list[bytes]:
        """Return one call of each relay, in rotation."""
        keys = []
        for relay_name, sample in list(self._samples.items()):
            while sample and not self._is_on_relay(sample[0], relay_name):
                sample.popleft()
            if sample:
                keys.append(sample[0])
                sample.rotate(-1)
            else:
                del self._samples[relay_name]
        return keys

    def _is_on_relay(self, key: bytes, relay_name: str) -> bool:
        calls = self._load_calls([key])
        return any(not call.media_move and load_media_session(call).relay_name == relay_name for call in calls)


def _has_pending_work(call: Dialog) -> bool:
    return call.media_move != b"" or has_unfinished_remedy(call)


def _has_lost_session(call: Dialog, session_suffix: str) -> bool:
    """Return True if a call has left the session with this ID suffix, or has to because of a failure."""
    move = load_move(call)
    if move is not None:
        return move.cause != BY_COMMAND
    return load_media_session(call).relay_call_id_suffix != session_suffix
