"""What a policy or an operator can ask for: a recording, its state, a pause and its end."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from proxy.core.context import WorkerContext
from proxy.core.header_changes import HeaderChanges
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_BY_POLICY
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.recording import (
    RecordingPhase,
    RecordingState,
    load_recording,
    put_recording,
    summarize_recording,
)
from proxy.dialog.tracker import DialogTracker
from proxy.errors import CannotRecord
from proxy.features.dialog_tracking.call_setup.admission import is_emergency_call
from proxy.features.dialog_tracking.profiles import track_call
from proxy.features.gateways.failover import Gateways, has_free_channel
from proxy.features.media.anchoring import MediaAnchor, is_media_anchored, load_media_session
from proxy.features.recording.accounts import EVIDENCE_TTL_MS
from proxy.features.recording.metadata import derive_id
from proxy.features.recording.participants import encode_participant
from proxy.features.recording.recorded_call import (
    RecordedCall,
    is_srtp_passed_through,
    list_conversation,
    update_recording,
)
from proxy.features.recording.recorder import load_recorder_session
from proxy.features.recording.recordings import Recordings
from proxy.features.recording.step import is_subscribed
from proxy.limits import causes
from proxy.sip.header_ids import FROM, TO
from proxy.sip.headers import parse_name_addr, unquote

CONFIRMATION_TIMEOUT_S: Final = 2.0
CONFIRMATION_POLL_S: Final = 0.1
_DEFAULT_MAX_GAP_S: Final = 10  # of a required recording
_TAKEOVER_MARGIN_S: Final = 6  # after the response timeout, for the next recorder
_MAX_GAP_RANGE_S: Final = (2, 3_600)
_PROFILES: Final = ("", "rtp", "srtp")
_MAX_NAME_BYTES: Final = 128
_MAX_HEADER_BYTES: Final = 2_048
# These describe the dialog or the body.
_OWN_HEADERS: Final = frozenset(
    {"via", "from", "to", "call-id", "cseq", "contact", "route", "record-route", "max-forwards"}
    | {"content-type", "content-length", *"vftimcl"}
)


class RecordingOptions(NamedTuple):
    """How a call is to be recorded. `Request.record_to` describes the fields."""

    recorders: str
    profile: str = ""
    network: str = ""
    caller: str = ""
    callee: str = ""
    max_gap: float = 0

    def build_state(self, now_ms: int) -> RecordingState:
        """Return the state of a new recording. Raise ValueError if an option is invalid."""
        if self.profile not in _PROFILES:
            raise ValueError(f"profile must be rtp or srtp, not {self.profile!r}")
        if self.network.split() not in ([], [self.network]) or len(self.network) > _MAX_NAME_BYTES:
            raise ValueError(f"network must be the name of one of the relay's interfaces, not {self.network!r}")
        shortest_s, longest_s = _MAX_GAP_RANGE_S
        if self.max_gap and not shortest_s <= self.max_gap <= longest_s:
            raise ValueError(f"max_gap must be 0, or {shortest_s} to {longest_s} seconds, not {self.max_gap}")
        return RecordingState(
            gateway_set=self.recorders.encode(),
            profile=self.profile.encode(),
            network=self.network.encode(),
            caller=encode_participant(self.caller),
            callee=encode_participant(self.callee),
            max_gap_ms=round(self.max_gap * 1_000),
            requested_ms=now_ms,
            needs_evidence=1,
        )


# -- starting -------------------------------------------------------------------------------------


def record_to(request: ProxyRequest, options: RecordingOptions, headers: Mapping[str, str], is_required: bool) -> bool:
    """Request a recording of a new call or of a call in progress. This implements `Request.record_to`."""
    worker = request.worker
    state = options.build_state(worker.wall_ms)
    if (gateways := worker.features.get(Gateways)) is None:
        raise ValueError(f"there is no [gateways.{options.recorders}]")
    gateways.get_gateway_set(options.recorders)
    state.headers = _format_headers(request, headers)
    if request.in_dialog:
        return _record_call_in_progress(request, state)
    if request.method != "INVITE":
        return False
    dialog = request.forwarding.dialog if MediaAnchor in worker.features and track_call(request) else None
    if is_emergency_call(request.forwarding):
        state.max_gap_ms = 0
    elif is_required and (obstacle := _find_obstacle(request, dialog, options.recorders)):
        worker.log.warning("rejecting a call that cannot be recorded", cause=obstacle, call_id=request.message.call_id)
        request.rejected_by, request.failure_cause = REJECTED_BY_POLICY, causes.NOT_RECORDABLE
        request.reject(503)
        return False
    if dialog is None:
        worker.log.warning(
            "cannot record without [media] rtpengine and a tracked call", call_id=request.message.call_id
        )
        return is_required  # only an emergency call gets here with that, and the policy must relay it
    state.caller_name, state.callee_name = (
        unquote(parse_name_addr(request.message.header(each) or b"").display or b"")[:_MAX_NAME_BYTES]
        for each in (FROM, TO)
    )
    _store_recording_of_new_call(request, dialog, state)
    return True


def _find_obstacle(request: ProxyRequest, dialog: Dialog | None, recorders: str) -> str:
    """Return why a new call is known not to be recordable; empty if it may be."""
    if request.stored_invite_replay is not None:
        return ""  # the policy runs again for a call that already rings (rule R22)
    if dialog is None:
        return "it is not tracked, or no media relay is configured"
    if not is_media_anchored(dialog):
        return "anchor_media() has not been called before record_to()"
    relay_client = request.worker.features[MediaAnchor].relay_client
    relays = relay_client.relay_sets_by_number.get(load_media_session(dialog).relay_set)
    if relays is None or all(relay_client.is_relay_down(each.name) for each in relays.members):
        return "no media relay is up"
    members = request.worker.features[Gateways].get_gateway_set(recorders).members
    return "" if any(has_free_channel(request, each, "") for each in members) else "no recorder is available"


def _store_recording_of_new_call(request: ProxyRequest, dialog: Dialog, state: RecordingState) -> None:
    earlier = load_recording(dialog)
    # The policy runs again for a forwarded call, and after a failover.
    if earlier is not None and request.stored_invite_replay is None and _list_options(earlier) != _list_options(state):
        request.worker.log.warning(
            "record_to() replaces an earlier one, because a call has only one recording",
            earlier=earlier.gateway_set,
            recorders=state.gateway_set,
            call_id=dialog.call_id,
        )
    state.session_id = derive_id(dialog.key, dialog.unique_dialog_id.encode())
    dialog.update_or_retry(_put_unless_recorded, state)
    request.worker.features[Recordings].follow_forwarded_requests()


def _list_options(state: RecordingState) -> list[object]:
    return [
        state.gateway_set,
        state.profile,
        state.headers,
        state.network,
        state.caller,
        state.callee,
        state.max_gap_ms,
    ]


def _record_call_in_progress(request: ProxyRequest, state: RecordingState) -> bool:
    worker, dialog = request.worker, request.dialog
    try:
        if dialog is None or Recordings not in worker.features:
            raise CannotRecord("The call is not tracked")
        recordings = worker.features[Recordings]
        start_recording(recordings.legs.tracker, dialog, state)
    except CannotRecord as error:
        worker.log.warning("cannot start a recording", cause=str(error), call_id=request.message.call_id)
        return False
    recordings.follow_forwarded_requests()
    recordings.on_media_changing(dialog)
    return True


def start_recording(tracker: DialogTracker, call: Dialog, state: RecordingState) -> None:
    """Store a recording for a call in progress, unless it has one at the same recorders. The step must follow.

    Raises:
        CannotRecord: The call has ended, is not anchored, has other recorders or could lose its audio; or the write
            has failed.
    """
    calls = list_conversation(tracker, call) if call.is_live else []
    if gateway_sets := [each.gateway_set for each in filter(None, map(load_recording, calls))]:
        if state.gateway_set not in gateway_sets:
            raise CannotRecord(f"The call is already being recorded by {gateway_sets[0].decode()}")
        return
    if not any(map(is_media_anchored, calls)):
        raise CannotRecord("The call is not anchored at a media relay" if calls else "The call has ended")
    if any(each.answered_ms and is_srtp_passed_through(load_media_session(each)) for each in calls):
        raise CannotRecord(
            "The relay passes this call's SRTP through, and a recording that starts now could silence it. "
            "Let the policy start the recording with the INVITE and pause it"
        )

    def put(record: Dialog) -> bool:
        started_ms = state.requested_ms if record.answered_ms else 0
        session_id = derive_id(record.key, record.unique_dialog_id.encode())
        started = replace(state, session_id=session_id, started_ms=started_ms, phase_since_ms=started_ms)
        return load_recording(record) is None and put_recording(record, started)

    call.keeps_owner = True
    if not call.update(put) and call.commit_failed:
        raise CannotRecord("The dialog table is full or locked")


def _format_headers(request: ProxyRequest, headers: Mapping[str, str]) -> bytes:
    changes = HeaderChanges(request.message)
    for name, value in headers.items():
        if name.lower() in _OWN_HEADERS:
            raise ValueError(f"the header {name} cannot be set for a recorder")
        changes.add(name.encode(), value.encode())
    if len(lines := changes.added_lines()) > _MAX_HEADER_BYTES:
        raise ValueError(f"the headers for a recorder are limited to {_MAX_HEADER_BYTES} bytes")
    return lines


def _put_unless_recorded(call: Dialog, state: RecordingState) -> bool:
    """Store a new recording. After a failover the policy runs again, and must not undo a pause."""
    stored = load_recording(call)
    state.wants_pause = 0 if stored is None else stored.wants_pause
    return not call.answered_ms and put_recording(call, state)


# -- the state ------------------------------------------------------------------------------------


def describe_recording(tracker: DialogTracker, call: Dialog, now_ms: int) -> dict[str, Any] | None:
    """Return the state of a live call's recording, as the command `recording_status` shows it; None if it has none."""
    conversation = [
        RecordedCall(tracker, each, state)
        for each in list_conversation(tracker, call)
        if (state := load_recording(each))
    ]
    if not conversation:
        return None
    # Of two bridged calls, one records for both.
    recorded = min(conversation, key=lambda each: each.state.phase == RecordingPhase.IDLE)
    state, name = recorded.state, _name_state(recorded, now_ms)
    has_recorder = load_recorder_session(tracker, state) is not None
    return {
        "state": name,
        "paused": recorded.is_paused,
        "gateway_set": state.gateway_set.decode("utf-8", "replace"),
        "recorder": state.recorders.splitlines()[-1].decode() if has_recorder and state.recorders else None,
        "confirmed_at": state.confirmed_ms / 1_000 or None,
        "max_gap": state.max_gap_ms / 1_000,
        **summarize_recording(recorded.call, now_ms, EVIDENCE_TTL_MS),
    }


