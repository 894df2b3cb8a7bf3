"""Runs the step of each recorded call after every event that may concern it."""

from __future__ import annotations

from collections.abc import Coroutine
from functools import partial
from itertools import islice
from typing import Any, Final

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import FLAG_RECORDED, FLAG_RECORDER_LEG
from proxy.dialog.recording import load_recording
from proxy.dialog.states import EndReason
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.recording.messages import STEP_DUE_IPC_TYPE, decode_step_request, encode_step_request
from proxy.features.recording.recorded_call import list_conversation
from proxy.features.recording.recorder_requests import accept_answer_in_ack, respond_to_recorder
from proxy.features.recording.step import NEVER, RecordingStep
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.features.uac.hooks import CallObserver, CallObservers
from proxy.features.uac.leg import Legs
from proxy.sip.address import Address
from proxy.sip.message import Message

# Each duration gets a timer queue that the event loop scans for ever, so a step may be repeated before it is due.
_DELAYS_MS: Final = (4_000, 1_000, 100, 0)
_MIN_DELAY_MS: Final = 100
_BACKLOG_TICK_S: Final = 0.01
_BACKLOG_STEPS_PER_TICK: Final = 8


class _Runner:
    """Runs one call's step, never twice at a time."""

    def __init__(self, recordings: Recordings, key: bytes) -> None:
        self._recordings, self._worker, self._key = recordings, recordings.worker, key
        self.step = RecordingStep(recordings.legs, key, partial(recordings.schedule, key))
        self._coroutine: Coroutine[Any, None, int] | None = None
        self._is_requested = False
        self._timer_id, self._due_at = 0, float("inf")

    def schedule(self, delay_ms: int) -> None:
        """Take the step within `delay_ms`, but not before the current event has been handled."""
        delay_s = next(each for each in _DELAYS_MS if each <= delay_ms) / 1_000
        if self._worker.now + delay_s < self._due_at:
            self._timer_id, self._due_at = self._timer_id + 1, self._worker.now + delay_s
            callback = OneShotCallback(partial(self._start, self._timer_id))
            self._worker.transaction_layer.timers.start(self._worker.now, delay_s, callback, 0)

    def _start(self, timer_id: int) -> None:
        if timer_id == self._timer_id:
            self._due_at, self._is_requested = float("inf"), self._coroutine is not None
            if self._coroutine is None and not self._recordings.postpone_for_moves(self._key):
                self._coroutine = self.step.run()
                self.resume(None)

    def resume(self, operation: AsyncOperation | None) -> None:
        """Run the step until it waits for a relay."""
        assert self._coroutine is not None
        try:
            self._coroutine.send(None).waiter = self
        except StopIteration as stop:
            delay_ms = NEVER if stop.value == NEVER else max(stop.value, _MIN_DELAY_MS)
            self._on_finished(0 if self._is_requested else delay_ms)
        except Exception:
            self._on_finished(NEVER)  # so that the next event starts afresh
            raise

    def _on_finished(self, delay_ms: int) -> None:
        self._coroutine = None
        if delay_ms == NEVER:
            self._timer_id += 1
            del self._recordings.runners[self._key]
        else:
            self.schedule(delay_ms)


