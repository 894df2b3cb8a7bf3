"""One process's access to the shared dialog table: reads, commits, dialog IDs and retries."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import cython

from proxy.dialog.billing.clock_steps import HEADER_OFFSET_OF_STEADY_CLOCK_BASE, MIN_CLOCK_STEP_MS
from proxy.dialog.encoding.header import (
    has_flag,
    read_creator_node,
    read_next_check_s,
    read_owner_node,
    read_state,
    read_steady_answer_ms,
    read_timeout_s,
    read_version,
    write_version,
)
from proxy.dialog.encoding.layout import (
    CLEANUP_PENDING_FLAGS,
    FLAG_CDR_WRITE_STARTED,
    FLAG_END_REQUESTED,
    SHARING_TAG_INDEX,
    WRITE_FAILED_SENTINEL,
)
from proxy.dialog.encoding.record import is_record_well_formed, packed_early_and_active_count, read_dialog_string
from proxy.dialog.encoding.tombstone import make_dialog_tombstone
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.retry_queue import RetryQueue
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState
from proxy.dialog.timers.intervals import ANYCAST_TAKEOVER_DELAY_S, DIALOG_ABANDONED_AFTER_S
from proxy.errors import LockTimeout, ShmError
from proxy.limits.counters import CORRUPT_SHM_RECORDS, DIALOG_CHANGES_LOST, DIALOG_UPDATES_LOST, LOCK_TIMEOUTS
from proxy.shm.dialog_table import DIALOG_IDS_PER_BLOCK, DialogTable
from proxy.shm.process_table import Counters
from proxy.shm.shared_cluster_state import PEERS_HEARTBEAT_LATE, PEERS_IN_SYNC, SharedClusterState
from proxy.shm.verdicts import Verdict, read_verdict
from proxy.versions.hlc import HybridClock

if not cython.compiled:
    from proxy.shm.little_endian import (
        immutable_copy,
        put_u16,
        put_u32,
        put_u64,
        zeroed_buffer,
    )

_DIALOG_ID_BLOCK_SIZE = DIALOG_IDS_PER_BLOCK
_COMMIT_RETRY_INTERVAL_S = 0.25
COMMIT_RETRY_BATCH_SIZE = 1_000  # per round and queue
# maximum queued retries per process; the oldest are dropped first
MAX_QUEUED_COMMIT_RETRIES = 10_000
STATE_AWAITING_ACK = int(DialogState.CONFIRMED_NA)
STATE_CONFIRMED = int(DialogState.CONFIRMED)
STATE_DELETED = int(DialogState.DELETED)
_OVERDUE_DIALOG_ABANDONED_AFTER_S = DIALOG_ABANDONED_AFTER_S


class DialogStore:
    """One process's access to the dialog records and dialog profiles in shared memory.

    It reads and writes records, assigns dialog IDs and retries failed writes. The process must call
    `set_time` in every loop iteration.
    """

    def __init__(
        self,
        table: DialogTable,
        profiles: DialogProfiles,
        rules: DialogTrackingSettings,
        version_clock: HybridClock,
        counters: Counters,
        cluster: SharedClusterState | None = None,
    ) -> None:
        self.table = table
        self.profiles = profiles
        self.rules = rules
        self.version_clock = version_clock
        self.counters = counters
        self.cluster = cluster  # sharing tag state; None if this node is active for everything
        # Called on each state change with the key, the old state and the new record.
        self.on_dialog_state_change: Callable[[bytes, int, bytes], None] | None = None
        # Called for an ACK or BYE that matches no answered leg; see `on_unmatched_ack_or_bye`.
        self.on_unmatched_ack_or_bye: Any = None
        self.monotonic_time_s = 0.0
        self.wall = 0
        self.wall_ms = 0
        self.next_dialog_id = 0
        self.reserved_dialog_ids_end = 0
        self.commit_retry_queue = RetryQueue(MAX_QUEUED_COMMIT_RETRIES, partial(counters.add, DIALOG_CHANGES_LOST, 1))
        self.changes_awaiting_replication: deque[Callable[[], object]] = deque(maxlen=MAX_QUEUED_COMMIT_RETRIES)
        self.next_commit_retry_at = 0.0
        self.has_lock_timed_out = False

    def set_time(self, wall_ms: int, monotonic: float = 0.0) -> None:
        """Set the current time, once per event loop iteration. `monotonic` may be omitted by a
        process that never ends a call.
        """
        self.wall_ms = wall_ms
        self.wall = wall_ms // 1000
        self.monotonic_time_s = monotonic

    def ms_since_answer(self, record: bytes) -> int:
        """Return the time since a call was answered, without steps of the system clock."""
        return max(self.wall_ms - self.clock_step_ms() - read_steady_answer_ms(record), 0)

    def clock_step_ms(self) -> int:
        """Return the total adjustment of the system clock in ms, which call durations must exclude.

        It is the wall clock minus a clock that never jumps (`SteadyClock` in clock_steps.py).
        """
        base = self.table.arena.u64(HEADER_OFFSET_OF_STEADY_CLOCK_BASE)
        if base == 0 or self.monotonic_time_s == 0.0:
            return 0
        monotonic_ms = int(self.monotonic_time_s * 1000)
        step = self.wall_ms - monotonic_ms - base
        return 0 if -MIN_CLOCK_STEP_MS < step < MIN_CLOCK_STEP_MS else step

    def new_dialog_id(self) -> bytes:
        """Return a new unique dialog ID, as the 16 bytes stored in a record."""
        if self.next_dialog_id == self.reserved_dialog_ids_end:
            self.next_dialog_id = self.table.reserve_dialog_id_block()
            self.reserved_dialog_ids_end = self.next_dialog_id + _DIALOG_ID_BLOCK_SIZE
        dialog_id = zeroed_buffer(16)
        p = dialog_id
        put_u64(p, 0, self.next_dialog_id)
        put_u32(p, 8, self.table.dialog_id_generator_seed())
        put_u16(p, 12, self.rules.node_id)
        self.next_dialog_id += 1
        return immutable_copy(dialog_id)

    def read_record(self, key: bytes) -> tuple[bytes | None, int]:
        """Return the encoded dialog record for `key` and its CAS token, with which a later write
        detects concurrent changes. The result is (None, 0) if the record is absent or corrupt.
        """
        payload = self.table.read(key)
        if payload is not None and not is_record_well_formed(payload):
            self.counters.add(CORRUPT_SHM_RECORDS, 1)
            return None, 0
        return payload, self.table.cas_token_of_last_read_record

    def is_owned_by_this_node(self, encoded_dialog: bytes) -> bool:
        """Return True if this node is responsible for a dialog's pings, timeout, CDR and removal.

        A dialog with a sharing tag belongs to the node that is active for the tag. A dialog without
        a tag belongs to the node that changed it last. Once such a dialog is ten minutes overdue,
        it belongs to any node.

        With anycast, several nodes may each have a copy that names them as the last writer. An
        anycast dialog therefore belongs to the node that created it. The last writer is responsible
        instead if the dialog's next timer is several seconds overdue, or if writing of the CDR has
        begun.
        """
        if self.cluster is None:
            return True
        tag = read_dialog_string(encoded_dialog, SHARING_TAG_INDEX)
        p = encoded_dialog
        owner = read_owner_node(p)
        prefers_creator = self.rules.is_anycast_cluster and not has_flag(p, FLAG_CDR_WRITE_STARTED)
        if prefers_creator and read_next_check_s(p) > self.wall - ANYCAST_TAKEOVER_DELAY_S:
            owner = read_creator_node(p)
        if self.cluster.is_this_node_responsible_for_record(tag, owner):
            return True
        return is_dialog_abandoned(encoded_dialog, self.wall) and not self.cluster.has_sharing_tag(tag)

    def may_lack_peer_changes(self) -> bool:
        """Return True while another node may know more about a call than this one, from its first missed heartbeats."""
        return self.cluster is not None and self.cluster.peer_sync_state() != PEERS_IN_SYNC

    def has_lost_peer(self) -> bool:
        """Return True while this node waits for the changes of a peer that has counted as unreachable."""
        return self.cluster is not None and self.cluster.peer_sync_state() not in (PEERS_IN_SYNC, PEERS_HEARTBEAT_LATE)

    def may_trust_silence(self, sharing_tag: bytes, since_ms: int) -> bool:
        """Return True if this node would know of any message that a party has sent since a Unix time.

        That holds while it is the only node to serve, if it has been so since then or has its peers' changes.
        """
        verdict, sole_since_ms = read_verdict(self.cluster, sharing_tag)
        if verdict is not Verdict.SOLE:
            return False
        if not self.may_lack_peer_changes():
            return True
        return 0 < sole_since_ms <= since_ms and not self.is_split_brain()

    def has_served_alone_since(self, sharing_tag: bytes, since_ms: int) -> bool:
        """Return True if the traffic of a sharing tag has come to this node without a gap since a Unix time.

        Unlike for `may_trust_silence`, a peer's changes do not make up for a gap.
        """
        verdict, sole_since_ms = read_verdict(self.cluster, sharing_tag)
        return verdict is Verdict.SOLE and sole_since_ms <= since_ms

    def is_isolated(self, sharing_tag: bytes = b"") -> bool:
        """Return True if no message may be reaching this node, so that a timeout says nothing about the other side."""
        return read_verdict(self.cluster, sharing_tag).verdict is Verdict.ISOLATED

    def has_just_lost_peer(self) -> bool:
        """Return True in the first seconds without replication, in which the virtual IP may move."""
        is_waiting = self.may_lack_peer_changes()
        return is_waiting and not DialogReplicationTimestamps(self.table).is_long_replication_outage(self.wall_ms)

    def is_split_brain(self) -> bool:
        """Return True during a split brain: an unreachable peer seems to be handling calls too."""
        is_waiting = self.may_lack_peer_changes()
        return is_waiting and DialogReplicationTimestamps(self.table).is_split_brain(self.wall_ms)

    def encode_with_new_version(self, mutable_record: bytearray, previous_version: int) -> bytes:
        """Return the modified dialog record as bytes, with a new version number.

        The version is higher than `previous_version`, so that replication prefers this record to
        older copies. This node is recorded as the last writer.
        """
        p = mutable_record
        write_version(p, self.rules.node_id, self.version_clock.next_version(self.wall_ms, previous_version))
        return immutable_copy(mutable_record)

    def commit_record(self, key: bytes, cas_token: int, encoded_dialog: bytes) -> int:
        """Write a dialog record, provided that it has not changed since it was read with `cas_token`.

        Return the record's new CAS token, 0 if another process changed the record first, or
        `WRITE_FAILED_SENTINEL` on a shared memory error.
        """
        p = encoded_dialog
        try:
            if not self.table.commit(
                key,
                cas_token,
                encoded_dialog,
                read_next_check_s(p),
                packed_early_and_active_count(read_state(p)),
            ):
                return 0
        except ShmError as error:
            self.count_commit_error(error)
            return WRITE_FAILED_SENTINEL
        return self.table.cas_token_of_last_written_record

    def remove_ended_dialog(self, key: bytes, cas_token: int, encoded_dialog: bytes) -> bool:
        """Remove an ended dialog's record from the table.

        If dialogs are replicated, a tombstone takes its place to tell the other nodes. Return False
        if the record has changed in the meantime.
        """
        if not self.rules.replicated:
            return self.remove_record(key, cas_token)
        return (
            self.commit_record(
                key,
                cas_token,
                self.encode_with_new_version(make_dialog_tombstone(encoded_dialog), read_version(encoded_dialog)),
            )
            > WRITE_FAILED_SENTINEL
        )

    def remove_dialog_if_finished(self, key: bytes) -> bool:
        """Remove an ended dialog from the dialog table, unless cleanup such as sending a BYE or
        releasing its media relay is still pending.

        Return False if the dialog still needs processing. True does not guarantee removal, because
        another process may have changed the record in the meantime.
        """
        payload, cas_token = self.read_record(key)
        if payload is None or read_state(payload) != STATE_DELETED:
            return False
        if has_flag(payload, CLEANUP_PENDING_FLAGS) or not self.is_owned_by_this_node(payload):
            return False
        self.remove_ended_dialog(key, cas_token, payload)
        return True

    def queue_commit_retry(self, apply_change: Callable[[], object]) -> None:
        """Queue a function that changes a dialog, to be called again because its write has failed."""
        self.commit_retry_queue.append(apply_change)

    def defer_change_until_dialog_arrives(self, apply_change: Callable[[], object]) -> None:
        """Queue the function `apply_change`, which changes a dialog record that this node has not
        yet received from its cluster peer.

        `retry_failed_commits` calls the function later, when the record may have arrived.
        """
        self.changes_awaiting_replication.append(apply_change)

    def retry_failed_commits(self, now: float) -> None:
        """Retry the dialog changes whose commit failed earlier.

        Stop at the first lock timeout, because each one is a slow wait.
        """
        if now < self.next_commit_retry_at or not (self.commit_retry_queue or self.changes_awaiting_replication):
            return
        self.next_commit_retry_at = now + _COMMIT_RETRY_INTERVAL_S
        for _ in range(min(len(self.changes_awaiting_replication), COMMIT_RETRY_BATCH_SIZE)):
            self.changes_awaiting_replication.popleft()()
        self.has_lock_timed_out = False
        for _ in range(min(len(self.commit_retry_queue), COMMIT_RETRY_BATCH_SIZE)):
            self.commit_retry_queue.popleft()()
            if self.has_lock_timed_out:
                return

    def remove_record(self, key: bytes, cas_token: int) -> bool:
        """Delete the dialog record under `key`. `cas_token` is the change marker that was
        returned when the record was read. Return False if the record has changed since, or if the
        write failed.
        """
        try:
            return self.table.commit(key, cas_token, None, 0, 0)
        except ShmError as error:
            self.count_commit_error(error)
            return False

    def count_commit_error(self, error: ShmError) -> None:
        """Increment the statistics counter for a dialog record write that has failed with `error`."""
        self.has_lock_timed_out = isinstance(error, LockTimeout)
        self.counters.add(LOCK_TIMEOUTS if self.has_lock_timed_out else DIALOG_UPDATES_LOST, 1)


def is_dialog_abandoned(encoded_dialog: bytes, now_s: int) -> bool:
    """Return True if a dialog should have been ended or removed at least ten minutes ago.

    Its node is then assumed to have abandoned it. Overdue keepalive pings do not count.
    """
    p = encoded_dialog
    due_at = read_next_check_s(p)
    is_answered = read_state(p) == STATE_CONFIRMED or read_state(p) == STATE_AWAITING_ACK
    if is_answered and not has_flag(p, FLAG_END_REQUESTED):
        due_at = read_timeout_s(p)
    return 0 < due_at <= now_s - _OVERDUE_DIALOG_ABANDONED_AFTER_S