def _name_state(recorded: RecordedCall, now_ms: int) -> str:
    state = recorded.state
    if not recorded.call.answered_ms or (state.phase == RecordingPhase.IDLE and not recorded.is_paused):
        return "waiting"
    if recorded.is_paused:
        return "pausing" if state.source_tags else "paused"
    if state.phase != RecordingPhase.RECORDING:
        return "unrecorded"
    expires_at_ms = state.confirmed_ms + state.check_interval_ms + EVIDENCE_TTL_MS
    is_confirmed = state.confirmed_ms == state.phase_since_ms and now_ms <= expires_at_ms
    return "recording" if is_confirmed else "unconfirmed"


# -- pauses ---------------------------------------------------------------------------------------


class PauseRequest:
    """A request to pause or resume the recordings of the call under `key`, and of the call that is bridged to it."""

    def __init__(self, tracker: DialogTracker, key: bytes, wants_pause: bool) -> None:
        self._tracker, self._key, self._wants_pause = tracker, key, wants_pause

    def list_recorded_calls(self) -> list[Dialog]:
        """Return the live calls that have a recording."""
        call = self._tracker.get_dialog(self._key)
        calls = [] if call is None or not call.is_live else list_conversation(self._tracker, call)
        return [each for each in calls if load_recording(each) is not None]

    def store(self) -> list[Dialog]:
        """Store the request, and return the calls that it concerns. Their workers must then take the step."""

        def assign(state: RecordingState) -> None:
            state.wants_pause = int(self._wants_pause)

        calls = self.list_recorded_calls()
        for call in calls:
            call.keeps_owner = True
            update_recording(call, assign)
        return calls

    def is_confirmed(self) -> bool:
        """Return True once the relay sends the recorder no more audio or, for a resumption, sends audio again."""
        calls = self.list_recorded_calls()
        return bool(calls) and all(map(self._is_in_effect, calls))

    def _is_in_effect(self, call: Dialog) -> bool:
        state = load_recording(call)
        if state is None or state.wants_pause != self._wants_pause:
            return False
        if self._wants_pause:
            return not state.source_tags
        if not call.answered_ms or state.phase in (RecordingPhase.RECORDING, RecordingPhase.IDLE):
            return True
        return is_subscribed(state) and load_recorder_session(self._tracker, state) is not None  # but nobody talks


async def set_paused(request: ProxyRequest, call: Dialog, wants_pause: bool) -> bool:
    """Pause or resume a call's recording for its policy. Return True once the relay has confirmed that."""
    recordings = request.worker.features[Recordings]
    pause = PauseRequest(recordings.legs.tracker, call.key, wants_pause)
    for _ in range(round(CONFIRMATION_TIMEOUT_S / CONFIRMATION_POLL_S)):
        if not (calls := pause.store()):
            return False
        recordings.on_media_changing(calls[0])
        if pause.is_confirmed():
            return True
        await request.pause(CONFIRMATION_POLL_S)
    return pause.is_confirmed()


def find_default_max_gap(worker: WorkerContext, recorders: str) -> float:
    """Return the `max_gap` of a required recording, which leaves the set's next recorder time to take over."""
    gateways = worker.features.get(Gateways)
    timeout_s = 0.0 if gateways is None else gateways.get_timeouts(recorders).response_timeout
    return max(_DEFAULT_MAX_GAP_S, timeout_s + _TAKEOVER_MARGIN_S)
