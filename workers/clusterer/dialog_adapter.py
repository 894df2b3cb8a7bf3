"""The replication adapter for the dialog table."""

from __future__ import annotations

from collections.abc import Callable

import cython

from proxy.dialog.encoding.fields import list_profile_keys
from proxy.dialog.encoding.header import (
    count_profiles,
    has_flag,
    read_created_ms,
    read_creator_node,
    read_next_check_s,
    read_state,
    read_version,
)
from proxy.dialog.encoding.layout import (
    FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL,
    NO_DEADLINE,
    PROFILES_INDEX,
)
from proxy.dialog.encoding.record import (
    displaced_dialog_key,
    format_dialog_id,
    is_record_well_formed,
    packed_early_and_active_count,
    read_dialog_id,
    read_dialog_string,
)
from proxy.dialog.encoding.tombstone import make_tombstone_for_ended_call
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.replication.peer_sync import is_replica_of_long_ended_call
from proxy.dialog.replication.replica_merge import DialogCodec, displaces_unbilled_call
from proxy.dialog.states import DialogState
from proxy.errors import LockTimeout, ShmError, TableFull
from proxy.limits.counters import CORRUPT_SHM_RECORDS, DIALOG_PROFILE_TABLE_FULL_ERRORS, LOCK_TIMEOUTS
from proxy.shm.dialog_table import DialogTable
from proxy.shm.process_table import Counters
from proxy.shm.table_ids import DIALOGS_TABLE_ID
from proxy.versions.hlc import HybridClock
from workers.clusterer.adapter import TableReplicationAdapter
from workers.system.clocks import wall_ms

if not cython.compiled:
    from proxy.sip.grammar import find_byte

DIALOG_STATE_DELETED = int(DialogState.DELETED)
_MIN_STALE_CALL_AGE_MS = 1_000  # a younger call cannot have ended and been forgotten
_EMPTY_RECORD = b""


