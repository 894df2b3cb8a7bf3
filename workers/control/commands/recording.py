"""Commands that pause and resume the SIPREC recording of a call."""

from __future__ import annotations

import time
from typing import Final

from proxy.features.recording.messages import encode_step_request
from proxy.features.recording.operations import CONFIRMATION_TIMEOUT_S, PauseRequest
from workers.control.commands.command import NOT_FOUND, CommandError
from workers.control.commands.declaration import Scope, command
from workers.control.commands.dialog_base import DialogCommandBase
from workers.runtime.internal_messages import InternalMessage, send_to_worker_owning_call

_POLL_S: Final = 0.02


class RecordingCommands(DialogCommandBase):
    """The commands for recorded calls."""

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        parameters={"dialog_id": "The call's dialog ID, db_id or Call-ID."},
    )
    def recording_pause(self, dialog_id: str) -> str:
        """Pause the recording of a call. It succeeds only once the media relay sends the recorder no more audio."""
        return self._set_paused(dialog_id, True)

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        parameters={"dialog_id": "The call's dialog ID, db_id or Call-ID."},
    )
    def recording_resume(self, dialog_id: str) -> str:
        """Resume a paused recording. It succeeds only once the media relay sends a recorder audio again."""
        return self._set_paused(dialog_id, False)

    def _set_paused(self, dialog_id: str, wants_pause: bool) -> str:
        request = PauseRequest(self._require_dialog_tracker(), self._require_dialog(dialog_id).key, wants_pause)
        deadline = time.monotonic() + CONFIRMATION_TIMEOUT_S
        while calls := request.store():
            for call in calls:
                message = encode_step_request(call.key)
                send_to_worker_owning_call(self._process_context, call.call_id, InternalMessage.RECORDING_STEP, message)
            time.sleep(_POLL_S)
            if request.is_confirmed():
                return "OK"
            if time.monotonic() >= deadline:
                raise CommandError(503, "The change is not confirmed", "The server keeps trying. Repeat the command.")
        raise CommandError(NOT_FOUND, "The call is not being recorded")
