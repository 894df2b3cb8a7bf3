"""Periodic dialog sweep: end or remove due dialogs and clean up stale profile members.

The next sweep finds whatever was left undone, so the process may be killed at any point.
"""

from __future__ import annotations

from functools import partial

from proxy.dialog.bridge import read_transfer_state
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import AT_FLAGS, END_REQUESTED, HAS_BRIDGE_STATE
from proxy.dialog.record import is_record_well_formed
from proxy.dialog.replica import is_dialog_tombstone
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.store import dialog_record_version
from proxy.dialog.tracker import DialogTracker
from proxy.errors import LockTimeout
from proxy.limits.counters import DIALOGS_FORGOTTEN, LOCK_TIMEOUTS, PROFILE_MEMBERS_SWEPT
from proxy.shm.in_parts import iter_batches
from proxy.shm.words import get_u32

KEY_BATCH_SIZE = 64
MEMBER_BATCH_SIZE = 200
GROUP_BATCH_SIZE = 5_000
TOMBSTONE_BATCH_SIZE = 200
MIN_FREE_DIVISOR = 4  # the table is nearly full when less than 1/4 of it is free
MIN_TOMBSTONE_AGE_S = 1  # minimum tombstone age, to give reachable nodes time to receive it
VERSIONS_PER_SECOND = 1000 << 16
NEW_MEMBER_GRACE_S = 5  # newer members are skipped, because their dialog may not be stored yet
REQUEST_TIMEOUT = 408


class DialogSweep:
    """The periodic scan that handles expired dialog timers and removes stale profile members.

    A dialog is due when the next-check time in its record has passed. Subclasses decide what
    happens then. By default a dialog ends when its lifetime expires, and an ended dialog is
    removed.
    """

    def __init__(self, tracker: DialogTracker) -> None:
        self.tracker = tracker
        self.member_cursor = 0
        self.tombstone_cursor = 0
        self.group_cursor = 0

    def is_responsible_for(self, dialog: Dialog) -> bool:
        """Return True if this cluster node handles the dialog's pings, timeout, CDR and removal."""
        return self.tracker.store.is_responsible_for(dialog.encoded_record)

    def on_live_dialog_due(self, dialog: Dialog) -> None:
        """Handle an ongoing call whose timer has expired.

        By default the call is ended, because its maximum lifetime is over.
        """
        dialog.end(DialogEvent.TIMEOUT, EndReason.LIFETIME_TIMEOUT, 0)

    def on_ended_dialog_due(self, dialog: Dialog) -> None:
        """Handle an ended call whose record has been kept long enough; by default, remove the
        record.
        """
        self.tracker.store.release_ended_dialog(dialog.key, dialog.stamp, dialog.encoded_record)

    def on_batch_done(self) -> None:
        """Hook called after each batch of dialogs; does nothing by default."""

    def process_due_dialogs(self) -> int:
        """Handle every dialog whose next-check time has passed, and return how many there were."""
        store = self.tracker.store
        seen = 0
        for keys in iter_batches(partial(store.table.scan_expired, store.wall), KEY_BATCH_SIZE):
            for key in keys:
                self.process_due_dialog(key)
            seen += len(keys)
            self.on_batch_done()
        return seen

    def process_due_dialog(self, key: bytes) -> None:
        """Handle the dialog with this key, whose next-check time has passed.

        An unanswered call is ended with a setup timeout. Other calls go to `on_live_dialog_due` or
        `on_ended_dialog_due`. A dialog for which another node is responsible is skipped.
        """
        dialog = self.tracker.get_dialog(key)
        if dialog is None:
            self.tracker.delete_record_if_corrupt(key)
        elif not self.is_responsible_for(dialog):
            return  # the responsible node advances its deadline
        elif dialog.state <= DialogState.EARLY and not _needs_worker(dialog):
            dialog.end(DialogEvent.GONE, EndReason.SETUP_TIMEOUT, REQUEST_TIMEOUT)
        elif dialog.is_live:
            self.on_live_dialog_due(dialog)
        else:
            self.on_ended_dialog_due(dialog)

    @property
    def is_table_nearly_full(self) -> bool:
        """True if more than three quarters of the dialog table is in use."""
        table = self.tracker.store.table
        return MIN_FREE_DIVISOR * table.count > (MIN_FREE_DIVISOR - 1) * table.capacity

    def sweep_tombstones(self, before: int) -> int:
        """Delete a batch of dialog tombstones with versions below `before`; return the count.

        If the table is nearly full, newer tombstones are deleted too. A node that was unreachable
        then treats such a call as live until its lifetime expires.
        """
        store = self.tracker.store
        table = store.table
        settled = before
        if self.is_table_nearly_full:
            before = max(before, (store.wall - MIN_TOMBSTONE_AGE_S) * VERSIONS_PER_SECOND)
        rows, self.tombstone_cursor = table.scan(self.tombstone_cursor, TOMBSTONE_BATCH_SIZE)
        removed = 0
        for key, seen in rows:
            if (
                is_record_well_formed(seen)
                and is_dialog_tombstone(seen)
                and dialog_record_version(seen) < before
            ):
                payload, stamp = store.read_record(key)
                if payload == seen and store.remove_record(key, stamp):
                    removed += 1
                    if dialog_record_version(seen) >= settled:
                        store.counters.add(DIALOGS_FORGOTTEN, 1)
        return removed

    def remove_stale_profile_members(self) -> int:
        """Remove profile members whose dialog has ended and return their number."""
        store = self.tracker.store
        table = store.profiles.table
        rows, self.member_cursor = table.scan_members(self.member_cursor, MEMBER_BATCH_SIZE)
        removed = 0
        try:
            for member, key, did, dialog_hash, joined_at in rows:
                if not key:
                    table.free_abandoned_slot(member)
                elif (
                    joined_at + NEW_MEMBER_GRACE_S <= store.wall
                    and not self.tracker.is_dialog_live(did, dialog_hash)
                ):
                    removed += table.remove_member(key, did, store.wall)
            self.group_cursor = table.free_empty_groups(
                self.group_cursor, GROUP_BATCH_SIZE, store.wall
            )
        except LockTimeout:  # the next sweep retries
            store.counters.add(LOCK_TIMEOUTS, 1)
        if removed:
            store.counters.add(PROFILE_MEMBERS_SWEPT, removed)
        return removed


def _needs_worker(dialog: Dialog) -> bool:
    """Return True if a dialog must be passed to a worker because SIP requests have to be sent.

    That is so if its termination was requested or a transfer is in progress.
    """
    flags = get_u32(dialog.encoded_record, AT_FLAGS)
    return bool(flags & END_REQUESTED) or (
        flags & HAS_BRIDGE_STATE > 0 and read_transfer_state(dialog.encoded_record) is not None
    )
