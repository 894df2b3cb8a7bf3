"""Dialog profile membership in shared memory, with atomic join and leave.

A group is a profile with one value, such as the calls of one user. Its members are dialog IDs. Each
member has a slot, whose first word names its group. That word is authoritative, and the group's
member count is derived from it.

Groups are protected by robust locks. Before a change, the lock holder records what it is about to
do. If it dies, the next holder reads that record, inspects the member's slot and corrects the
count. The whole table is rebuilt from the dialogs at every start.
"""

from __future__ import annotations

import cython

from proxy.errors import LockTimeout, ShmError, TableFull
from proxy.limits import bounds
from proxy.shm import layout
from proxy.shm.arena import Arena, hash64

if not cython.compiled:
    from proxy.shm.little_endian import get_u32

FILE_TYPE_TAG = b"profiles"
FILE_LAYOUT_DESCRIPTION = "stripe 64: lock op group member before; index 4; group 256: count key remotes; member 32"
_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
LONG_LOCK_WAIT_NS = 300_000_000
_SHORT_LOCK_WAIT_NS = 10_000_000
_LOCK_STRIPE_COUNT = 256
_LOCK_STRIPES_OFFSET = layout.HEADER_BYTES
_KEY_HASH_ARRAY_OFFSET = _LOCK_STRIPES_OFFSET + _LOCK_STRIPE_COUNT * layout.CACHE_LINE_BYTES
# The lock holder's intent record, stored after the stripe's lock.
_PENDING_OP_CODE_OFFSET = layout.LOCK_BYTES
_PENDING_OP_ENTRY_INDEX_OFFSET = layout.LOCK_BYTES + 4
_PENDING_OP_SLOT_INDEX_OFFSET = layout.LOCK_BYTES + 8
_PENDING_OP_OLD_COUNT_OFFSET = layout.LOCK_BYTES + 12
_OP_ADD_DIALOG, _OP_REMOVE_DIALOG = 1, 2
# Layout of a profile entry: its key and the counts reported by peer nodes.
_PROFILE_ENTRY_BYTES = 256
_ENTRY_REUSE_COUNT_OFFSET = 0
_DIALOG_COUNT_OFFSET = 4
_PROFILE_KEY_LENGTH_OFFSET = 8
_PROFILE_KEY_OFFSET = 16
_PEER_DIALOG_COUNTS_OFFSET = 144
_BYTES_PER_PEER_DIALOG_COUNT = 16
_MAX_DIALOG_PROFILE_KEY_BYTES = bounds.MAX_DIALOG_PROFILE_KEY_BYTES
_MEMBER_SLOT_BYTES = 32
_PROFILE_NUMBER_OF_MEMBER_OFFSET = 0
_DIALOG_JOIN_TIME_OFFSET = 4
_DIALOG_HASH_OFFSET = 8
_DIALOG_ID_OFFSET = 16
_MEMBER_SLOT_BEING_FILLED_BIT = 0x80000000
_MAX_PROBES_FOR_PROFILE_ENTRY = 256  # slots probed for a profile entry, starting at its hash
_MAX_PROBES_FOR_MEMBER_SLOT = 128
_MAX_SLOTS_SCANNED_PER_RESULT = 50  # slots that `scan_members` scans per requested member
_NO_PROFILE_ENTRY = -1
# Exported for `DialogProfileCountChangeDetector`, which scans all profile entries.
KEY_HASH_ARRAY_OFFSET = _KEY_HASH_ARRAY_OFFSET
PROFILE_ENTRY_BYTES = _PROFILE_ENTRY_BYTES
ENTRY_REUSE_COUNT_OFFSET = _ENTRY_REUSE_COUNT_OFFSET
DIALOG_COUNT_OFFSET = _DIALOG_COUNT_OFFSET


