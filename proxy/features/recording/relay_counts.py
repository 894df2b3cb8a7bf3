"""Reads the packet counts of one call's subscriptions, books the verdicts, and asks for repairs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.recording import RecordingPhase, RecordingState
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.relays import NgResponse
from proxy.features.recording.accounts import Accounts
from proxy.features.recording.audio_check import AudioCheck, Verdict
from proxy.features.recording.check_schedule import CheckSchedule
from proxy.features.recording.recorded_call import RecordedCall
from proxy.features.recording.subscriptions import Subscriptions

# Between replacements of subscriptions that do not work. Each takes four of the relay's ports until the call ends.
_REPAIR_DELAYS_MS: Final = (2_000, 4_000, 8_000, 16_000, 30_000, 300_000)

_Responses = list[NgResponse | None]


class _Step(Protocol):
    """What `RelayCounts` needs of a `RecordingStep`."""

    def load(self) -> RecordedCall | None: ...
    def is_at_running_peer(self, recorded: RecordedCall) -> bool: ...
    def warn_once(self, event: str, call: Dialog) -> None: ...
    def replace_subscriptions(self) -> None: ...


class _Continuation(NamedTuple):
    """Passes the result of an operation that no coroutine awaits to a function."""

    on_result: Callable[[Any], None]

    def resume(self, operation: AsyncOperation) -> None:
        self.on_result(operation.result)


class RelayCounts:
    """The relay's side of the evidence about one call."""

    def __init__(self, worker: WorkerContext, accounts: Accounts, schedule: CheckSchedule, step: _Step) -> None:
        self._worker = worker
        self._accounts = accounts
        self._schedule = schedule
        self._step = step
        self._check: AudioCheck | None = None
        self._verdict: Verdict | None = None  # the latest
        self._senders: Sequence[bool] = (True, True)  # at the latest check, because an ended call has no parties
        self._has_read_last = False
        self._last_reading_waiters: list[Callable[[], None]] = []
        self._repair_count = 0  # since the subscriptions last worked
        self._next_repair_ms = 0

    @property
    def is_started(self) -> bool:
        """True if this worker has made or read the current subscriptions."""
        return self._check is not None

    @property
    def is_sending(self) -> bool:
        """True if the latest counts have shown that the relay sends the recorder all audio."""
        return self._check is not None and self._verdict is Verdict.SENT

    def start(self, tags: Sequence[bytes]) -> None:
        """Judge new subscriptions from their first reading on."""
        self._check = AudioCheck(tags, is_new=True)
        self._verdict = Verdict.UNDECIDED

    def stop(self) -> None:
        """Ignore the responses to pending queries, because the subscriptions end."""
        self._check = None

    def read(self, state: RecordingState) -> None:
        """Query the relay. The step does not wait for that, because a pause must not."""
        client = self._worker.features[MediaAnchor].relay_client
        subscriptions, now_ms = Subscriptions(client, state), self._worker.wall_ms
        check = self._get_check(subscriptions)
        self._has_read_last = False
        if client.liveness.is_silent(subscriptions.relay_name):
            self._book(Verdict.UNKNOWN, now_ms, None)
        else:
            _query(subscriptions, partial(self._on_counts, check, now_ms))

    def _get_check(self, subscriptions: Subscriptions) -> AudioCheck:
        if self._check is None or self._check.tags != subscriptions.tags:
            self._check = AudioCheck(subscriptions.tags, is_new=False)
        return self._check

    def _on_counts(self, check: AudioCheck, asked_at_ms: int, responses: _Responses) -> None:
        recorded = self._step.load() if check is self._check else None
        if recorded is None or not recorded.call.is_live or not recorded.ends:
            return
        state, self._senders = recorded.state, recorded.sending_ends
        has_moved = recorded.relay_session != (state.relay_name, state.relay_call_id)
        is_changing = has_moved or recorded.is_changing
        is_rare = self._accounts.has_old_counts and not is_changing
        verdict = check.judge(responses, self._senders, state.unsent_streams, has_moved, is_rare)
        # After a takeover, the call's move shows since when a follower's session is lost. It is stored within a second.
        awaits_move = self._verdict is None and state.check_interval_ms > 0
        if verdict is Verdict.SESSION_LOST and (awaits_move or self._step.is_at_running_peer(recorded)):
            verdict = Verdict.UNKNOWN
        if verdict is Verdict.SENT and recorded.has_undecodable_codec:
            verdict = Verdict.NOT_SENT
            self._step.warn_once("media relay cannot convert the call's codec for the recorder", recorded.call)
        self._book(verdict, asked_at_ms, None if is_changing or verdict is Verdict.SESSION_LOST else check.sent_share)
        if verdict is Verdict.SENT:
            self._repair_count = 0
        if verdict is Verdict.BROKEN and not is_changing and asked_at_ms >= self._next_repair_ms:
            self._next_repair_ms = asked_at_ms + _REPAIR_DELAYS_MS[min(self._repair_count, len(_REPAIR_DELAYS_MS) - 1)]
            self._repair_count += 1
            self._worker.log.warning("media relay does not send to the recorder", call_id=recorded.call.call_id)
            self._step.replace_subscriptions()

    def _book(self, verdict: Verdict, asked_at_ms: int, sent_share: float | None) -> None:
        self._verdict = verdict
        if verdict is not Verdict.SENT:
            self._schedule.on_fault()
        self._accounts.on_verdict(verdict, asked_at_ms, sent_share)

    def read_last(self, on_done: Callable[[], None]) -> None:
        """Read a follower's counts before its subscriptions end, unless they are recent. Then call `on_done`."""
        if self._last_reading_waiters:
            self._last_reading_waiters.append(on_done)
            return
        recorded = self._step.load() if self._accounts.has_old_counts and not self._has_read_last else None
        if recorded is None or not recorded.state.check_interval_ms or recorded.state.phase != RecordingPhase.RECORDING:
            on_done()
            return
        subscriptions = Subscriptions(self._worker.features[MediaAnchor].relay_client, recorded.state)
        self._has_read_last = True
        self._last_reading_waiters.append(on_done)
        until_ms = recorded.call.ended_ms or self._worker.wall_ms
        _query(subscriptions, partial(self._on_last_counts, self._get_check(subscriptions), until_ms))

    def _on_last_counts(self, check: AudioCheck, asked_at_ms: int, responses: _Responses) -> None:
        waiters, self._last_reading_waiters = self._last_reading_waiters, []
        try:
            verdict = check.judge(responses, self._senders, b"", is_moving=False, is_rare=True)
            # Another process may have deleted the session. Without counts, the sentinel's evidence applies.
            if verdict not in (Verdict.UNKNOWN, Verdict.SESSION_LOST):
                self._book(verdict, asked_at_ms, check.sent_share)
        finally:
            for on_done in waiters:
                on_done()


def _query(subscriptions: Subscriptions, on_responses: Callable[[_Responses], None]) -> None:
    operation = subscriptions.query()
    operation.waiter = _Continuation(on_responses)
    if operation.is_done:
        operation.waiter.resume(operation)
