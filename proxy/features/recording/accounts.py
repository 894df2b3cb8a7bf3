"""Divides a call's time into recorded, paused and unrecorded, according to the evidence.

Time counts as recorded only if both the relay and the recorder have confirmed it afterwards: the relay by its packet
counts, and the recorder by a response in the recording session. Everything else is a gap, from the last evidence on.

A follower (check_schedule.py) has evidence of its own only rarely. If its recording stops, it is presumed to have
worked for as long as its sentinel's did. That is taken back if the fault turns out to be the follower's alone.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.recording import RecordingPhase, RecordingState, load_recording
from proxy.features.media.move_state import find_last_time_on_former_relay
from proxy.features.recording.audio_check import Verdict
from proxy.features.recording.check_schedule import CheckSchedule
from proxy.features.recording.recorded_call import update_recording
from proxy.features.uac.leg import Legs
from proxy.limits.counters import MS_UNRECORDED, RECORDING_PAUSES

# The relay's counts are a second apart, so its last ones cover a planned end of the audio that follows this soon.
_RELAY_EVIDENCE_TTL_MS: Final = 2_000
# Evidence is normally at most five seconds old, which is the interval of the re-INVITEs that replace OPTIONS.
EVIDENCE_TTL_MS: Final = 6_000


@dataclass(slots=True)
class _Evidence:
    """The period that the relay, or the recorder, has confirmed without interruption, in Unix ms."""

    since_ms: int = 0  # 0 while it confirms nothing
    until_ms: int = 0

    def extend(self, since_ms: int, until_ms: int) -> None:
        self.since_ms = self.since_ms or since_ms
        self.until_ms = max(self.until_ms, until_ms)


class Accounts:
    """One worker's evidence about the recording of the call under `key`, which it books in the call's record."""

    def __init__(self, legs: Legs, key: bytes, schedule: CheckSchedule) -> None:
        self._legs, self._worker, self._key = legs, legs.worker, key
        self._schedule = schedule
        self._confirmed_ms = 0  # by both, at the last `_confirm`
        self._presumed_ms = 0  # booked as recorded, but not confirmed in this call's own session
        self._relay, self._recorder = _Evidence(), _Evidence()
        self._checked_at_ms = 0  # when the relay was last asked for counts that it then gave
        self._stopped_at_ms = 0  # the end of the time in `RecordingState.unconfirmed_ms`
        self.lost_since_ms = 0  # the start of the current gap, if that is known to be a failure

    # -- phases -----------------------------------------------------------------------------------

    def enter(self, phase: RecordingPhase, at_ms: int = 0) -> bool:
        """Enter a phase as planned, by default now. Return False if the write has failed.

        If the call was being recorded, the time since the last evidence waits for the recorder's next response.
        """
        at_ms = at_ms or self._worker.wall_ms
        if phase in (RecordingPhase.PAUSED, RecordingPhase.IDLE):
            self.lost_since_ms = 0

        def assign(call: Dialog, state: RecordingState) -> None:
            if state.phase == phase:
                return
            was_recording = state.phase == RecordingPhase.RECORDING
            sent_until_ms = max(self._relay.until_ms, self._presume(call, state, at_ms))
            state.enter_phase(phase, call, at_ms)
            if was_recording:
                self._stopped_at_ms = at_ms
                if not self._relay.since_ms or at_ms - sent_until_ms > _RELAY_EVIDENCE_TTL_MS:
                    _write_off(state)
                elif self._recorder.since_ms and self._recorder.until_ms >= at_ms:
                    state.unconfirmed_ms = self._presumed_ms = 0

        return self._book(assign)

    def _presume(self, call: Dialog, state: RecordingState, at_most_ms: int) -> int:
        """Book a follower as recorded up to its sentinel's last evidence. Return that time; 0 if nothing is booked.

        A worker that has taken the call over never saw the sentinel, and uses the former relay's last response.
        """
        if state.phase != RecordingPhase.RECORDING or not state.check_interval_ms:
            return 0
        known_ms = (
            self._schedule.sentinel_confirmed_ms if self._relay.until_ms else find_last_time_on_former_relay(call)
        )
        until_ms = min(known_ms, state.confirmed_ms + state.check_interval_ms, at_most_ms)
        if until_ms <= state.phase_since_ms:
            return 0
        self._presumed_ms = until_ms - state.phase_since_ms
        state.phase_since_ms = until_ms
        return until_ms

    @property
    def has_presumed_time(self) -> bool:
        """True if time that is booked on a sentinel's evidence still waits for a response in the call's own session."""
        return self._presumed_ms > 0

    def _doubt_presumption(self) -> None:
        """Count the presumed time as a gap, unless the sentinel has lost its session too."""
        if self._presumed_ms:
            self._schedule.on_session_lost(partial(self._take_back, self._presumed_ms))
            self._presumed_ms = 0

    def _take_back(self, presumed_ms: int) -> None:
        def assign(_: Dialog, state: RecordingState) -> None:
            state.unrecorded_ms += presumed_ms

        self._book(assign)
        if self.lost_since_ms:
            self.lost_since_ms -= presumed_ms

    def interrupt(self, at_most_ms: int = 0) -> None:
        """Start a gap at the last evidence, because the audio is not known to have reached a recorder.

        `at_most_ms` is the time after which the call's own packet counts contradict its sentinel.
        """

        def assign(call: Dialog, state: RecordingState) -> None:
            self._presume(call, state, at_most_ms or call.ended_ms or self._worker.wall_ms)
            if state.phase in (RecordingPhase.RECORDING, RecordingPhase.UNRECORDED):
                start_ms = state.phase_start_ms(call) if state.phase == RecordingPhase.RECORDING else 0
                self.lost_since_ms = self.lost_since_ms or start_ms or self._worker.wall_ms
                if 0 < start_ms < (expired_at_ms := self._worker.wall_ms - EVIDENCE_TTL_MS - state.check_interval_ms):
                    self.lost_since_ms = expired_at_ms  # the time before is unknown, and must not end the call
            if state.phase == RecordingPhase.RECORDING:
                state.enter_phase(RecordingPhase.UNRECORDED, call, call.ended_ms or self._worker.wall_ms)
            _write_off(state)

        self._book(assign)

    def on_gap_continuing(self) -> None:
        """Note that a check has found the call unrecorded."""
        self.lost_since_ms = self.lost_since_ms or self._worker.wall_ms
        self._count_open_time(RecordingPhase.UNRECORDED)

    def _count_open_time(self, phase: RecordingPhase) -> None:
        """Add the time of the current `phase` to the statistics, except what pending evidence may still cover."""

        def assign(call: Dialog, state: RecordingState) -> None:
            open_ms = self._worker.wall_ms - state.phase_start_ms(call) - _RELAY_EVIDENCE_TTL_MS
            if phase == RecordingPhase.RECORDING:
                open_ms -= state.check_interval_ms
            if state.phase == phase:
                state.counted_unrecorded_ms = max(state.counted_unrecorded_ms, state.unrecorded_ms + open_ms)

        self._book(assign)

    # -- the relay --------------------------------------------------------------------------------

    def on_subscribed(self) -> None:
        """Note that the relay has accepted the recorder's address for new subscriptions."""
        now_ms = self._checked_at_ms = self._worker.wall_ms
        self._relay = _Evidence(now_ms, now_ms)
        self.enter(RecordingPhase.RECORDING)

    @property
    def has_old_counts(self) -> bool:
        """True if this worker's last reading of the relay's counts is too old to cover an end of the audio."""
        return self._worker.wall_ms - self._checked_at_ms > _RELAY_EVIDENCE_TTL_MS

    def on_verdict(self, verdict: Verdict, asked_at_ms: int, sent_share: float | None = None) -> None:
        """Book the result of a check of the relay's packet counts.

        After a fault, `sent_share` is the part of the time since the previous check in which the relay still sent.
        It is None if the counts cannot show that.
        """
        if verdict is Verdict.SENT:
            self._relay.extend(self._checked_at_ms or asked_at_ms, asked_at_ms)
            self._confirm()
        elif verdict is Verdict.UNKNOWN:
            # The statistics must show a silent relay. The CDR does not, if its counts later prove that it kept sending.
            self._count_open_time(RecordingPhase.RECORDING)
        elif verdict is not Verdict.UNDECIDED:
            self._relay.since_ms = 0
            if sent_share is not None and self._checked_at_ms:
                self.interrupt(self._checked_at_ms + round(sent_share * (asked_at_ms - self._checked_at_ms)))
                self._presumed_ms = 0
            else:
                self.interrupt()
            if verdict is Verdict.SESSION_LOST:
                self._doubt_presumption()
        if verdict is not Verdict.UNKNOWN:
            self._checked_at_ms = asked_at_ms
        elif self._recorder.since_ms:
            self.lost_since_ms = 0  # a silent control port proves no failure

    # -- the recorder -----------------------------------------------------------------------------

    def on_response(self, at_ms: int) -> None:
        """Note that the recorder still had the recording session at this time."""
        self._recorder.extend(at_ms, at_ms)
        self._presumed_ms = 0
        self._confirm()

    def on_silence(self) -> None:
        """Note that the recorder's response is overdue."""
        self._recorder.since_ms = 0
        self.interrupt()

    def on_recorder_lost(self) -> None:
        """Note that the recorder will not confirm the session any more."""
        self.on_silence()
        self._doubt_presumption()

    # -- the record -------------------------------------------------------------------------------

    def _confirm(self) -> None:
        """Book as recorded the time that both the relay and the recorder have confirmed."""
        relay, recorder = self._relay, self._recorder
        until_ms = min(relay.until_ms, recorder.until_ms) if relay.since_ms and recorder.since_ms else 0
        if self._schedule.is_follower and until_ms == self._confirmed_ms:
            return  # the other half of the check is still missing
        self._confirmed_ms = until_ms

        def assign(call: Dialog, state: RecordingState) -> None:
            if recorder.since_ms and recorder.until_ms >= self._stopped_at_ms:
                state.unconfirmed_ms = 0
            if until_ms <= state.phase_start_ms(call) or not state.subscribed_digest:
                return
            if state.phase == RecordingPhase.UNRECORDED and call.is_live:
                state.enter_phase(RecordingPhase.RECORDING, call, max(relay.since_ms, recorder.since_ms))
            if state.phase == RecordingPhase.RECORDING and until_ms > state.phase_since_ms:
                state.phase_since_ms = state.confirmed_ms = until_ms
                state.check_interval_ms = self._schedule.interval_ms
                self.lost_since_ms = 0

        self._book(assign)
        if until_ms:
            self._schedule.on_confirmed(until_ms)

    def _book(self, change: Callable[[Dialog, RecordingState], None]) -> bool:
        """Store a change of the accounts, and add it to the statistics. Return False if the write has failed."""
        call = self._legs.client.load_owned_dialog(self._key)
        before = None if call is None else load_recording(call)
        if call is None or before is None:
            return True
        after = before

        def assign(state: RecordingState) -> None:
            nonlocal after
            if not state.needs_evidence and state.phase == RecordingPhase.RECORDING:  # as stored by release 1.2
                state.phase_since_ms = call.ended_ms or self._worker.wall_ms
            state.needs_evidence = 1
            change(call, state)
            state.counted_unrecorded_ms = max(state.counted_unrecorded_ms, state.unrecorded_ms)
            after = state

        seen, table = self._schedule.seen_records, self._legs.tracker.store.table
        was_seen = self._schedule.is_follower and seen[:1] == [table.read(self._key)]
        if not update_recording(call, assign):
            return False
        if was_seen and after.phase == before.phase:
            seen[0] = table.read(self._key)  # new evidence needs no step
        self._worker.counters.add(RECORDING_PAUSES, after.pause_count - before.pause_count)
        self._worker.counters.add(MS_UNRECORDED, max(after.counted_unrecorded_ms - before.counted_unrecorded_ms, 0))
        return True


def _write_off(state: RecordingState) -> None:
    """Book the time that waits for a confirmation as unrecorded."""
    state.unrecorded_ms += state.unconfirmed_ms
    state.unconfirmed_ms = 0
