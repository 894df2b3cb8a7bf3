"""Orders and paces one worker's moves, so that gateways, relays and new calls are not overwhelmed."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import islice
from typing import Final, NamedTuple

from proxy.dialog.dialog import Dialog
from proxy.dialog.nat import host_of
from proxy.dialog.view import DialogView
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.move_state import MediaMove
from proxy.features.media_moves.audio_check import AudioCheck
from proxy.features.media_moves.conversation import Conversation, leading_key
from proxy.features.media_moves.move import MoveRun
from proxy.features.uac.leg import Legs
from proxy.limits.counters import MEDIA_CHECKS_POSTPONED
from proxy.transaction.timers import TimerOwner

_TICK_S: Final = 0.01
_STEPS_PER_TICK: Final = 50
_MAX_PENDING_RELAY_COMMANDS: Final = 16  # beyond that, only one step is taken per tick
# Their responses queue up in front of new calls. A run that waits longer for a slow party no longer counts.
_MAX_ACTIVE_RUNS: Final = 24
_ACTIVE_FOR_S: Final = 0.25
_COMMANDED_MOVES_PER_S: Final = 50  # these calls still have audio, and any queue between their re-INVITEs interrupts it
MAX_MOVES_PER_WORKER: Final = 20_000
_STALLED_AFTER_S: Final = 200.0  # longer than the re-INVITEs of one attempt can take


class MoveSettings(NamedTuple):
    """The `[media]` settings for moves."""

    is_automatic: bool
    timeout_s: int
    rate_per_gateway: int  # calls per second, for all workers together


def encode_check_request(call: DialogView, since_ms: int) -> tuple[bytes, bytes]:
    """Return the Call-ID whose worker checks a call, and the message for `MoveScheduler.on_check_request`.

    `since_ms` is when the call's relay was last known to work.
    """
    key = leading_key(call)
    return key.partition(b"\0")[0], b"%d %d %b" % (bool(call.emergency_mark), since_ms, key)


class MoveScheduler(TimerOwner):
    """The queue of conversations whose relays are to be asked, or whose moves are to continue."""

    def __init__(self, media: MediaAnchor, settings: MoveSettings, count_workers: Callable[[], int]) -> None:
        self.media, self.settings = media, settings
        self._worker, self._count_workers = media.worker, count_workers
        self._runs: dict[bytes, MoveRun] = {}
        self._queue: list[tuple[float, bytes]] = []  # a heap of due times and keys
        self._resumed_at: dict[bytes, float] = {}  # of the runs that await a response
        self._repeated_requests: dict[bytes, bytes] = {}  # those that arrived during a run
        self._next_turn_by_gateway: dict[bytes, float] = {}  # for moves after a failure
        # the commanded moves that await their turn, oldest first, each with the `_failure_count` at its arrival
        self._commanded: dict[bytes, int] = {}
        self._next_commanded_turn = 0.0
        self._failure_count = 0
        self._is_timer_running = False
        media.check_audio, media.has_move_backlog = self._check_audio, self._has_backlog

    def _has_backlog(self, min_wait_s: float = _TICK_S) -> bool:
        """Return True while calls wait for this worker or a relay to check or restore their audio."""
        return bool(self._queue) and self._queue[0][0] < self._worker.now - min_wait_s

    def _check_audio(self, call: Dialog) -> None:
        """Check a call whose offer, initial or of a move, has come from a party.

        A failed node may have forwarded that offer already. Its receiver then takes ours for a retransmission.
        """
        conversation = Conversation(self._worker.features[Legs].tracker, call)
        if leading_key(call) == call.key and conversation.is_established and conversation.sessions:
            AudioCheck(self.media, conversation, MediaMove())

    def on_check_request(self, message: bytes) -> None:
        """Check a conversation's relays, and move it if necessary."""
        is_emergency, since_ms, key = message.split(b" ", 2)
        now = self._worker.now
        if self._commanded.get(key, self._failure_count) < self._failure_count:  # its relay may have failed too
            del self._commanded[key], self._runs[key]
        if key in self._runs and now < self._resumed_at.get(key, now) + _STALLED_AFTER_S:
            self._repeated_requests[key] = message
        elif len(self._runs) >= MAX_MOVES_PER_WORKER and is_emergency == b"0":
            self._worker.counters.add(MEDIA_CHECKS_POSTPONED, 1)
        else:
            self._runs[key] = MoveRun(self, key, int(since_ms))
            self._enqueue(0.0 if is_emergency == b"1" else now, key)

    def pause(self, run: MoveRun, delay_ms: int) -> None:
        """Resume a run later."""
        if self._runs.get(run.key) is run:
            self._enqueue(self._worker.now + delay_ms / 1_000, run.key)

    def finish(self, run: MoveRun) -> None:
        """Forget a run."""
        if self._runs.get(run.key) is not run:
            return
        del self._runs[run.key]
        self._resumed_at.pop(run.key, None)
        if not self._runs:
            self._next_turn_by_gateway.clear()
        if message := self._repeated_requests.pop(run.key, b""):
            self.on_check_request(message)

    def reserve_turn(self, conversation: Conversation) -> int:
        """Return the milliseconds until a move after a failure may re-INVITE its gateways."""
        now, turns = self._worker.now, self._next_turn_by_gateway
        hosts = [host_of(party.address) for party in conversation.parties if party.is_gateway()]
        if conversation.is_emergency or not hosts:
            return 0
        turn = max(now, *(turns.get(host, now) for host in hosts))
        turns.update(dict.fromkeys(hosts, turn + self._count_workers() / self.settings.rate_per_gateway))
        return int((turn - now) * 1_000)

    def has_reserved_turns(self) -> bool:
        """Return True while moves after a failure use up a gateway's rate."""
        return any(turn > self._worker.now for turn in self._next_turn_by_gateway.values())

    def take_commanded_turn(self) -> bool:
        """Return True if a commanded move may start without queueing."""
        return not self._commanded and self._use_commanded_rate(self._worker.now)

    def queue_commanded_move(self, run: MoveRun) -> None:
        """Pause a commanded move until its turn. It reserves nothing, so moves after a failure overtake it."""
        if self._runs.get(run.key) is run:
            self._resumed_at.pop(run.key, None)
            self._commanded[run.key] = self._failure_count
            self._start_timer()

    def on_relay_failure(self) -> None:
        """Count a failure, so that each waiting commanded move queries its relay at the next check request."""
        self._failure_count += 1

    def _grant_commanded_turn(self, now: float) -> None:
        if self._commanded and not self._has_backlog(_ACTIVE_FOR_S) and self._use_commanded_rate(now):
            key = next(iter(self._commanded))
            del self._commanded[key]
            self._runs[key].on_turn_granted()
            heappush(self._queue, (now, key))

    def _use_commanded_rate(self, now: float) -> bool:
        """Count one commanded move against its rate. Return False if it is too early for one."""
        if now < self._next_commanded_turn:
            return False
        interval_s = self._count_workers() / min(self.settings.rate_per_gateway, _COMMANDED_MOVES_PER_S)
        self._next_commanded_turn = max(self._next_commanded_turn, now - _TICK_S) + interval_s
        return True

    def _enqueue(self, due_at: float, key: bytes) -> None:
        self._resumed_at.pop(key, None)
        heappush(self._queue, (due_at, key))
        self._start_timer()

    def _start_timer(self) -> None:
        if (self._queue or self._commanded) and not self._is_timer_running:
            self._is_timer_running = True
            self._worker.transaction_layer.timers.start(self._worker.now, _TICK_S, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Resume the runs that are due, as far as the relays keep up."""
        self._is_timer_running = False
        self._grant_commanded_turn(now)
        try:
            for _ in range(_STEPS_PER_TICK):
                if not self._queue or self._queue[0][0] > now or self._is_saturated(now):
                    break
                key = heappop(self._queue)[1]
                self._resumed_at[key] = now
                self._runs[key].resume()
                if len(self.media.relay_client.pending_commands) >= _MAX_PENDING_RELAY_COMMANDS:
                    break
        finally:
            self._start_timer()

    def _is_saturated(self, now: float) -> bool:
        oldest = next(islice(reversed(self._resumed_at.values()), _MAX_ACTIVE_RUNS - 1, None), None)
        return oldest is not None and now < oldest + _ACTIVE_FOR_S