class DialogProfileTable:
    """The shared memory table that counts a node's dialogs per dialog profile, to enforce limits.

    A group is a profile with one value, such as the calls of one user, and its members are dialogs.
    Group keys and dialog IDs are bytes.
    """

    def __init__(self, arena: Arena, profile_entry_capacity: int, member_slot_count: int, hash_seed: int) -> None:
        self.arena = arena
        self.profile_entry_capacity = profile_entry_capacity
        self.member_slot_count = member_slot_count
        self.hash_seed = hash_seed
        self.profile_entries_offset = _KEY_HASH_ARRAY_OFFSET + 4 * profile_entry_capacity
        self.member_slots_offset = self.profile_entries_offset + _PROFILE_ENTRY_BYTES * profile_entry_capacity

    @staticmethod
    def create(
        path: str | None, max_profile_values: int, max_memberships: int, *, hash_seed: int = 0
    ) -> DialogProfileTable:
        """Create an empty dialog profile table. It has room for at least `max_profile_values`
        profile values and `max_memberships` memberships of dialogs in them. It is in anonymous
        shared memory if `path` is None.
        """
        max_profile_values = _round_up_to_power_of_two(max(max_profile_values, _MAX_PROBES_FOR_PROFILE_ENTRY))
        max_memberships = _round_up_to_power_of_two(max(max_memberships, _MAX_PROBES_FOR_MEMBER_SLOT))
        size = (
            _KEY_HASH_ARRAY_OFFSET
            + max_profile_values * (4 + _PROFILE_ENTRY_BYTES)
            + max_memberships * _MEMBER_SLOT_BYTES
        )
        arena = layout.allocate_shared_file(path, size)
        for stripe in range(_LOCK_STRIPE_COUNT):
            arena.init_lock(_LOCK_STRIPES_OFFSET + stripe * _CACHE_LINE_BYTES)
        layout.write_file_header(
            arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (max_profile_values, max_memberships), seed=hash_seed
        )
        return DialogProfileTable(arena, max_profile_values, max_memberships, hash_seed)

    @staticmethod
    def from_shared_memory(arena: Arena) -> DialogProfileTable:
        """Attach to the dialog profile table in an existing shared memory mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        groups, members = header.sizes_and_offsets[:2]
        layout.raise_if_file_header_invalid(
            arena,
            _KEY_HASH_ARRAY_OFFSET + groups * (4 + _PROFILE_ENTRY_BYTES) + members * _MEMBER_SLOT_BYTES != arena.size,
        )
        return DialogProfileTable(arena, groups, members, header.hash_seed)

    # -- atomic updates -----------------------------------------------------------------------

    def add_dialog_within_limit(
        self, key: bytes, dialog_id: bytes, dialog_hash: int, limit: int, now: int, check_for_duplicate: bool = False
    ) -> bool:
        """Add a dialog to a dialog profile; return False if the profile's call limit is reached.

        If TableFull or LockTimeout is raised, the table is unchanged.

        Args:
            key: The profile name and value.
            dialog_id: The ID of the dialog to add.
            dialog_hash: The hash that locates the dialog in the dialog table.
            limit: The maximum number of dialogs, including those that peers have reported. 0 means
                unlimited.
            now: The current time in Unix seconds.
            check_for_duplicate: Set this if the dialog may have been added before, so that it is
                not counted twice.
        """
        hash32 = self.hash_profile_key(key)
        stripe_offset = self._lock_stripe(hash32)
        try:
            entry_index = self._find_profile_entry(key, hash32)
            if entry_index < 0:
                entry_index = self._create_profile_entry(key, hash32)
            elif check_for_duplicate and self._find_member(entry_index, dialog_id) >= 0:
                return True
            entry_offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
            count = self.arena.u32(entry_offset + _DIALOG_COUNT_OFFSET)
            if 0 < limit <= count + self._sum_peer_dialog_counts(entry_offset, now):
                return False
            member = self._claim_member_slot(entry_index, dialog_id)
            member_at = self.member_slots_offset + member * _MEMBER_SLOT_BYTES
            self._record_pending_op(stripe_offset, _OP_ADD_DIALOG, entry_index, member, count)
            self.arena.put_u32(member_at + _DIALOG_JOIN_TIME_OFFSET, now & _MASK32)
            self.arena.put_u32(member_at + _DIALOG_HASH_OFFSET, dialog_hash)
            self.arena.put(member_at + _DIALOG_ID_OFFSET, dialog_id)
            # commit point
            self.arena.put_u32(member_at + _PROFILE_NUMBER_OF_MEMBER_OFFSET, entry_index + 1)
            self.arena.put_u32(entry_offset + _DIALOG_COUNT_OFFSET, count + 1)
            self.arena.put_u32(stripe_offset + _PENDING_OP_CODE_OFFSET, 0)
            return True
        finally:
            self.arena.unlock(stripe_offset)

    def remove_dialog_from_profile(self, key: bytes, dialog_id: bytes, now: int) -> bool:
        """Remove a dialog from one profile value (`key`); return False if it was not in it."""
        hash32 = self.hash_profile_key(key)
        stripe_offset = self._lock_stripe(hash32)
        try:
            entry_index = self._find_profile_entry(key, hash32)
            if entry_index < 0:
                return False
            member = self._find_member(entry_index, dialog_id)
            if member < 0:
                return False
            self._remove_member_locked(stripe_offset, entry_index, member, now)
            return True
        finally:
            self.arena.unlock(stripe_offset)

    def store_peer_dialog_count(
        self, key: bytes, node: int, incarnation: int, count: int, expires_at: int, now: int
    ) -> bool:
        """Store the number of dialogs that the peer `node` reports for a dialog profile value.

        `key` is the profile name and value. `incarnation` is a number that increases with every
        restart of the peer. The count is valid until `expires_at`.

        Return False if the report predates the peer's last restart, or if there is no room for
        another peer's count.
        """
        hash32 = self.hash_profile_key(key)
        stripe_offset = self._lock_stripe(hash32)
        try:
            entry_index = self._find_profile_entry(key, hash32)
            if entry_index < 0:
                if count == 0:
                    return True
                entry_index = self._create_profile_entry(key, hash32)
            offset = self._find_peer_slot(self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES, node, now)
            if offset == 0:
                return False
            if self.arena.u32(offset) == node and self.arena.u32(offset + 4) > incarnation:
                return False  # sent before that node's last restart
            if self.arena.u32(offset) != node or self.arena.u32(offset + 4) != incarnation:
                self.arena.put_u32(offset + 12, 0)
                self.arena.put_u32(offset, node)
                self.arena.put_u32(offset + 4, incarnation)
            self.arena.put_u32(offset + 8, count)
            self.arena.put_u32(offset + 12, expires_at if count else 0)  # commit point
            if count == 0:
                self._free_entry_if_empty_locked(entry_index, now)
            return True
        finally:
            self.arena.unlock(stripe_offset)

    # -- lock-free queries --------------------------------------------------------------------

    def member_count(self, key: bytes, now: int) -> int:
        """Return the number of dialogs on all nodes that have the profile name and value `key`."""
        hash32 = self.hash_profile_key(key)
        while True:
            entry_index = self._find_profile_entry(key, hash32)
            if entry_index < 0:
                return 0
            entry_offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
            generation = self.arena.u32(entry_offset + _ENTRY_REUSE_COUNT_OFFSET)
            size = self.arena.u32(entry_offset + _DIALOG_COUNT_OFFSET) + self._sum_peer_dialog_counts(entry_offset, now)
            if self._find_profile_entry(key, hash32) == entry_index and self.arena.is_unchanged(
                entry_offset + _ENTRY_REUSE_COUNT_OFFSET, generation
            ):
                return size

    def find_counting_peer(self, key: bytes, now: int) -> int:
        """Return the ID of a peer that reports dialogs with the profile name and value `key`; 0 if none does."""
        entry_index = self._find_profile_entry(key, self.hash_profile_key(key))
        if entry_index < 0:
            return 0
        entry_offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
        offset = entry_offset + _PEER_DIALOG_COUNTS_OFFSET
        while offset < entry_offset + _PROFILE_ENTRY_BYTES:
            if self.arena.u32(offset + 12) > now:
                return self.arena.u32(offset)
            offset += _BYTES_PER_PEER_DIALOG_COUNT
        return 0

    def has_profile_entry(self, key: bytes) -> bool:
        """Return True if the table has an entry for a dialog profile with this value (`key`).

        The entry may exist because of local dialogs or because of a peer's count.
        """
        return self._find_profile_entry(key, self.hash_profile_key(key)) >= 0

    def read_entry_key(self, entry_index: int) -> bytes:
        """Return the profile name and value stored at the index `entry_index`, as one key.

        Return b"" while that entry is still being created.
        """
        return self._read_profile_key(self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES)

    def dialog_counts_by_key_prefix(self, prefix: bytes, now: int) -> list[tuple[bytes, int, int]]:
        """Return the dialog counts of every profile value whose key starts with `prefix`.

        Each item is (key, number of dialogs on this node, number on peer nodes).
        """
        counts: list[tuple[bytes, int, int]] = []
        for entry_index in range(self.profile_entry_capacity):
            if self.arena.u32(_KEY_HASH_ARRAY_OFFSET + 4 * entry_index) == 0:
                continue
            entry_offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
            key = self._read_profile_key(entry_offset)
            if key and key.startswith(prefix):
                count = self.arena.u32(entry_offset + _DIALOG_COUNT_OFFSET)
                counts.append((key, count, self._sum_peer_dialog_counts(entry_offset, now)))
        return counts

    def list_members(self, key: bytes) -> list[bytes]:
        """Return the IDs of this node's dialogs that have the profile name and value `key`."""
        return [self.arena.copy(offset + _DIALOG_ID_OFFSET, 16) for offset in self._member_offsets(key)]

    def list_dialog_hashes(self, key: bytes) -> list[int]:
        """Return the hashes that locate, in the dialog table, this node's dialogs with the profile
        name and value `key`.
        """
        return [self.arena.u32(offset + _DIALOG_HASH_OFFSET) for offset in self._member_offsets(key)]

    def scan_members(self, cursor: int, limit: int) -> tuple[list[tuple[int, bytes, bytes, int, int]], int]:
        """Return the next batch of dialog profile memberships and the cursor to continue at.

        Pass cursor 0 to start a scan. A returned cursor of 0 means that the scan is complete.

        Each item is (slot, profile key, dialog ID, dialog key hash, join time). The profile key is
        empty for a slot that is being assigned. The number of slots examined per call is limited,
        so a sparse table yields fewer than `limit` items.
        """
        members: list[tuple[int, bytes, bytes, int, int]] = []
        member = cursor
        end = min(cursor + limit * _MAX_SLOTS_SCANNED_PER_RESULT, self.member_slot_count)
        while member < end and len(members) < limit:
            offset = self.member_slots_offset + member * _MEMBER_SLOT_BYTES
            owner = self.arena.u32(offset + _PROFILE_NUMBER_OF_MEMBER_OFFSET)
            if owner & _MEMBER_SLOT_BEING_FILLED_BIT:
                members.append((member, b"", b"", 0, 0))
            elif 0 < owner <= self.profile_entry_capacity:
                key = self._read_profile_key(self.profile_entries_offset + (owner - 1) * _PROFILE_ENTRY_BYTES)
                dialog_id = self.arena.copy(offset + _DIALOG_ID_OFFSET, 16)
                dialog_hash = self.arena.u32(offset + _DIALOG_HASH_OFFSET)
                members.append((member, key, dialog_id, dialog_hash, self.arena.u32(offset + _DIALOG_JOIN_TIME_OFFSET)))
            member += 1
        return members, member if member < self.member_slot_count else 0

    def free_empty_entries(self, cursor: int, limit: int, now: int) -> int:
        """Free the entries of dialog profile values that no longer have any dialog.

        Such entries are left by a crash or by an expired peer count. `limit` entries are examined
        from `cursor` on, and the next cursor is returned. Updates that a crash interrupted are
        completed first, so that counts are corrected even in parts of the table that are not in
        use.
        """
        if cursor == 0:
            self._finish_interrupted_ops()
        entry_index = cursor
        end = min(cursor + limit, self.profile_entry_capacity)
        start, size = _KEY_HASH_ARRAY_OFFSET + 4 * cursor, 4 * (max(end, cursor) - cursor)
        if self.arena.is_zero(start, size):  # most of the table is unused
            entry_index, size = max(end, cursor), 0
        hashes = self.arena.copy(start, size)
        while entry_index < end:
            if get_u32(hashes, 4 * (entry_index - cursor)):
                offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
                if self.arena.u32(offset + _PROFILE_KEY_LENGTH_OFFSET) == 0 or (
                    self.arena.u32(offset + _DIALOG_COUNT_OFFSET) == 0
                    and self._sum_peer_dialog_counts(offset, now) == 0
                ):
                    self._lock_and_free_entry_if_empty(entry_index, now)
            entry_index += 1
        return entry_index if entry_index < self.profile_entry_capacity else 0

    # -- crash recovery -----------------------------------------------------------------------

    def _finish_interrupted_ops(self) -> None:
        """Finish the profile membership changes of processes that crashed while holding a lock.

        May raise LockTimeout.
        """
        for stripe in range(_LOCK_STRIPE_COUNT):
            if self.arena.u32(_LOCK_STRIPES_OFFSET + stripe * _CACHE_LINE_BYTES + _PENDING_OP_CODE_OFFSET):
                self.arena.unlock(self._lock_stripe(stripe))

    def reclaim_slot_leaked_by_crash(self, member_slot_index: int) -> bool:
        """Free a profile membership slot that a crashed process reserved but never filled.

        Return True if the slot was freed.
        """
        offset = self.member_slots_offset + member_slot_index * _MEMBER_SLOT_BYTES
        owner = self.arena.u32(offset + _PROFILE_NUMBER_OF_MEMBER_OFFSET)
        if owner & _MEMBER_SLOT_BEING_FILLED_BIT == 0:
            return False
        entry_index = (owner & ~_MEMBER_SLOT_BEING_FILLED_BIT) - 1
        if entry_index >= self.profile_entry_capacity:
            return False
        stripe_offset = self._lock_stripe(self.arena.u32(_KEY_HASH_ARRAY_OFFSET + 4 * entry_index))
        try:
            # A live writer would hold this lock. If the entry was reassigned, the writer is dead
            # too.
            if self.arena.u32(offset + _PROFILE_NUMBER_OF_MEMBER_OFFSET) == owner:
                self.arena.put_u32(offset + _PROFILE_NUMBER_OF_MEMBER_OFFSET, 0)
                return True
            return False
        finally:
            self.arena.unlock(stripe_offset)

    def _lock_and_free_entry_if_empty(self, entry_index: int, now: int) -> bool:
        """Free a dialog profile value's entry if it is empty or a crash left it incomplete.

        Return True if the entry was freed.
        """
        hash32 = self.arena.u32(_KEY_HASH_ARRAY_OFFSET + 4 * entry_index)
        if hash32 == 0:
            return False
        stripe_offset = self._lock_stripe(hash32)
        try:
            if self.arena.u32(_KEY_HASH_ARRAY_OFFSET + 4 * entry_index) != hash32:
                return False
            return self._free_entry_if_empty_locked(entry_index, now)
        finally:
            self.arena.unlock(stripe_offset)

    # -- internals ----------------------------------------------------------------------------

    def hash_profile_key(self, key: bytes) -> int:
        """Return the non-zero hash of a profile name and value, to select its slot and lock."""
        return (hash64(key, self.hash_seed) & _MASK32) or 1

    def _lock_stripe(self, hash32: int) -> int:
        """Take the lock that protects the profile entries with this hash, and return its offset.

        If the previous holder crashed, its unfinished update is repaired first.
        """
        offset = _LOCK_STRIPES_OFFSET + (hash32 & (_LOCK_STRIPE_COUNT - 1)) * _CACHE_LINE_BYTES
        try:
            has_holder_crashed = self.arena.lock(offset)
        except LockTimeout:  # after a pause of the whole machine, the holder has not run yet
            self.arena.lock_wait_ns = _SHORT_LOCK_WAIT_NS
            has_holder_crashed = self.arena.lock(offset)
        if has_holder_crashed:
            self._repair_stripe(offset)
            self.arena.mark_consistent(offset)
        return offset

    def allow_long_lock_wait(self) -> None:
        """Wait for a lock holder that has lost its CPU, until the next timeout.

        All calls of a trunk share a lock, and a timeout fails a call. Workers call this once a second, so a frozen
        holder delays them only that often.
        """
        self.arena.lock_wait_ns = LONG_LOCK_WAIT_NS

    def _repair_stripe(self, stripe_offset: int) -> int:
        op = self.arena.u32(stripe_offset + _PENDING_OP_CODE_OFFSET)
        if op == 0:
            return 0
        entry_index = self.arena.u32(stripe_offset + _PENDING_OP_ENTRY_INDEX_OFFSET)
        old_count = self.arena.u32(stripe_offset + _PENDING_OP_OLD_COUNT_OFFSET)
        offset = (
            self.member_slots_offset
            + self.arena.u32(stripe_offset + _PENDING_OP_SLOT_INDEX_OFFSET) * _MEMBER_SLOT_BYTES
        )
        owner = self.arena.u32(offset + _PROFILE_NUMBER_OF_MEMBER_OFFSET)
        is_member = owner == entry_index + 1
        if op == _OP_ADD_DIALOG:
            if owner == _MEMBER_SLOT_BEING_FILLED_BIT | (entry_index + 1):
                self.arena.put_u32(offset + _PROFILE_NUMBER_OF_MEMBER_OFFSET, 0)
            count = old_count + is_member
        else:
            count = old_count - (not is_member)
        self.arena.put_u32(
            self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES + _DIALOG_COUNT_OFFSET, count
        )
        self.arena.put_u32(stripe_offset + _PENDING_OP_CODE_OFFSET, 0)
        return 0

    def _record_pending_op(self, stripe_offset: int, op: int, entry_index: int, member: int, old_count: int) -> int:
        """Record that a dialog is about to be added to or removed from a profile, for crash recovery.

        If this process crashes midway, the next holder of the lock uses the record to correct the
        dialog count. The operation code is written last, because it marks the record as valid.
        """
        self.arena.put_u32(stripe_offset + _PENDING_OP_ENTRY_INDEX_OFFSET, entry_index)
        self.arena.put_u32(stripe_offset + _PENDING_OP_SLOT_INDEX_OFFSET, member)
        self.arena.put_u32(stripe_offset + _PENDING_OP_OLD_COUNT_OFFSET, old_count)
        self.arena.put_u32(stripe_offset + _PENDING_OP_CODE_OFFSET, op)
        return 0

    def _remove_member_locked(self, stripe_offset: int, entry_index: int, member: int, now: int) -> int:
        entry_offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
        # at least 1, even if the count is corrupt
        count = max(self.arena.u32(entry_offset + _DIALOG_COUNT_OFFSET), 1)
        self._record_pending_op(stripe_offset, _OP_REMOVE_DIALOG, entry_index, member, count)
        # commit point
        self.arena.put_u32(self.member_slots_offset + member * _MEMBER_SLOT_BYTES + _PROFILE_NUMBER_OF_MEMBER_OFFSET, 0)
        self.arena.put_u32(entry_offset + _DIALOG_COUNT_OFFSET, count - 1)
        self.arena.put_u32(stripe_offset + _PENDING_OP_CODE_OFFSET, 0)
        if count == 1:
            self._free_entry_if_empty_locked(entry_index, now)
        return 0

    def _member_offsets(self, key: bytes) -> list[int]:
        """Return the offsets of the slots that hold the dialogs of one profile value (`key`)."""
        entry_index = self._find_profile_entry(key, self.hash_profile_key(key))
        offsets: list[int] = []
        if entry_index < 0:
            return offsets
        for member in range(self.member_slot_count):
            offset = self.member_slots_offset + member * _MEMBER_SLOT_BYTES
            if self.arena.u32(offset + _PROFILE_NUMBER_OF_MEMBER_OFFSET) == entry_index + 1:
                offsets.append(offset)
        return offsets

    def _find_profile_entry(self, key: bytes, hash32: int) -> int:
        """Return the index of the table entry for the profile name and value `key`, or -1 if absent."""
        mask = self.profile_entry_capacity - 1
        start_index = hash32 & mask
        if self._entry_has_key(start_index, key, hash32):
            return start_index
        # Freed entries leave no tombstones, so an absent key needs all probes. Copy them at once.
        before_wrap = min(_MAX_PROBES_FOR_PROFILE_ENTRY, self.profile_entry_capacity - start_index)
        hashes = self.arena.copy(_KEY_HASH_ARRAY_OFFSET + 4 * start_index, 4 * before_wrap)
        if before_wrap < _MAX_PROBES_FOR_PROFILE_ENTRY:
            hashes += self.arena.copy(_KEY_HASH_ARRAY_OFFSET, 4 * (_MAX_PROBES_FOR_PROFILE_ENTRY - before_wrap))
        if hash32 & 0xFF not in hashes:
            return _NO_PROFILE_ENTRY
        p = hashes
        for step in range(_MAX_PROBES_FOR_PROFILE_ENTRY):
            if get_u32(p, 4 * step) == hash32 and self._entry_has_key(start_index + step & mask, key, hash32):
                return start_index + step & mask
        return _NO_PROFILE_ENTRY

    def _entry_has_key(self, entry_index: int, key: bytes, hash32: int) -> bool:
        """Return True if the table entry at the index `entry_index` belongs to the dialog profile
        name and value `key`.
        """
        offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
        return (
            self.arena.u32(_KEY_HASH_ARRAY_OFFSET + 4 * entry_index) == hash32
            and self.arena.u32(offset + _PROFILE_KEY_LENGTH_OFFSET) == len(key)
            and self.arena.equals(offset + _PROFILE_KEY_OFFSET, key)
        )

    def _create_profile_entry(self, key: bytes, hash32: int) -> int:
        """Create the table entry for the profile name and value `key`, and return its index.

        The lock for the key's hash must be held.
        """
        if not 0 < len(key) <= _MAX_DIALOG_PROFILE_KEY_BYTES:
            raise ShmError(f"a profile with its value has 1 to {_MAX_DIALOG_PROFILE_KEY_BYTES} bytes")
        mask = self.profile_entry_capacity - 1
        for step in range(_MAX_PROBES_FOR_PROFILE_ENTRY):
            entry_index = (hash32 + step) & mask
            if self.arena.compare_swap_u32(_KEY_HASH_ARRAY_OFFSET + 4 * entry_index, 0, hash32):
                offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
                self.arena.put_u32(
                    offset + _ENTRY_REUSE_COUNT_OFFSET,
                    (self.arena.u32(offset + _ENTRY_REUSE_COUNT_OFFSET) + 1) & _MASK32,
                )
                self.arena.zero(offset + _DIALOG_COUNT_OFFSET, _PROFILE_ENTRY_BYTES - _DIALOG_COUNT_OFFSET)
                self.arena.put(offset + _PROFILE_KEY_OFFSET, key)
                self.arena.put_u32(offset + _PROFILE_KEY_LENGTH_OFFSET, len(key))  # commit point
                return entry_index
        raise TableFull(f"{self.arena.path} has no room for one more value of a profile")

    def _free_entry_if_empty_locked(self, entry_index: int, now: int) -> bool:
        """Free the entry of a dialog profile value if no node has a dialog in it.

        Return True if it was freed. The lock for the entry must be held.
        """
        offset = self.profile_entries_offset + entry_index * _PROFILE_ENTRY_BYTES
        if self.arena.u32(offset + _PROFILE_KEY_LENGTH_OFFSET) and (
            self.arena.u32(offset + _DIALOG_COUNT_OFFSET) or self._sum_peer_dialog_counts(offset, now)
        ):
            return False
        self.arena.put_u32(offset + _PROFILE_KEY_LENGTH_OFFSET, 0)
        self.arena.put_u32(_KEY_HASH_ARRAY_OFFSET + 4 * entry_index, 0)
        return True

    def _claim_member_slot(self, entry_index: int, dialog_id: bytes) -> int:
        """Reserve a slot for adding the dialog `dialog_id` to a profile value, and return its index.

        Raise TableFull if no slot is free.
        """
        if len(dialog_id) != 16:
            raise ShmError("the id of a dialog has 16 bytes")
        mask = self.member_slot_count - 1
        start_index = hash64(dialog_id, self.hash_seed ^ entry_index)
        for step in range(_MAX_PROBES_FOR_MEMBER_SLOT):
            member = (start_index + step) & mask
            offset = self.member_slots_offset + member * _MEMBER_SLOT_BYTES + _PROFILE_NUMBER_OF_MEMBER_OFFSET
            # Read first: a read fault maps the neighbouring pages too, and a write fault does not.
            if self.arena.u32(offset) == 0 and self.arena.compare_swap_u32(
                offset, 0, _MEMBER_SLOT_BEING_FILLED_BIT | (entry_index + 1)
            ):
                return member
        raise TableFull(f"{self.arena.path} has no room for one more member")

    def _find_member(self, entry_index: int, dialog_id: bytes) -> int:
        """Return the slot that records a dialog's membership in a profile value; -1 if none."""
        mask = self.member_slot_count - 1
        start_index = hash64(dialog_id, self.hash_seed ^ entry_index)
        for step in range(_MAX_PROBES_FOR_MEMBER_SLOT):
            member = (start_index + step) & mask
            offset = self.member_slots_offset + member * _MEMBER_SLOT_BYTES
            if self.arena.u32(offset + _PROFILE_NUMBER_OF_MEMBER_OFFSET) == entry_index + 1 and self.arena.equals(
                offset + _DIALOG_ID_OFFSET, dialog_id
            ):
                return member
        return -1

    def _sum_peer_dialog_counts(self, entry_offset: int, now: int) -> int:
        """Return how many dialogs the peer nodes have reported for a profile value.

        Expired reports are ignored.
        """
        total = 0
        offset = entry_offset + _PEER_DIALOG_COUNTS_OFFSET
        # a range with a variable step would not be compiled
        while offset < entry_offset + _PROFILE_ENTRY_BYTES:
            if self.arena.u32(offset + 12) > now:
                total += self.arena.u32(offset + 8)
            offset += _BYTES_PER_PEER_DIALOG_COUNT
        return total

    def _find_peer_slot(self, entry_offset: int, node: int, now: int) -> int:
        """Return the offset of the slot for a peer node's dialog count in a profile entry.

        An entry has seven such slots. Return 0 if all hold unexpired counts of other nodes.
        """
        free_offset = 0
        for offset in range(
            entry_offset + _PEER_DIALOG_COUNTS_OFFSET, entry_offset + _PROFILE_ENTRY_BYTES, _BYTES_PER_PEER_DIALOG_COUNT
        ):
            if self.arena.u32(offset) == node:
                return offset
            if self.arena.u32(offset + 12) <= now:
                free_offset = offset
        return free_offset

    def _read_profile_key(self, entry_offset: int) -> bytes:
        length = self.arena.u32(entry_offset + _PROFILE_KEY_LENGTH_OFFSET)
        return (
            self.arena.copy(entry_offset + _PROFILE_KEY_OFFSET, length)
            if length <= _MAX_DIALOG_PROFILE_KEY_BYTES
            else b""
        )


def _round_up_to_power_of_two(minimum: int) -> int:
    return 1 << (minimum - 1).bit_length()
