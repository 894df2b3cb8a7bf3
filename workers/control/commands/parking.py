"""The command that lists parked calls."""

from __future__ import annotations

from typing import Any

from proxy.dialog.encoding.decoded import DialogRecord
from proxy.dialog.feature_state.bridge import ParkingState
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.commands.declaration import command
from workers.control.commands.dialog_base import DialogCommandBase


class ParkingCommands(DialogCommandBase):
    """Management commands for parked calls."""

    @command(
        changes=False,
        fields={
            "place": "The parking slot.",
            "caller": "The From URI of the parked call.",
            "parked_by": "The user who parked it.",
            "since": "When it was parked, as a Unix time.",
            "until": "When it will be recalled, as a Unix time.",
            "ID": "The dialog ID.",
        },
    )
    def parked_list(self) -> list[dict[str, Any]]:
        """List parked calls with their slot, start time and recall time."""
        calls = []
        for dialog in self._iter_dialogs():
            parking_state = dialog.parking
            if parking_state is not None and parking_state.slot:
                calls.append(_format_parked_call(dialog.record(), parking_state))
        return sorted(calls, key=lambda item: str(item["place"]))


def _format_parked_call(call: DialogRecord, parking_state: ParkingState) -> dict[str, Any]:
    """Format a parked call for the output of `parked_list`."""
    return {
        "place": bytes_to_json_safe_str(parking_state.slot),
        "caller": bytes_to_json_safe_str(call.from_uri),
        "parked_by": bytes_to_json_safe_str(call.transferred_by),
        "since": call.answered_ms // 1000,
        "until": parking_state.expires_at,
        "ID": call.did,
    }
