"""Periodic dialog sweep: end or remove due dialogs and clean up stale profile members.

The next sweep finds whatever was left undone, so the process may be killed at any point.
"""

from __future__ import annotations

from functools import partial

from proxy.dialog.bridge import plan_in
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import AT_FLAGS, END_WANTED, JOINT
from proxy.dialog.record import is_sound
from proxy.dialog.replica import is_buried
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.store import version_of
from proxy.dialog.tracker import Tracker
from proxy.errors import LockTimeout
from proxy.limits.counters import DIALOGS_FORGOTTEN, LOCK_TIMEOUTS, PROFILE_MEMBERS_SWEPT
from proxy.shm.in_parts import in_parts
from proxy.shm.words import get_u32

KEYS_AT_A_TIME = 64
MEMBERS_AT_A_TIME = 200
GROUPS_AT_A_TIME = 5_000
GRAVES_AT_A_TIME = 200
CROWDED = 4  # the table is nearly full when less than 1/4 of it is free
CROWDED_S = 1  # minimum tombstone age, to give reachable nodes time to receive it
VERSIONS_PER_SECOND = 1000 << 16
SETTLING_S = 5  # newer members are skipped, because their dialog may not be stored yet
REQUEST_TIMEOUT = 408


class Sweep:
    """Incremental sweep over the dialogs and the profile members.

    Subclasses decide what happens to due dialogs. By default a dialog ends when its lifetime
    expires, and an ended dialog is removed.
    """

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.member_cursor = 0
        self.grave_cursor = 0
        self.group_cursor = 0

    def acts(self, dialog: Dialog) -> bool:
        """Return True if this node is responsible for a dialog."""
        return self.tracker.store.acts(dialog.payload)

    def due_live(self, dialog: Dialog) -> None:
        """Handle a live dialog that is due; by default, end it with a lifetime timeout."""
        dialog.end(DialogEvent.TIMEOUT, EndReason.LIFETIME_TIMEOUT, 0)

    def due_ended(self, dialog: Dialog) -> None:
        """Handle an ended dialog that has been kept long enough; by default, release it."""
        self.tracker.store.let_go(dialog.key, dialog.stamp, dialog.payload)

    def take_breath(self) -> None:
        """Hook called after each batch of dialogs; does nothing by default."""

    def sweep(self) -> int:
        """Process all dialogs that are due and return their number."""
        store = self.tracker.store
        seen = 0
        for keys in in_parts(partial(store.table.due, store.wall), KEYS_AT_A_TIME):
            for key in keys:
                self.see_to(key)
            seen += len(keys)
            self.take_breath()
        return seen

    def see_to(self, key: bytes) -> None:
        """Process one dialog that is due."""
        dialog = self.tracker.open(key)
        if dialog is None:
            self.tracker.discard(key)
        elif not self.acts(dialog):
            return  # the responsible node advances its deadline
        elif dialog.state <= DialogState.EARLY and not is_seen_to(dialog):
            dialog.end(DialogEvent.GONE, EndReason.SETUP_TIMEOUT, REQUEST_TIMEOUT)
        elif dialog.is_live:
            self.due_live(dialog)
        else:
            self.due_ended(dialog)

    @property
    def is_crowded(self) -> bool:
        """True if more than three quarters of the dialog table is in use."""
        table = self.tracker.store.table
        return CROWDED * table.count > (CROWDED - 1) * table.capacity

    def sweep_graves(self, before: int) -> int:
        """Delete a batch of dialog tombstones with versions below `before`; return the count.

        If the table is nearly full, newer tombstones are deleted too. A node that was unreachable
        then treats such a call as live until its lifetime expires.
        """
        store = self.tracker.store
        table = store.table
        settled = before
        if self.is_crowded:
            before = max(before, (store.wall - CROWDED_S) * VERSIONS_PER_SECOND)
        rows, self.grave_cursor = table.scan(self.grave_cursor, GRAVES_AT_A_TIME)
        removed = 0
        for key, seen in rows:
            if is_sound(seen) and is_buried(seen) and version_of(seen) < before:
                payload, stamp = store.read(key)
                if payload == seen and store.remove(key, stamp):
                    removed += 1
                    if version_of(seen) >= settled:
                        store.counters.add(DIALOGS_FORGOTTEN, 1)
        return removed

    def sweep_profiles(self) -> int:
        """Remove profile members whose dialog has ended and return their number."""
        store = self.tracker.store
        table = store.profiles.table
        rows, self.member_cursor = table.rows(self.member_cursor, MEMBERS_AT_A_TIME)
        removed = 0
        try:
            for member, key, did, dialog_hash, joined_at in rows:
                if not key:
                    table.mend_member(member)
                elif joined_at + SETTLING_S <= store.wall and not self.tracker.is_live(
                    did, dialog_hash
                ):
                    removed += table.leave(key, did, store.wall)
            self.group_cursor = table.mend_groups(self.group_cursor, GROUPS_AT_A_TIME, store.wall)
        except LockTimeout:  # the next sweep retries
            store.counters.add(LOCK_TIMEOUTS, 1)
        if removed:
            store.counters.add(PROFILE_MEMBERS_SWEPT, removed)
        return removed


def is_seen_to(dialog: Dialog) -> bool:
    """Return True if a worker must handle a dialog: its end was requested or it has a transfer."""
    flags = get_u32(dialog.payload, AT_FLAGS)
    return bool(flags & END_WANTED) or (flags & JOINT > 0 and plan_in(dialog.payload) is not None)
