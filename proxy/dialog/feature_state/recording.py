"""The state of a call's SIPREC recording in its dialog record, and what the CDR and the history say about it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

import orjson

from proxy.dialog.encoding.layout import FLAG_RECORDED
from proxy.dialog.encoding.optional_fields import RECORDING_FIELD
from proxy.dialog.feature_state.bridge import SerializableDialogData
from proxy.dialog.view import DialogView

# The history is written as soon as a call ends, which is before the recorder confirms the last second.
_MAX_AWAITED_CONFIRMATION_MS: Final = 2_000


class RecordingPhase(IntEnum):
    """What happens to an answered call's audio. The values are stored."""

    UNRECORDED = 0
    RECORDING = 1  # as far as is known; each confirmation moves the start of the phase forward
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
    network: bytes = b""  # the relay's interface towards the recorders, if the policy names one
    caller: bytes = b""  # the name-addr that the policy has set for the metadata
    callee: bytes = b""
    started_ms: int = 0  # 0 unless the recording was started in mid-call
    max_gap_ms: int = 0  # a longer gap ends the call; 0: none does
    has_ended_call: int = 0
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
    subscription_id: int = 0  # in their tags; 0 for a call's first ones
    plan_digest: bytes = b""  # of what they were requested with, such as the interface and the crypto suites
    unsent_streams: bytes = b""  # the indexes of the streams that the recorder does not take, one per byte
    # The accounts.
    phase: int = RecordingPhase.UNRECORDED
    phase_since_ms: int = 0  # 0: since the answer
    recorders: bytes = b""  # a list of those that have accepted the call
    pause_count: int = 0
    paused_ms: int = 0
    unrecorded_ms: int = 0
    counted_unrecorded_ms: int = 0  # what the statistics already have
    needs_evidence: int = 0  # 0 in a record of release 1.2, whose phase `RECORDING` is taken as recorded
    confirmed_ms: int = 0  # the time of the last evidence
    unconfirmed_ms: int = 0  # of finished phases; it counts as unrecorded unless the recorder still responds
    check_interval_ms: int = 0  # from `confirmed_ms` to the next check, if a sentinel is checked meanwhile; else 0

    def phase_start_ms(self, call: DialogView) -> int:
        """Return the time from which the current phase is in no account yet; 0 before the answer."""
        return self.phase_since_ms or call.answered_ms

    def enter_phase(self, phase: int, call: DialogView, at_ms: int) -> None:
        """Add the time of the current phase to its account, and start another."""
        since_ms = self.phase_start_ms(call)
        duration_ms = max(at_ms - since_ms, 0) if since_ms else 0
        if self.phase == RecordingPhase.PAUSED:
            self.paused_ms += duration_ms
        elif self.phase == RecordingPhase.UNRECORDED:
            self.unrecorded_ms += duration_ms
        elif self.phase == RecordingPhase.RECORDING and self.needs_evidence:
            self.unconfirmed_ms += duration_ms
        if phase == RecordingPhase.PAUSED and self.phase != RecordingPhase.PAUSED:
            self.pause_count += 1
        self.phase = phase
        self.phase_since_ms = max(at_ms, since_ms)


def load_recording(call: DialogView) -> RecordingState | None:
    """Return a copy of the state of a call's recording; None if the policy has asked for none."""
    try:
        return RecordingState.decode(call.get_optional_field(RECORDING_FIELD)) if call.has_flag(FLAG_RECORDED) else None
    except ValueError:
        return None


def put_recording(call: DialogView, state: RecordingState) -> bool:
    """Assign the state of a call's recording, as part of a `Dialog.update`. Return False if nothing changes."""
    call.flags |= FLAG_RECORDED
    return call.put_optional_field(RECORDING_FIELD, state.encode())


def summarize_recording(call: DialogView, until_ms: int, awaited_ms: int = 0) -> dict[str, Any]:
    """Return the accounts of a call's recording up to a time, as the CDR has them.

    Time without evidence counts as unrecorded, unless it is at most `awaited_ms` and may still be confirmed. A call
    that is checked rarely gets that much longer.
    """
    state = load_recording(call) or RecordingState()
    state.enter_phase(RecordingPhase.IDLE, call, until_ms)
    unrecorded_ms = state.unrecorded_ms
    if state.unconfirmed_ms > (awaited_ms and awaited_ms + state.check_interval_ms):
        unrecorded_ms += state.unconfirmed_ms
    if state.recorders and not state.needs_evidence:
        unrecorded_ms += _read_ms_without_relay(call)
    summary: dict[str, Any] = {
        "session_id": state.session_id.decode("ascii", "replace"),
        "recorders": state.recorders.decode("utf-8", "replace").splitlines(),
        "pauses": state.pause_count,
        "seconds_paused": state.paused_ms / 1_000,
        "seconds_unrecorded": unrecorded_ms / 1_000,
    }
    if state.has_ended_call:
        summary["ended_call"] = True
    return summary


def _read_ms_without_relay(call: DialogView) -> int:
    try:
        return round(float(orjson.loads(call.media_stats or b"{}").get("seconds_without_relay", 0)) * 1_000)
    except (AttributeError, TypeError, ValueError):  # a cluster peer may have sent invalid data
        return 0


def format_recording_for_cdr(record: bytes) -> bytes:
    """Return the CDR's `siprec` for an encoded dialog record, as JSON."""
    call = DialogView(b"", record)
    return orjson.dumps(summarize_recording(call, call.ended_ms))


def format_recording_for_history(record: bytes) -> bytes:
    """Return a phrase about the recording of the call with this encoded dialog record."""
    call = DialogView(b"", record)
    summary = summarize_recording(call, call.ended_ms, _MAX_AWAITED_CONFIRMATION_MS)
    parts = [f"recorded by {' and '.join(dict.fromkeys(summary['recorders']))}"] if summary["recorders"] else []
    parts += [f"recording paused for {summary['seconds_paused']:.1f} s"] if summary["pauses"] else []
    parts += [f"{summary['seconds_unrecorded']:.1f} s unrecorded"] if summary["seconds_unrecorded"] >= 0.05 else []
    parts += ["ended because it could not be recorded"] if "ended_call" in summary else []
    return ", ".join(parts).encode()
