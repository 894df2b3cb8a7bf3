"""What a policy or an operator can ask for: a recording, a pause and its end."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from proxy.core.header_changes import HeaderChanges
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.recording import RecordingPhase, RecordingState, load_recording, put_recording
from proxy.dialog.tracker import DialogTracker
from proxy.features.dialog_tracking.profiles import track_call
from proxy.features.gateways.failover import Gateways
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.recording.metadata import derive_id
from proxy.features.recording.recorded_call import list_conversation, update_recording
from proxy.features.recording.recordings import Recordings
from proxy.sip.header_ids import FROM, TO
from proxy.sip.headers import parse_name_addr, unquote

CONFIRMATION_TIMEOUT_S: Final = 2.0
CONFIRMATION_POLL_S: Final = 0.1
_PROFILES: Final = ("", "rtp", "srtp")
_MAX_NAME_BYTES: Final = 128
_MAX_HEADER_BYTES: Final = 2_048
# These describe the dialog or the body.
_OWN_HEADERS: Final = frozenset(
    {"via", "from", "to", "call-id", "cseq", "contact", "route", "record-route", "max-forwards"}
    | {"content-type", "content-length", *"vftimcl"}
)


def record_to(request: ProxyRequest, recorders: str, profile: str, headers: Mapping[str, str]) -> bool:
    """Have a new call recorded once it is answered. This implements `Request.record_to`."""
    worker = request.worker
    if profile not in _PROFILES:
        raise ValueError(f"profile must be rtp or srtp, not {profile!r}")
    if (gateways := worker.features.get(Gateways)) is None:
        raise ValueError(f"there is no [gateways.{recorders}]")
    gateways.get_gateway_set(recorders)
    lines = _format_headers(request, headers)
    if request.method != "INVITE" or request.in_dialog:
        return False
    dialog = request.forwarding.dialog if MediaAnchor in worker.features and track_call(request) else None
    if dialog is None:
        worker.log.warning(
            "cannot record without [media] rtpengine and a tracked call", call_id=request.message.call_id
        )
        return False
    state = RecordingState(recorders.encode(), profile.encode(), lines, requested_ms=worker.wall_ms)
    state.caller_name, state.callee_name = (
        unquote(parse_name_addr(request.message.header(each) or b"").display or b"")[:_MAX_NAME_BYTES]
        for each in (FROM, TO)
    )
    state.session_id = derive_id(dialog.key, dialog.unique_dialog_id.encode())
    dialog.update_or_retry(_put_unless_recorded, state)
    worker.features[Recordings].follow_forwarded_requests()
    return True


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
        return not call.answered_ms or state.phase in (RecordingPhase.RECORDING, RecordingPhase.IDLE)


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
