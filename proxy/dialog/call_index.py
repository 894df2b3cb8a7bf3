"""Finds live calls by a label, on any worker and on any node that has their records.

The index is a built-in dialog profile, so a label is replicated with its call and ends with it.
"""

from __future__ import annotations

from collections.abc import Iterator

from proxy.dialog.dialog import Dialog
from proxy.dialog.profiles import CALL_INDEX_PROFILE
from proxy.dialog.tracker import DialogTracker


def add_label(dialog: Dialog, label: bytes) -> None:
    """Make a call findable by a label, if the profile table has room."""
    store = dialog.store
    # After an in-place upgrade from 1.0.0, the table may only be large enough for the gateways' counts.
    if store.profiles.table.profile_entry_capacity >= store.table.capacity:
        dialog.join_profile(CALL_INDEX_PROFILE, label, 0)


def remove_label(dialog: Dialog, label: bytes) -> None:
    """Remove a label from a call, if it has it."""
    dialog.leave_profile(CALL_INDEX_PROFILE, label)


def find_labelled_call(tracker: DialogTracker, label: bytes) -> Dialog | None:
    """Return a live call that has a label, or None."""
    return next(list_labelled_calls(tracker, label), None)


def list_labelled_calls(tracker: DialogTracker, label: bytes) -> Iterator[Dialog]:
    """Yield the live calls that have a label."""
    profiles, seen = tracker.store.profiles, set()
    for key_hash in profiles.table.list_dialog_hashes(profiles.make_table_key(CALL_INDEX_PROFILE, label)):
        for key, _, _ in tracker.store.table.records_in_hash_bucket(key_hash):
            dialog = None if key in seen else tracker.get_dialog(key)  # two of the calls may share a bucket
            seen.add(key)
            if dialog is not None and dialog.is_live and (CALL_INDEX_PROFILE, label) in dialog.profiles():
                yield dialog
