"""Runs the step of each recorded call after every event that may concern it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.core.call_jobs import CallJob, JobRunner
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.job_priority import Priority
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_RECORDED, FLAG_RECORDER_LEG
from proxy.dialog.feature_state.recording import load_recording
from proxy.dialog.states import EndReason
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.early_answers import EarlyAnswerObserver
from proxy.features.media.session_end import SessionEndObserver
from proxy.features.recording.check_schedule import SentinelGroups
from proxy.features.recording.messages import STEP_DUE_IPC_TYPE, decode_step_request, encode_step_request
from proxy.features.recording.recorded_call import list_conversation
from proxy.features.recording.recorder_requests import accept_answer_in_ack, respond_to_recorder
from proxy.features.recording.step import NEVER, RecordingStep
from proxy.features.uac.hooks import CallObserver, CallObservers
from proxy.features.uac.leg import Legs
from proxy.sip.address import Address
from proxy.sip.message import Message

_MIN_DELAY_MS: Final = 100


class _RecordingJob(CallJob):
    """Repeats the step of one call until its recording has ended."""

    def __init__(self, recordings: Recordings, key: bytes) -> None:
        super().__init__(recordings.worker, key)
        self._recordings = recordings
        self.has_event = True  # False while the next step only repeats the checks
        self.recording_step = RecordingStep(recordings.legs, key, partial(recordings.schedule, key))

    async def run(self) -> None:
        """Take the step after each `wake`, and when the step itself asks for that."""
        while (delay_ms := await self.recording_step.run()) != NEVER or self.is_wake_requested:
            self.has_event = self.is_wake_requested
            await self.sleep(max(delay_ms, _MIN_DELAY_MS) / 1_000)

    def priority(self) -> Priority:
        """Return a priority below that of moves, unless the step may have to stop the recorder's audio."""
        has_backlog = self.worker.features[JobRunner].has_backlog
        call = self._recordings.legs.client.load_owned_dialog(self.key) if has_backlog else None
        state = load_recording(call) if call is not None and call.is_live and not call.has_bridge_state() else None
        if state is None or state.wants_pause:
            return Priority.IMMEDIATE
        return Priority.NORMAL if self.has_event else Priority.OPTIONAL

    def list_dialog_keys(self) -> list[bytes]:
        """Return the call and its recording session."""
        call = self._recordings.legs.tracker.get_dialog(self.key)
        state = None if call is None else load_recording(call)
        return [self.key, state.leg_key] if state is not None and state.leg_key else [self.key]

    def start_at_owner(self) -> None:
        """Ask the worker that owns the call to take the step."""
        self._recordings.send_step_request(self.key)

    def on_finished(self) -> None:
        """Forget the job, so that the next event starts afresh."""
        del self._recordings.jobs[self.key]
        self.recording_step.schedule.leave()


class Recordings(CallObserver, EarlyAnswerObserver, SessionEndObserver):
    """The recorded calls of one worker."""

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker
        self.legs = worker.features[Legs]
        self.jobs: dict[bytes, _RecordingJob] = {}  # at most one per record of the dialog table
        self.has_had_jobs = False  # until then, no in-dialog request concerns a recording
        # It gets a dialog key. A real worker replaces it (workers/udp/job_handover.py).
        self.send_step_request: Callable[[bytes], None] = self.schedule

    def follow_forwarded_requests(self) -> None:
        """Subscribe to the hooks on the message path, which a worker without recordings does without."""
        if RecordingHooks not in self.worker.features:
            self.worker.features[RecordingHooks] = RecordingHooks(self)

    def schedule(self, key: bytes, delay_ms: int = 0) -> None:
        """Take the step of one of this worker's calls within `delay_ms`, but after the current event."""
        if (job := self.jobs.get(key)) is not None:
            job.has_event = True
            job.wake(delay_ms / 1_000)
        else:
            self.follow_forwarded_requests()
            self.has_had_jobs = True
            job = self.jobs[key] = _RecordingJob(self, key)
            job.start(delay_ms / 1_000)

    def on_step_request(self, message: bytes) -> None:
        """Handle a message of `encode_step_request`."""
        self.schedule(decode_step_request(message))

    def on_media_changing(self, call: Dialog) -> None:
        """Schedule the recording step of a call and of its bridged call, each on the worker that owns it."""
        hand_over = self.worker.hand_over_to_call_id_owner
        for each in list_conversation(self.legs.tracker, call) if call.has_bridge_state() else (call,):
            if each.has_flag(FLAG_RECORDED):
                message = b"%c%b" % (STEP_DUE_IPC_TYPE, encode_step_request(each.key))
                if hand_over is None or not hand_over(LISTENER_ID_FOR_IPC_MESSAGES, b"", message):
                    self.schedule(each.key)

    on_call_taken_over = on_early_answer = on_media_moved = on_media_changing

    def on_bye_status(self, party: Party, status: int) -> None:
        """Pass on a recorder's confirmation of the end of its session."""
        bridge = party.dialog.bridge if party.dialog.has_flag(FLAG_RECORDER_LEG) and 200 <= status < 300 else None
        if bridge is not None and (job := self.jobs.get(bridge.transfer_dialog_key)) is not None:
            job.recording_step.recorder.on_bye_accepted(party.dialog.key)

    def on_recorder_ack(self, sender: Party, ack: Message, source: Address) -> None:
        """Take the step after a recorder's SDP answer in an ACK."""
        if (bridge := sender.dialog.bridge) is not None:
            accept_answer_in_ack(self.worker, sender, ack, source)
            self.schedule(bridge.transfer_dialog_key)

    def on_session_ending(self, call: Dialog, delete: Callable[[], None]) -> None:
        """Delete the relay's session after the last reading of its packet counts."""
        if (job := self.jobs.get(call.key)) is None:
            delete()
        else:
            job.recording_step.counts.read_last(delete)

    def on_call_ended(self, call: Dialog, reason: EndReason) -> None:
        """Close the accounts of a call's recording, unless that has been done."""
        if call.key in self.jobs:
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
        has_record = forwarding_state.dialog_id and recordings.has_had_jobs
        dialog = recordings.worker.features[CallTracker].find_dialog(forwarding_state) if has_record else None
        if dialog is None or not dialog.has_leg():
            return policy
        if dialog.has_flag(FLAG_RECORDER_LEG) and (bridge := dialog.bridge) is not None:
            recordings.schedule(bridge.transfer_dialog_key)
            return respond_to_recorder
        if dialog.key in recordings.jobs and forwarding_state.message.method == "BYE":
            recordings.schedule(dialog.key, _MIN_DELAY_MS)  # by then, it usually has its response
        return policy


def enable_recording(worker: WorkerContext) -> None:
    """Enable recordings on a worker that has `Legs`."""
    recordings = worker.features[Recordings] = Recordings(worker)
    worker.features[CallObservers].append(recordings)
    worker.features[EarlyAnswerObserver] = worker.features[SessionEndObserver] = recordings
    worker.features[SentinelGroups] = SentinelGroups()
    worker.internal_message_handlers[STEP_DUE_IPC_TYPE] = recordings.on_step_request
