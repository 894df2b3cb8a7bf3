"""Commands that start, show, pause and resume the SIPREC recording of a call."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_RECORDER_LEG
from proxy.errors import CannotRecord
from proxy.features.recording.messages import encode_step_request
from proxy.features.recording.operations import (
    CONFIRMATION_TIMEOUT_S,
    PauseRequest,
    RecordingOptions,
    describe_recording,
    start_recording,
)
from proxy.features.topology_hiding.call_ids import internal_call_id
from workers.control.commands.command import INVALID_PARAMS, NOT_FOUND, SERVICE_UNAVAILABLE, CommandError
from workers.control.commands.declaration import Scope, command
from workers.control.commands.dialog_base import DialogCommandBase
from workers.runtime.internal_messages import InternalMessage, send_to_worker_owning_call
from workers.system.clocks import wall_ms

CONFLICT: Final = 409
_POLL_MS: Final = 20
_DIALOG_ID_PATTERN: Final = re.compile(r"[0-9a-f.]{1,40}")  # or a db_id
_DIALOG_ID_HELP: Final = "The call's dialog ID or db_id, or the Call-ID that either party sees."
_NOT_RECORDED: Final = "The call is not being recorded"
START_OPTIONS: Final = {
    "recorders": "The name of a `[gateways.NAME]` section.",
    "profile": "`srtp` always encrypts the audio to the recorder, and `rtp` never.",
    "network": "The name of the relay's interface from which the recorder gets the audio.",
    "caller": "The caller in the metadata, as a URI or as `Name <URI>`.",
    "callee": "The callee in the metadata, in the same form.",
    "max_gap": "End the call once it has been unrecorded for this many seconds in a row; 0 for never.",
}
STATUS_FIELDS: Final = {
    "state": "`waiting`, `unconfirmed`, `recording`, `unrecorded`, `pausing` or `paused`; see docs/recording.md.",
    "paused": "True if a pause has been requested.",
    "gateway_set": "The set of recorders.",
    "recorder": "The recorder that has the session now, or null.",
    "confirmed_at": "The Unix time of the last evidence that the call was being recorded, or null.",
    "max_gap": "The seconds without a recording after which the call is ended; 0 for never.",
    "session_id": "As in the metadata.",
    "recorders": "The recorders that have accepted the call, in order.",
    "pauses": "The number of pauses so far.",
    "seconds_paused": "Their total duration.",
    "seconds_unrecorded": "The total duration of the gaps so far.",
}


class RecordingCommands(DialogCommandBase):
    """The commands for recorded calls."""

    @command(changes=True, scope=Scope.ACTIVE_NODE, parameters={"dialog_id": _DIALOG_ID_HELP, **START_OPTIONS})
    def recording_start(
        self,
        dialog_id: str,
        recorders: str,
        profile: str = "",
        network: str = "",
        caller: str = "",
        callee: str = "",
        max_gap: float = 0,
    ) -> str:
        """Start recording an anchored call. It succeeds only once the media relay sends a recorder audio."""
        tracker, call = self._require_dialog_tracker(), self._require_call(dialog_id)
        if recorders not in self._process_context.config.gateways:
            raise CommandError(INVALID_PARAMS, f"Invalid params: there is no [gateways.{recorders}]")
        try:
            state = RecordingOptions(recorders, profile, network, caller, callee, max_gap).build_state(wall_ms())
            start_recording(tracker, call, state)
        except ValueError as error:
            raise CommandError(INVALID_PARAMS, f"Invalid params: {error}") from None
        except CannotRecord as error:
            raise CommandError(CONFLICT, str(error)) from None
        request = PauseRequest(tracker, call.key, wants_pause=False)
        if (status := describe_recording(tracker, call, wall_ms())) and status["paused"]:
            raise CommandError(CONFLICT, "The recording is paused", "Use recording_resume.")
        return self._await_confirmation(request, request.list_recorded_calls)

    @command(changes=False, parameters={"dialog_id": _DIALOG_ID_HELP}, fields=STATUS_FIELDS)
    def recording_status(self, dialog_id: str) -> dict[str, Any]:
        """Show whether a call is being recorded, by which recorder, and its pauses and gaps so far."""
        status = describe_recording(self._require_dialog_tracker(), self._require_call(dialog_id), wall_ms())
        if status is None:
            raise CommandError(NOT_FOUND, _NOT_RECORDED)
        return status

    @command(changes=True, scope=Scope.ACTIVE_NODE, parameters={"dialog_id": _DIALOG_ID_HELP})
    def recording_pause(self, dialog_id: str) -> str:
        """Pause the recording of a call. It succeeds only once the media relay sends the recorder no more audio."""
        request = PauseRequest(self._require_dialog_tracker(), self._require_call(dialog_id).key, wants_pause=True)
        return self._await_confirmation(request, request.store)

    @command(changes=True, scope=Scope.ACTIVE_NODE, parameters={"dialog_id": _DIALOG_ID_HELP})
    def recording_resume(self, dialog_id: str) -> str:
        """Resume a paused recording. It succeeds only once the media relay sends a recorder audio again."""
        request = PauseRequest(self._require_dialog_tracker(), self._require_call(dialog_id).key, wants_pause=False)
        return self._await_confirmation(request, request.store)

    def _await_confirmation(self, request: PauseRequest, prepare: Callable[[], list[Dialog]]) -> str:
        """Have the step taken for the calls that `prepare` returns, until the `request` is in effect."""

        def check() -> str | None:
            if not (calls := prepare()):
                raise CommandError(NOT_FOUND, _NOT_RECORDED)
            for call in calls:
                message = encode_step_request(call.key)
                send_to_worker_owning_call(self._process_context, call.call_id, InternalMessage.RECORDING_STEP, message)
            return "OK" if request.is_confirmed() else None

        if result := self._poll_until(check, CONFIRMATION_TIMEOUT_S, _POLL_MS):
            return result
        advice = "The server keeps trying. Repeat the command."
        raise CommandError(SERVICE_UNAVAILABLE, "The change is not confirmed", advice)

    def _require_call(self, dialog_id: str) -> Dialog:
        """Return the live call with an ID. A Call-ID is compared with the table's keys, so no other call is decoded."""
        tracker = self._require_dialog_tracker()
        # With topology hiding and in B2BUA mode, the callee sees an encrypted Call-ID.
        signer, call_id = BranchAndRouteSigner(self._process_context.secret), dialog_id.encode("utf-8", "replace")
        prefixes = call_id + b"\0", internal_call_id(signer, call_id) + b"\0"
        keys = [key for key, _ in self._scan_records(tracker.store.table) if key.startswith(prefixes)]
        calls = [x for x in map(tracker.get_dialog, keys) if x and x.is_live and not x.has_flag(FLAG_RECORDER_LEG)]
        if calls:
            return min(calls, key=lambda call: call.created_ms)  # the dialogs of a transfer may share a Call-ID
        if _DIALOG_ID_PATTERN.fullmatch(dialog_id):
            return self._require_dialog(dialog_id)
        raise CommandError(NOT_FOUND, "Requested Dialog not found")