class Recordings(CallObserver):
    """The recorded calls of one worker."""

    def __init__(self, worker: WorkerContext) -> None:
        self.worker, self.legs = worker, worker.features[Legs]
        self.runners: dict[bytes, _Runner] = {}  # at most one per record of the dialog table
        self._postponed: dict[bytes, None] = {}  # keys of runners, oldest first

    def follow_forwarded_requests(self) -> None:
        """Subscribe to the hooks on the message path, which a worker without recordings does without."""
        if RecordingHooks not in self.worker.features:
            self.worker.features[RecordingHooks] = RecordingHooks(self)

    def schedule(self, key: bytes, delay_ms: int = 0) -> None:
        """Take the step of a call that belongs to this worker."""
        if key not in self.runners:
            self.follow_forwarded_requests()
            self.runners[key] = _Runner(self, key)
        self.runners[key].schedule(delay_ms)

    def postpone_for_moves(self, key: bytes) -> bool:
        """Return True if a call's step must wait, because restoring the parties' own audio comes first.

        A step that may have to stop the audio never waits.
        """
        media = self.worker.features.get(MediaAnchor)
        call = self.legs.client.load_owned_dialog(key) if media is not None and media.has_move_backlog() else None
        state = load_recording(call) if call is not None and call.is_live and not call.has_bridge_state() else None
        if state is None or state.wants_pause:
            return False
        if not self._postponed:
            self._resume_postponed_later()
        self._postponed[key] = None
        return True

    def _resume_postponed_later(self) -> None:
        callback = OneShotCallback(self._resume_postponed)
        self.worker.transaction_layer.timers.start(self.worker.now, _BACKLOG_TICK_S, callback, 0)

    def _resume_postponed(self) -> None:
        count = 0 if self.worker.features[MediaAnchor].has_move_backlog() else _BACKLOG_STEPS_PER_TICK
        for key in [*islice(self._postponed, count)]:
            del self._postponed[key]
            self.schedule(key)
        if self._postponed:
            self._resume_postponed_later()

    def on_step_request(self, message: bytes) -> None:
        """Handle a message of `encode_step_request`."""
        self.schedule(decode_step_request(message))

    def on_media_changing(self, call: Dialog) -> None:
        """Have the step taken for a call, and for the one that is bridged to it, by their own workers."""
        hand_over = self.worker.hand_over_to_call_id_owner
        for each in list_conversation(self.legs.tracker, call) if call.has_bridge_state() else (call,):
            if each.has_flag(FLAG_RECORDED):
                message = b"%c%b" % (STEP_DUE_IPC_TYPE, encode_step_request(each.key))
                if hand_over is None or not hand_over(LISTENER_ID_FOR_IPC_MESSAGES, b"", message):
                    self.schedule(each.key)

    on_call_taken_over = on_media_moved = on_media_changing

    def on_bye_status(self, party: Party, status: int) -> None:
        """Pass on a recorder's confirmation of the end of its session."""
        bridge = party.dialog.bridge if party.dialog.has_flag(FLAG_RECORDER_LEG) and 200 <= status < 300 else None
        if bridge is not None and (runner := self.runners.get(bridge.transfer_dialog_key)) is not None:
            runner.step.recorder.on_bye_accepted(party.dialog.key)

    def on_recorder_ack(self, sender: Party, ack: Message, source: Address) -> None:
        """Take the step after a recorder's SDP answer in an ACK."""
        if (bridge := sender.dialog.bridge) is not None:
            accept_answer_in_ack(self.worker, sender, ack, source)
            self.schedule(bridge.transfer_dialog_key)

    def on_call_ended(self, call: Dialog, reason: EndReason) -> None:
        """Close the accounts of a call's recording, unless that has been done."""
        if call.key in self.runners:
            self.schedule(call.key)


class RecordingHooks(Feature):
    """The hooks through which recordings follow the answer and the parties' own requests."""

    def __init__(self, recordings: Recordings) -> None:
        self._recordings = recordings

    def on_fork_succeeded(self, forwarding_state: ForwardingState) -> None:
        """Take the step after the 2xx to an INVITE or UPDATE."""
        if forwarding_state.dialog is not None and forwarding_state.message.method in ("INVITE", "UPDATE"):
            self._recordings.on_media_changing(forwarding_state.dialog)

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Take the step after a BYE or a recorder's request, and keep the latter from the policy."""
        recordings = self._recordings
        has_record = forwarding_state.dialog_id and recordings.runners
        dialog = recordings.worker.features[CallTracker].find_dialog(forwarding_state) if has_record else None
        if dialog is None or not dialog.has_leg():
            return policy
        if dialog.has_flag(FLAG_RECORDER_LEG) and (bridge := dialog.bridge) is not None:
            recordings.schedule(bridge.transfer_dialog_key)
            return respond_to_recorder
        if dialog.key in recordings.runners and forwarding_state.message.method == "BYE":
            recordings.schedule(dialog.key, _MIN_DELAY_MS)  # by then, it usually has its response
        return policy


def enable_recording(worker: WorkerContext) -> None:
    """Enable recordings on a worker that has `Legs`."""
    recordings = worker.features[Recordings] = Recordings(worker)
    worker.features[CallObservers].append(recordings)
    worker.internal_message_handlers[STEP_DUE_IPC_TYPE] = recordings.on_step_request