class DialogReplicationAdapter(TableReplicationAdapter):
    """Replication adapter for the dialog table, which also maintains profile membership.

    Each node has its own dialog profile table, which is not replicated. This adapter adds the calls
    of other nodes to it like local calls, so a limit counts each call once on every node. Such a
    call is added even if that exceeds the limit, because the call already exists. It is removed
    when the peer reports its end.
    """

    def __init__(self, table: DialogTable, profiles: DialogProfiles, counters: Counters, node: int = 1) -> None:
        super().__init__(DIALOGS_TABLE_ID, table, DialogCodec())
        # returns the creation time before which a call that is missing here has ended
        self.get_stale_call_cutoff_ms: Callable[[], int] = int
        self._node = node
        self._profiles = profiles
        self._counters = counters

    def encode_record_for_peers(self, key: bytes, stored_record: bytes) -> bytes | None:
        """Return the dialog record to send to peers, or None if the record is invalid.

        An invalid record would make a peer reject the whole frame.
        """
        if self.codec.is_valid_key(key) and self.codec.is_valid_body(stored_record):
            return stored_record
        self._counters.add(CORRUPT_SHM_RECORDS, 1)
        return None

    def write_merged_record(
        self, key: bytes, cas_token: int, previous_record: bytes | None, merged_record: bytes
    ) -> bool:
        """Store a replicated dialog record and update the dialog's profile memberships.

        New profiles are joined before the record is committed, and old ones are left afterwards. A
        crash in between thus leaves an extra member, which is cleaned up later, and never a missing
        one.
        """
        next_check_at = read_next_check_s(merged_record)
        gauge_increment = packed_early_and_active_count(read_state(merged_record))
        if previous_record is None and has_flag(merged_record, FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL):
            next_check_at = 0  # the timekeeper applies it
        elif previous_record is None and self._is_stale_call(key, merged_record):
            self._end_stale_call(key, merged_record)
            return False  # the tombstone counts as a local change, and is sent to the peer
        if previous_record is None or not is_record_well_formed(previous_record):
            previous_record = _EMPTY_RECORD
        elif self._is_own_call_displaced(previous_record, merged_record):
            return self._move_aside(key, cas_token, previous_record)
        if _profile_membership_key(previous_record) == _profile_membership_key(merged_record):
            return self.table.commit(key, cas_token, merged_record, next_check_at, gauge_increment)
        old_memberships, new_memberships = (
            self._profile_memberships(previous_record),
            self._profile_memberships(merged_record),
        )
        now = wall_ms() // 1_000
        self._join_profiles(new_memberships, old_memberships, self.table.hash_key(key), now)
        is_done = self.table.commit(key, cas_token, merged_record, next_check_at, gauge_increment)
        self._leave_profiles(
            old_memberships if is_done else new_memberships, new_memberships if is_done else old_memberships, now
        )
        if is_done and old_memberships and read_dialog_id(previous_record) != read_dialog_id(merged_record):
            self._count_moved_copy(displaced_dialog_key(key, format_dialog_id(previous_record)), now)
        return is_done

    def _count_moved_copy(self, aside_key: bytes, now: int) -> None:
        """Keep a displaced call in its profiles if the copy that its own node has moved aside arrived first."""
        memberships = self._profile_memberships(self.table.read(aside_key) or _EMPTY_RECORD)
        self._join_profiles(memberships, [], self.table.hash_key(aside_key), now)

    def _is_own_call_displaced(self, previous: bytes, merged: bytes) -> bool:
        if read_creator_node(previous) != self._node or read_creator_node(merged) == self._node:
            return False
        return displaces_unbilled_call(merged, previous)

    def _move_aside(self, key: bytes, cas_token: int, record: bytes) -> bool:
        """Move a call to the key with its dialog ID. Return False, so that the peer's record is merged again.

        Its old key is freed without a tombstone, because the peer's record replaces that copy on every node.
        """
        new_key = displaced_dialog_key(key, format_dialog_id(record))
        gauge_increment = packed_early_and_active_count(read_state(record))
        is_copied = self.table.commit(new_key, 0, record, read_next_check_s(record), gauge_increment)
        if self.table.commit(key, cas_token, None, 0, 0):
            memberships, now = self._profile_memberships(record), wall_ms() // 1_000
            self._leave_profiles(memberships, [], now)
            self._join_profiles(memberships if is_copied else [], [], self.table.hash_key(new_key), now)
        return False

    def _is_stale_call(self, key: bytes, body: bytes) -> bool:
        """Return True if a dialog that a peer has sent, and that has no record on this node,
        belongs to a call that has already ended. This is inferred from the dialog's creation time.
        """
        is_new = read_created_ms(body) + _MIN_STALE_CALL_AGE_MS > wall_ms()
        return not is_new and is_replica_of_long_ended_call(key, body, self.get_stale_call_cutoff_ms())

    def _end_stale_call(self, key: bytes, body: bytes) -> None:
        version = HybridClock().next_version(wall_ms(), read_version(body))
        self.table.commit(key, 0, make_tombstone_for_ended_call(body, self._node, version), NO_DEADLINE, 0)

    def _profile_memberships(self, payload: bytes) -> list[tuple[bytes, bytes]]:
        """Return (profile key, dialog ID) for each dialog profile that a live call belongs to.

        Profiles that are not configured on this node are omitted.
        """
        memberships: list[tuple[bytes, bytes]] = []
        if payload and read_state(payload) != DIALOG_STATE_DELETED:
            for profile in list_profile_keys(payload):
                p = profile
                name_end = find_byte(p, 0, len(profile), 0)
                if self._profiles.takes_value_by_profile_name.get(p[:name_end]) == (name_end + 1 < len(profile)):
                    memberships.append((profile, read_dialog_id(payload)))
        return memberships

    def _join_profiles(
        self,
        new_memberships: list[tuple[bytes, bytes]],
        old_memberships: list[tuple[bytes, bytes]],
        hash32: int,
        now: int,
    ) -> None:
        for new_membership in new_memberships:
            try:
                if new_membership not in old_memberships:
                    self._profiles.table.add_dialog_within_limit(
                        new_membership[0], new_membership[1], hash32, 0, now, True
                    )
            except TableFull:
                self._counters.add(DIALOG_PROFILE_TABLE_FULL_ERRORS, 1)
            except LockTimeout:
                self._counters.add(LOCK_TIMEOUTS, 1)

    def _leave_profiles(
        self, old_memberships: list[tuple[bytes, bytes]], new_memberships: list[tuple[bytes, bytes]], now: int
    ) -> None:
        for old_membership in old_memberships:
            try:
                if old_membership not in new_memberships:
                    self._profiles.remove_dialog(old_membership[0], old_membership[1], now)
            except ShmError:  # the profile sweep removes it later
                self._counters.add(LOCK_TIMEOUTS, 1)


def _profile_membership_key(payload: bytes) -> bytes:
    """Return a byte string that identifies a dialog record's profile memberships, so that two
    records can be compared cheaply.
    """
    if not payload or read_state(payload) == DIALOG_STATE_DELETED or not count_profiles(payload):
        return _EMPTY_RECORD
    return read_dialog_id(payload) + read_dialog_string(payload, PROFILES_INDEX)
