"""Lookup of the other dialog of a call that the B2BUA has bridged, for example by a transfer."""

from __future__ import annotations

from proxy.dialog.bridge import read_bridge_state
from proxy.dialog.dialog import Dialog
from proxy.dialog.record import find_leg_offset
from proxy.dialog.tracker import DialogTracker


def find_other_dialog_of_bridge(tracker: DialogTracker, dialog: Dialog) -> Dialog | None:
    """Return the dialog that `dialog` is bridged to, or None if there is none."""
    bridge = read_bridge_state(dialog.encoded_record)
    end = None if bridge is None else bridge.bridged_call_reference
    if end is None:
        return None
    partner = tracker.get_dialog(end.dialog_key)
    if partner is None or partner.did != end.dialog_id:
        return None
    leg = find_leg_offset(partner.encoded_record, end.callee_tag)
    if leg < 0:
        return None
    partner.callee_leg_offset, partner.from_caller = leg, end.is_caller
    return partner
