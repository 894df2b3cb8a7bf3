"""Periodic scan of the dialog table. It ends calls that have timed out, removes the records of
ended calls, and removes ended calls from the dialog profiles.

The next sweep finds whatever was left undone, so the process may be killed at any point.
"""

from __future__ import annotations

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.header import count_legs, has_flag, read_created_ms, read_flags, read_state, read_version
from proxy.dialog.encoding.inactive_records import scan_inactive_records
from proxy.dialog.encoding.layout import (
    CLEANUP_PENDING_FLAGS,
    FLAG_CDR_WRITE_STARTED,
    FLAG_END_REQUESTED,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL,
    SHARING_TAG_INDEX,
)
from proxy.dialog.encoding.record import is_record_well_formed, read_dialog_string
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.replication.call_identity import MAX_START_DIFFERENCE_MS
from proxy.dialog.replication.deferred_messages import (
    MAX_DIALOG_TABLE_FILL_FRACTION,
    apply_deferred_message_to_dialog,
    decode_deferred_message,
    is_deferred_message_record,
)
from proxy.dialog.replication.outcome_certainty import is_answer_or_hang_up_inferred
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.replication.split_merge import lacks_number_of_gateway
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.tracker import DialogTracker
from proxy.errors import LockTimeout
from proxy.limits.counters import DIALOGS_DROPPED_UNREPLICATED, LOCK_TIMEOUTS, STALE_DIALOG_PROFILE_ENTRIES_REMOVED

STATE_EARLY = int(DialogState.EARLY)
STATE_DELETED = int(DialogState.DELETED)
DUE_DIALOG_BATCH_SIZE = 64
PROFILE_MEMBER_BATCH_SIZE = 200
PROFILE_ENTRIES_PER_SWEEP = 5_000
TOMBSTONE_BATCH_SIZE = 200
_NEARLY_FULL_FREE_SPACE_DIVISOR = 4  # the table is nearly full when less than 1/4 of it is free
MIN_TOMBSTONE_AGE_S = 1  # minimum tombstone age, to give reachable nodes time to receive it
_VERSION_CLOCK_TICKS_PER_SECOND = 1000 << 16
# newer members are skipped, because their dialog may not be stored yet
_MIN_AGE_OF_STALE_PROFILE_MEMBER_S = 5
STATUS_REQUEST_TIMEOUT = 408
# After waiting for peers, two sweeps apply their ACKs and BYEs, which may be in any order. The
# third sweep draws the conclusions.
_SWEEPS_TO_WAIT_AFTER_PEER_RESYNC = 3


