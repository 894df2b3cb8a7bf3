"""The state of a call's SIPREC recording in its dialog record, and what the CDR and the history say about it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

import orjson

from proxy.dialog.bridge import SerializableDialogData
from proxy.dialog.layout import FLAG_RECORDED
from proxy.dialog.view import DialogView

_FIELD: Final = b"siprec"


class RecordingPhase(IntEnum):
    """What happens to an answered call's audio. The values are stored."""

    UNRECORDED = 0
    RECORDING = 1
    PAUSED = 2
    IDLE = 3  # the call has only one party, or the call that is bridged to it records both


@dataclass(slots=True)
class RecordingState(SerializableDialogData):
    """The recording of one call. Times are Unix ms, and the items of a list are separated by line feeds."""

    gateway_set: bytes = b""
    profile: bytes = b""  # "rtp" or "srtp"; empty until the call is encrypted
    headers: bytes = b""  # for each INVITE to a recorder
    caller_name: bytes = b""
    callee_name: bytes = b""
    session_id: bytes = b""  # in the metadata
    requested_ms: int = 0  # of two bridged calls, the earlier one records
    wants_pause: int = 0
    # The recorder.
    leg_key: bytes = b""
    invite_count: int = 0
    failed_recorders: bytes = b""  # a list of those that the next INVITE avoids
    failure_count: int = 0
    retry_at_ms: int = 0
    # The subscriptions. They are stored before they are made, and removed after the relay has ended them.
    relay_name: bytes = b""
    relay_call_id: bytes = b""
    source_tags: bytes = b""  # a list, in the order of the labels
    subscribed_digest: bytes = b""  # of the SDPs for which the subscriptions are complete
    # The accounts.
    phase: int = RecordingPhase.UNRECORDED
    phase_since_ms: int = 0  # 0: since the answer
    recorders: bytes = b""  # a list of those that have accepted the call
    pause_count: int = 0
    paused_ms: int = 0
    unrecorded_ms: int = 0
    counted_unrecorded_ms: int = 0  # what the statistics already have

    def enter_phase(self, phase: int, call: DialogView, at_ms: int) -> None:
        """Add the time of the current phase to its account, and start another."""
        since_ms = self.phase_since_ms or call.answered_ms
        duration_ms = max(at_ms - since_ms, 0) if since_ms else 0
        self.paused_ms += duration_ms * (self.phase == RecordingPhase.PAUSED)
        self.unrecorded_ms += duration_ms * (self.phase == RecordingPhase.UNRECORDED)
        self.pause_count += phase == RecordingPhase.PAUSED != self.phase
        self.phase, self.phase_since_ms = phase, max(at_ms, since_ms)

    def total_unrecorded_ms(self, call: DialogView) -> int:
        """Return the gaps of the finished phases, with the time in which a recorded call had no media relay."""
        try:
            without_relay_s = float(orjson.loads(call.media_stats or b"{}").get("seconds_without_relay", 0))
        except (AttributeError, TypeError, ValueError):  # a cluster peer may have sent invalid data
            without_relay_s = 0.0
        return self.unrecorded_ms + (round(without_relay_s * 1_000) if self.recorders else 0)


def load_recording(call: DialogView) -> RecordingState | None:
    """Return a copy of the state of a call's recording; None if the policy has asked for none."""
    try:
        return RecordingState.decode(call.get_optional_field(_FIELD)) if call.has_flag(FLAG_RECORDED) else None
    except ValueError:
        return None


def put_recording(call: DialogView, state: RecordingState) -> bool:
    """Assign the state of a call's recording, as part of a `Dialog.update`. Return False if nothing changes."""
    call.flags |= FLAG_RECORDED
    return call.put_optional_field(_FIELD, state.encode())


def _summarize(record: bytes) -> dict[str, Any]:
    call = DialogView(b"", record)
    state = load_recording(call) or RecordingState()
    state.enter_phase(RecordingPhase.IDLE, call, call.ended_ms)
    return {
        "session_id": state.session_id.decode("ascii", "replace"),
        "recorders": state.recorders.decode("utf-8", "replace").splitlines(),
        "pauses": state.pause_count,
        "seconds_paused": state.paused_ms / 1_000,
        "seconds_unrecorded": state.total_unrecorded_ms(call) / 1_000,
    }


def format_recording_for_cdr(record: bytes) -> bytes:
    """Return the CDR's `siprec` for an encoded dialog record, as JSON."""
    return orjson.dumps(_summarize(record))


def format_recording_for_history(record: bytes) -> bytes:
    """Return a phrase about the recording of the call with this encoded dialog record."""
    summary = _summarize(record)
    parts = [f"recorded by {' and '.join(dict.fromkeys(summary['recorders']))}"] if summary["recorders"] else []
    parts += [f"recording paused for {summary['seconds_paused']:.1f} s"] if summary["pauses"] else []
    parts += [f"{summary['seconds_unrecorded']:.1f} s unrecorded"] if summary["seconds_unrecorded"] >= 0.05 else []
    return ", ".join(parts).encode()
