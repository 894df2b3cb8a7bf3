"""The command that lists parked calls."""

from __future__ import annotations

from typing import Any

from proxy.dialog.bridge import Parked, parked_in
from proxy.dialog.decoded import DialogRecord
from workers.control.commands.command import command, text
from workers.control.commands.dialog_base import TrackedCalls


class ParkingPlaces(TrackedCalls):
    """Management commands for parked calls."""

    @command
    def parked_list(self) -> list[dict[str, Any]]:
        """List parked calls with their slot, start time and recall time."""
        found = []
        for dialog in self._all():
            parked = parked_in(dialog.payload)
            if parked is not None and parked.place:
                found.append(shape(dialog.record(), parked))
        return sorted(found, key=lambda each: str(each["place"]))


def shape(call: DialogRecord, parked: Parked) -> dict[str, Any]:
    """Format a parked call for the output of `parked_list`."""
    return {
        "place": text(parked.place),
        "caller": text(call.from_uri),
        "parked_by": text(call.transferred_by),
        "since": call.answered_ms // 1000,
        "until": parked.until,
        "ID": call.did,
    }