class DialogSweep:
    """The periodic scan that handles expired dialog timers and removes stale profile members.

    A dialog is due when the next-check time in its record has passed. Subclasses decide what
    happens then. By default a dialog ends when its lifetime expires, and an ended dialog is
    removed.
    """

    def __init__(self, dialog_tracker: DialogTracker) -> None:
        self.dialog_tracker = dialog_tracker
        self.profile_member_cursor = 0
        self.tombstone_cursor = 0
        self.profile_entry_scan_cursor = 0
        self._peer_sync_times = DialogReplicationTimestamps(dialog_tracker.store.table)
        # sweeps started since this node last waited for a peer
        self._sweeps_since_peer_sync = _SWEEPS_TO_WAIT_AFTER_PEER_RESYNC
        self._has_seen_split_brain = False
        # unmatched messages that the last sweep could not apply
        self._keys_of_messages_to_retry: set[bytes] = set()

    def on_ongoing_dialog_timer(self, dialog: Dialog) -> None:
        """Handle an ongoing call whose timer has expired.

        Unless a subclass overrides this, the call is ended for exceeding its maximum lifetime.
        """
        dialog.end(DialogEvent.LIFETIME_EXPIRED, EndReason.LIFETIME_TIMEOUT, 0)

    def clean_up_ended_dialog(self, dialog: Dialog) -> None:
        """Handle an ended call whose record has been kept long enough; by default, remove the record."""
        dialog.remove()

    def send_byes_and_release_media(self, dialog: Dialog) -> None:
        """Send an ended call's pending BYEs and release its media relay. This is a hook for
        subclasses and does nothing by default.
        """

    def on_dialog_batch_processed(self) -> None:
        """Hook for subclasses that runs after each batch of dialogs with expired timers has been handled."""

    def on_sweep_done(self) -> None:
        """Run after all due dialogs have been handled; subclasses may override this."""

    def process_due_dialogs(self) -> int:
        """Handle every dialog whose next-check time has passed, and return how many there were."""
        store = self.dialog_tracker.store
        checked_count = 0
        is_in_sync = not store.may_lack_peer_changes()
        self._sweeps_since_peer_sync = self._sweeps_since_peer_sync + 1 if is_in_sync else 0
        if not is_in_sync or self._sweeps_since_peer_sync >= _SWEEPS_TO_WAIT_AFTER_PEER_RESYNC:
            self._has_seen_split_brain = store.is_split_brain()
        cursor = -1
        while cursor:
            keys, cursor = store.table.scan_expired(store.wall, max(cursor, 0), DUE_DIALOG_BATCH_SIZE)
            for key in keys:
                self._process_due_dialog(key)
            checked_count += len(keys)
            self.on_dialog_batch_processed()
        self.on_sweep_done()
        return checked_count

    def _process_due_dialog(self, key: bytes) -> None:
        """Handle the dialog with this key, whose next-check time has passed.

        An unanswered call is ended with a setup timeout. Other calls go to
        `on_ongoing_dialog_timer` or `clean_up_ended_dialog`. A dialog for which another node is
        responsible is skipped.
        """
        dialog = self.dialog_tracker.get_dialog(key)
        if dialog is None:
            self.dialog_tracker.delete_record_if_corrupt(key)
            return
        payload = dialog.encoded_record
        state = read_state(payload)
        if has_flag(payload, FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL):
            self._apply_stored_message_to_dialog(dialog)
        elif not self.dialog_tracker.store.is_owned_by_this_node(payload):
            return  # the responsible node advances its deadline
        elif state <= STATE_EARLY and not _needs_worker_to_send_requests(dialog):
            if not self.is_waiting_for_peers:
                dialog.end(DialogEvent.INVITE_ABANDONED, EndReason.SETUP_TIMEOUT, STATUS_REQUEST_TIMEOUT)
        elif state != STATE_DELETED:
            self.on_ongoing_dialog_timer(dialog)
        elif not self._must_delay_cdr_for_peer(payload):
            self.clean_up_ended_dialog(dialog)
        elif has_flag(payload, CLEANUP_PENDING_FLAGS):
            self.send_byes_and_release_media(dialog)

    def _apply_stored_message_to_dialog(self, message_entry: Dialog) -> None:
        """Apply a stored ACK, BYE or response to the dialog record of its call.

        A node stored the message because it did not have that record when the message arrived. If
        the message cannot be applied yet, later sweeps retry until it is applied or no node can
        need it.
        """
        store, key = self.dialog_tracker.store, message_entry.key
        unmatched = decode_deferred_message(key, message_entry.encoded_record)
        is_applied, ended_dialog = (
            (True, None) if unmatched is None else apply_deferred_message_to_dialog(store, unmatched)
        )
        if ended_dialog is not None:
            self.send_byes_and_release_media(ended_dialog)
        if not is_applied and (
            self._sweeps_since_peer_sync < _SWEEPS_TO_WAIT_AFTER_PEER_RESYNC
            or key not in self._keys_of_messages_to_retry
            or (unmatched is not None and unmatched.may_be_retransmitted(store.wall_ms))
        ):
            self._keys_of_messages_to_retry.add(key)
            return
        self._keys_of_messages_to_retry.discard(key)
        store.commit_record(key, message_entry.cas_token, message_entry.encoded_record)

    @property
    def is_waiting_for_peers(self) -> bool:
        """True while a peer node may have newer data about calls, or that data is still being applied.

        The wait ends early if the dialog table is nearly full.
        """
        has_swept_enough = self._sweeps_since_peer_sync >= _SWEEPS_TO_WAIT_AFTER_PEER_RESYNC
        if has_swept_enough and not self.dialog_tracker.store.may_lack_peer_changes():
            return False
        return not self.is_dialog_table_nearly_full

    def _must_delay_cdr_for_peer(self, encoded_dialog: bytes) -> bool:
        """Return True if an ended call's CDR must wait, because a peer may know more about the call.

        The CDR waits in five cases:

        - The call's answer or end was inferred, not seen in a SIP message.
        - The call has failed, but a peer may still record it as ringing. That peer could yet
          receive a retransmission of the failure response.
        - A split brain was seen, so the peer has been handling calls too.
        - Several callees have rung, and one of them may have answered while the peer had the virtual IP.
        - A gateway has answered a branch that only the peer knows, which may be a forward at a user's expense.
        """
        is_uncertain = self._has_seen_split_brain or is_answer_or_hang_up_inferred(encoded_dialog)
        if not is_uncertain and self._sweeps_since_peer_sync < _SWEEPS_TO_WAIT_AFTER_PEER_RESYNC:
            is_uncertain = self._peer_sync_times.may_peer_consider_call_ringing(
                encoded_dialog, self.dialog_tracker.store.rules
            ) or self._may_peer_have_other_answer(encoded_dialog)
            is_uncertain = is_uncertain or lacks_number_of_gateway(encoded_dialog)
        is_finalized = has_flag(encoded_dialog, FLAG_CDR_WRITE_STARTED)
        return is_uncertain and not is_finalized and self.is_waiting_for_peers

    def _may_peer_have_other_answer(self, encoded_dialog: bytes) -> bool:
        """Return True if a call has several legs, and this node has not served its sharing tag for the whole call."""
        store = self.dialog_tracker.store
        if count_legs(encoded_dialog) < 2 or not store.may_lack_peer_changes():
            return False
        tag = read_dialog_string(encoded_dialog, SHARING_TAG_INDEX)
        return bool(tag) and not store.may_trust_silence(tag, read_created_ms(encoded_dialog))

    @property
    def is_dialog_table_nearly_full(self) -> bool:
        """True if more than three quarters of the dialog table is in use."""
        table = self.dialog_tracker.store.table
        return (
            _NEARLY_FULL_FREE_SPACE_DIVISOR * table.count
            > (_NEARLY_FULL_FREE_SPACE_DIVISOR - 1) * table.usable_capacity
        )

    def sweep_tombstones(self, cutoff_version: int, replicated_version: int = 0) -> int:
        """Delete one batch of the markers of deleted dialogs (tombstones) whose version is below
        `cutoff_version`. Return how many were deleted.

        If the table is nearly full, any tombstone older than `MIN_TOMBSTONE_AGE_S` may be deleted.

        A tombstone whose version is `replicated_version` or higher may not have reached every peer.
        It is kept if a peer knows its call, because that peer still needs it. Such a
        tombstone is deleted only once the table is filled to `MAX_DIALOG_TABLE_FILL_FRACTION`.
        """
        store = self.dialog_tracker.store
        table = store.table
        early_cutoff = cutoff_version
        if self.is_dialog_table_nearly_full:
            early_cutoff = max(cutoff_version, (store.wall - MIN_TOMBSTONE_AGE_S) * _VERSION_CLOCK_TICKS_PER_SECOND)
        # While its tombstone exists, a call's ID is not given to a call that repeats its identifiers.
        keeps_ids = store.rules.is_anycast_cluster and not self.is_dialog_table_nearly_full
        has_capacity = table.count < MAX_DIALOG_TABLE_FILL_FRACTION * table.usable_capacity
        rows, self.tombstone_cursor = scan_inactive_records(table, self.tombstone_cursor, TOMBSTONE_BATCH_SIZE)
        removed = 0
        for key, scanned_payload in rows:
            if not is_record_well_formed(scanned_payload) or not is_dialog_tombstone(scanned_payload):
                continue
            version = read_version(scanned_payload)
            if version >= early_cutoff:
                continue
            if keeps_ids and store.wall_ms <= read_created_ms(scanned_payload) + MAX_START_DIFFERENCE_MS:
                continue
            is_needed = version >= replicated_version and (
                is_deferred_message_record(scanned_payload)
                or self._peer_sync_times.is_call_known_to_peers(read_created_ms(scanned_payload))
            )
            payload, cas_token = store.read_record(key)
            if not (is_needed and has_capacity) and payload == scanned_payload and store.remove_record(key, cas_token):
                removed += 1
                self._keys_of_messages_to_retry.discard(key)
                if version >= cutoff_version:
                    store.counters.add(DIALOGS_DROPPED_UNREPLICATED, 1)
        return removed

    def remove_stale_profile_members(self) -> int:
        """Remove from the dialog profiles any calls that have ended but are still counted, for
        example after a worker crash. Return their number.
        """
        store = self.dialog_tracker.store
        table = store.profiles.table
        rows, self.profile_member_cursor = table.scan_members(self.profile_member_cursor, PROFILE_MEMBER_BATCH_SIZE)
        removed = 0
        try:
            for member, key, did, dialog_hash, joined_at in rows:
                if not key:
                    table.reclaim_slot_leaked_by_crash(member)
                elif (
                    joined_at + _MIN_AGE_OF_STALE_PROFILE_MEMBER_S <= store.wall
                    and not self.dialog_tracker.is_dialog_live(did, dialog_hash)
                ):
                    removed += table.remove_dialog_from_profile(key, did, store.wall)
            self.profile_entry_scan_cursor = table.free_empty_entries(
                self.profile_entry_scan_cursor, PROFILE_ENTRIES_PER_SWEEP, store.wall
            )
        except LockTimeout:  # the next sweep retries
            store.counters.add(LOCK_TIMEOUTS, 1)
        if removed:
            store.counters.add(STALE_DIALOG_PROFILE_ENTRIES_REMOVED, removed)
        return removed


def _needs_worker_to_send_requests(dialog: Dialog) -> bool:
    """Return True if a dialog must be passed to a worker because SIP requests have to be sent.

    That is so if its termination was requested or a transfer is in progress.
    """
    flags = read_flags(dialog.encoded_record)
    return bool(flags & FLAG_END_REQUESTED) or (flags & FLAG_HAS_BRIDGE_STATE > 0 and dialog.transfer is not None)
