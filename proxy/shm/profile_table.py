"""Dialog profile membership in shared memory, with atomic join and leave.

A group is a profile with one value, and a member is a dialog ID. The owner word of a member's slot
is authoritative; the group's count is derived from it. The holder of a stripe's robust lock first
writes an intent record. If it dies, the next holder inspects the slot and corrects the count. The
whole table is rebuilt from the dialogs at every start.
"""

from __future__ import annotations

import cython

from proxy.errors import ShmError, TableFull
from proxy.limits import bounds
from proxy.shm import layout
from proxy.shm.arena import Arena, hash64

if not cython.compiled:
    from proxy.shm.little_endian import get_u32

FILE_KIND = b"profiles"
FILE_LAYOUT = (
    "stripe 64: lock op group member before; index 4; group 256: count key remotes; member 32"
)
_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
_LOCK_STRIPE_COUNT = 256
_LOCK_STRIPES_OFFSET = layout.HEADER_BYTES
_GROUP_INDEX_OFFSET = _LOCK_STRIPES_OFFSET + _LOCK_STRIPE_COUNT * layout.CACHE_LINE_BYTES
# The lock holder's intent record, stored after the stripe's lock.
_INTENT_OP_OFFSET = layout.LOCK_BYTES
_INTENT_GROUP_OFFSET = layout.LOCK_BYTES + 4
_INTENT_MEMBER_OFFSET = layout.LOCK_BYTES + 8
_INTENT_OLD_COUNT_OFFSET = layout.LOCK_BYTES + 12
_OP_ADD_DIALOG, _OP_REMOVE_DIALOG = 1, 2
# Layout of a group: its key and the counts reported by peer nodes.
_GROUP_BYTES = 256
_GROUP_GENERATION_OFFSET = 0
_DIALOG_COUNT_OFFSET = 4
_KEY_LENGTH_OFFSET = 8
_PROFILE_KEY_OFFSET = 16
_PEER_COUNTS_OFFSET = 144
_PEER_COUNT_BYTES = 16
_KEY_BYTES = bounds.PROFILE_KEY_BYTES
_MEMBER_SLOT_BYTES = 32  # size of a member slot
_MEMBER_GROUP_OFFSET = 0
_JOIN_TIME_OFFSET = 4
_DIALOG_HASH_OFFSET = 8
_DIALOG_ID_OFFSET = 16
_SLOT_RESERVED_BIT = 0x80000000
_MAX_GROUP_PROBES = 256  # slots probed for a group, starting at its hash
_MAX_MEMBER_PROBES = 128
_SCAN_SLOTS_PER_MEMBER = 50  # slots that `scan_members` scans per requested member
NO_GROUP = -1
# Exported for `ProfileCountTracker`, which scans all groups.
GROUP_INDEX_OFFSET = _GROUP_INDEX_OFFSET
GROUP_BYTES = _GROUP_BYTES
GROUP_GENERATION_OFFSET = _GROUP_GENERATION_OFFSET
DIALOG_COUNT_OFFSET = _DIALOG_COUNT_OFFSET


class ProfileTable:
    """The shared memory table that counts a node's dialogs per dialog profile, to enforce limits.

    A group is a profile with one value, such as the calls of one user, and its members are dialogs.
    Group keys and dialog IDs are bytes.
    """

    def __init__(self, arena: Arena, group_capacity: int, member_capacity: int, seed: int) -> None:
        self.arena = arena
        self.group_capacity = group_capacity
        self.member_capacity = member_capacity
        self.seed = seed
        self.groups_offset = _GROUP_INDEX_OFFSET + 4 * group_capacity
        self.members_offset = self.groups_offset + _GROUP_BYTES * group_capacity

    @staticmethod
    def create(path: str | None, groups: int, members: int, *, seed: int = 0) -> ProfileTable:
        """Create an empty table, rounding the sizes up; anonymous if `path` is None."""
        groups = _round_up_to_power_of_two(max(groups, _MAX_GROUP_PROBES))
        members = _round_up_to_power_of_two(max(members, _MAX_MEMBER_PROBES))
        size = _GROUP_INDEX_OFFSET + groups * (4 + _GROUP_BYTES) + members * _MEMBER_SLOT_BYTES
        arena = layout.allocate_shared_file(path, size)
        for stripe in range(_LOCK_STRIPE_COUNT):
            arena.init_lock(_LOCK_STRIPES_OFFSET + stripe * _CACHE_LINE_BYTES)
        layout.write_header(arena, FILE_KIND, FILE_LAYOUT, (groups, members), seed=seed)
        return ProfileTable(arena, groups, members, seed)

    @staticmethod
    def from_arena(arena: Arena) -> ProfileTable:
        """Attach to the dialog profile table in an existing shared memory mapping, without
        modifying it.
        """
        header = layout.read_header(arena, FILE_KIND, FILE_LAYOUT)
        groups, members = header.geometry[:2]
        layout.raise_if_header_mismatch(
            arena,
            _GROUP_INDEX_OFFSET + groups * (4 + _GROUP_BYTES) + members * _MEMBER_SLOT_BYTES
            != arena.size,
        )
        return ProfileTable(arena, groups, members, header.hash_seed)

    # -- atomic updates -----------------------------------------------------------------------

    def join(
        self,
        key: bytes,
        dialog_id: bytes,
        dialog_hash: int,
        limit: int,
        now: int,
        may_be_member: bool = False,
    ) -> bool:
        """Add a dialog to a dialog profile, unless that would exceed the profile's call limit.

        Return False if the group already has `limit` dialogs; a limit of 0 means unlimited. Call
        this once per dialog, or pass `may_be_member` so that an existing member is not added twice.
        TableFull and LockTimeout leave the table unchanged.
        """
        hash32 = self.hash_group_key(key)
        stripe_offset = self._lock_stripe(hash32)
        try:
            group = self._find_group(key, hash32)
            if group < 0:
                group = self._create_group(key, hash32)
            elif may_be_member and self._find_member(group, dialog_id) >= 0:
                return True
            group_offset = self.groups_offset + group * _GROUP_BYTES
            count = self.arena.u32(group_offset + _DIALOG_COUNT_OFFSET)
            if 0 < limit <= count + self._peer_count(group_offset, now):
                return False
            member = self._claim_member_slot(group, dialog_id)
            member_at = self.members_offset + member * _MEMBER_SLOT_BYTES
            self._write_intent(stripe_offset, _OP_ADD_DIALOG, group, member, count)
            self.arena.put_u32(member_at + _JOIN_TIME_OFFSET, now & _MASK32)
            self.arena.put_u32(member_at + _DIALOG_HASH_OFFSET, dialog_hash)
            self.arena.put(member_at + _DIALOG_ID_OFFSET, dialog_id)
            self.arena.put_u32(member_at + _MEMBER_GROUP_OFFSET, group + 1)  # commit point
            self.arena.put_u32(group_offset + _DIALOG_COUNT_OFFSET, count + 1)
            self.arena.put_u32(stripe_offset + _INTENT_OP_OFFSET, 0)
            return True
        finally:
            self.arena.unlock(stripe_offset)

    def remove_member(self, key: bytes, dialog_id: bytes, now: int) -> bool:
        """Remove a dialog from one profile value (`key`); return False if it was not in it."""
        hash32 = self.hash_group_key(key)
        stripe_offset = self._lock_stripe(hash32)
        try:
            group = self._find_group(key, hash32)
            if group < 0:
                return False
            member = self._find_member(group, dialog_id)
            if member < 0:
                return False
            self._remove_member_locked(stripe_offset, group, member, now)
            return True
        finally:
            self.arena.unlock(stripe_offset)

    def store_peer_count(
        self, key: bytes, node: int, incarnation: int, count: int, expires_at: int, now: int
    ) -> bool:
        """Store the number of dialogs that a peer node reports for the profile name and value
        `key`.

        Return False if the report predates that node's last restart, or if there is no room for
        another peer's count.
        """
        hash32 = self.hash_group_key(key)
        stripe_offset = self._lock_stripe(hash32)
        try:
            group = self._find_group(key, hash32)
            if group < 0:
                if count == 0:
                    return True
                group = self._create_group(key, hash32)
            offset = self._find_peer_slot(self.groups_offset + group * _GROUP_BYTES, node, now)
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
                self._release_if_empty(group, now)
            return True
        finally:
            self.arena.unlock(stripe_offset)

    # -- lock-free queries --------------------------------------------------------------------

    def member_count(self, key: bytes, now: int) -> int:
        """Return the number of dialogs on all nodes that have the profile name and value `key`."""
        hash32 = self.hash_group_key(key)
        while True:
            group = self._find_group(key, hash32)
            if group < 0:
                return 0
            group_offset = self.groups_offset + group * _GROUP_BYTES
            generation = self.arena.u32(group_offset + _GROUP_GENERATION_OFFSET)
            size = self.arena.u32(group_offset + _DIALOG_COUNT_OFFSET) + self._peer_count(
                group_offset, now
            )
            if self._find_group(key, hash32) == group and self.arena.is_unchanged(
                group_offset + _GROUP_GENERATION_OFFSET, generation
            ):
                return size

    def has_group(self, key: bytes) -> bool:
        """Return True if the table has an entry for a dialog profile with this value (`key`).

        The entry may exist because of local dialogs or because of a peer's count.
        """
        return self._find_group(key, self.hash_group_key(key)) >= 0

    def read_group_key(self, group: int) -> bytes:
        """Return the profile name and value stored at the index `group`, as one key.

        Return b"" while that entry is still being created.
        """
        return self._read_profile_key(self.groups_offset + group * _GROUP_BYTES)

    def counts_by_prefix(self, prefix: bytes, now: int) -> list[tuple[bytes, int, int]]:
        """Return the dialog counts of every profile value whose key starts with `prefix`.

        Each item is (key, number of dialogs on this node, number on peer nodes).
        """
        found: list[tuple[bytes, int, int]] = []
        for group in range(self.group_capacity):
            if self.arena.u32(_GROUP_INDEX_OFFSET + 4 * group) == 0:
                continue
            group_offset = self.groups_offset + group * _GROUP_BYTES
            key = self._read_profile_key(group_offset)
            if key and key.startswith(prefix):
                count = self.arena.u32(group_offset + _DIALOG_COUNT_OFFSET)
                found.append((key, count, self._peer_count(group_offset, now)))
        return found

    def list_members(self, key: bytes) -> list[bytes]:
        """Return the IDs of this node's dialogs that have the profile name and value `key`."""
        return [
            self.arena.copy(offset + _DIALOG_ID_OFFSET, 16) for offset in self._member_offsets(key)
        ]

    def list_dialog_hashes(self, key: bytes) -> list[int]:
        """Return the hashes that locate, in the dialog table, this node's dialogs with the profile
        name and value `key`.
        """
        return [
            self.arena.u32(offset + _DIALOG_HASH_OFFSET) for offset in self._member_offsets(key)
        ]

    def scan_members(
        self, cursor: int, limit: int
    ) -> tuple[list[tuple[int, bytes, bytes, int, int]], int]:
        """Return the next batch of dialog profile memberships and the cursor to continue at.

        Cursor 0 starts a scan and marks its end. Each item is (slot, profile key, dialog ID, dialog
        key hash, join time). The key is empty for a slot that is being assigned. A sparse table
        returns fewer than `limit` items, to bound the time spent scanning.
        """
        found: list[tuple[int, bytes, bytes, int, int]] = []
        member = cursor
        end = min(cursor + limit * _SCAN_SLOTS_PER_MEMBER, self.member_capacity)
        while member < end and len(found) < limit:
            offset = self.members_offset + member * _MEMBER_SLOT_BYTES
            owner = self.arena.u32(offset + _MEMBER_GROUP_OFFSET)
            if owner & _SLOT_RESERVED_BIT:
                found.append((member, b"", b"", 0, 0))
            elif 0 < owner <= self.group_capacity:
                key = self._read_profile_key(self.groups_offset + (owner - 1) * _GROUP_BYTES)
                dialog_id = self.arena.copy(offset + _DIALOG_ID_OFFSET, 16)
                dialog_hash = self.arena.u32(offset + _DIALOG_HASH_OFFSET)
                found.append(
                    (
                        member,
                        key,
                        dialog_id,
                        dialog_hash,
                        self.arena.u32(offset + _JOIN_TIME_OFFSET),
                    )
                )
            member += 1
        return found, member if member < self.member_capacity else 0

    def free_empty_groups(self, cursor: int, limit: int, now: int) -> int:
        """Free the entries of dialog profile values that no longer have any dialog.

        Such entries are left by a crash or by an expired peer count. `limit` entries are examined
        from `cursor` on, and the next cursor is returned. Updates that a crash interrupted are
        completed first, so that counts are corrected even in parts of the table that are not in
        use.
        """
        if cursor == 0:
            self._finish_interrupted_ops()
        group = cursor
        end = min(cursor + limit, self.group_capacity)
        while group < end:
            if self.arena.u32(_GROUP_INDEX_OFFSET + 4 * group):
                offset = self.groups_offset + group * _GROUP_BYTES
                if self.arena.u32(offset + _KEY_LENGTH_OFFSET) == 0 or (
                    self.arena.u32(offset + _DIALOG_COUNT_OFFSET) == 0
                    and self._peer_count(offset, now) == 0
                ):
                    self._free_group_if_empty(group, now)
            group += 1
        return group if group < self.group_capacity else 0

    # -- crash recovery -----------------------------------------------------------------------

    def _finish_interrupted_ops(self) -> None:
        """Finish the profile membership changes of processes that crashed while holding a lock.

        May raise LockTimeout.
        """
        for stripe in range(_LOCK_STRIPE_COUNT):
            if self.arena.u32(
                _LOCK_STRIPES_OFFSET + stripe * _CACHE_LINE_BYTES + _INTENT_OP_OFFSET
            ):
                self.arena.unlock(self._lock_stripe(stripe))

    def free_abandoned_slot(self, member: int) -> bool:
        """Free a profile membership slot that a crashed process reserved but never filled.

        Return True if the slot was freed.
        """
        offset = self.members_offset + member * _MEMBER_SLOT_BYTES
        owner = self.arena.u32(offset + _MEMBER_GROUP_OFFSET)
        if owner & _SLOT_RESERVED_BIT == 0:
            return False
        group = (owner & ~_SLOT_RESERVED_BIT) - 1
        if group >= self.group_capacity:
            return False
        stripe_offset = self._lock_stripe(self.arena.u32(_GROUP_INDEX_OFFSET + 4 * group))
        try:
            # A live claimer would hold this lock. If the group was reassigned, the claimer is dead
            # too.
            if self.arena.u32(offset + _MEMBER_GROUP_OFFSET) == owner:
                self.arena.put_u32(offset + _MEMBER_GROUP_OFFSET, 0)
                return True
            return False
        finally:
            self.arena.unlock(stripe_offset)

    def _free_group_if_empty(self, group: int, now: int) -> bool:
        """Free a dialog profile value's entry if it is empty or a crash left it incomplete.

        Return True if the entry was freed.
        """
        hash32 = self.arena.u32(_GROUP_INDEX_OFFSET + 4 * group)
        if hash32 == 0:
            return False
        stripe_offset = self._lock_stripe(hash32)
        try:
            if self.arena.u32(_GROUP_INDEX_OFFSET + 4 * group) != hash32:
                return False
            return self._release_if_empty(group, now)
        finally:
            self.arena.unlock(stripe_offset)

    # -- internals ----------------------------------------------------------------------------

    def hash_group_key(self, key: bytes) -> int:
        """Return the non-zero hash of a profile name and value, to select its slot and lock."""
        return (hash64(key, self.seed) & _MASK32) or 1

    def _lock_stripe(self, hash32: int) -> int:
        """Take the lock that protects the profile entries with this hash, and return its offset.

        If the previous holder crashed, its unfinished update is repaired first.
        """
        offset = _LOCK_STRIPES_OFFSET + (hash32 & (_LOCK_STRIPE_COUNT - 1)) * _CACHE_LINE_BYTES
        if self.arena.lock(offset):
            self._repair_stripe(offset)
            self.arena.mark_consistent(offset)
        return offset

    def _repair_stripe(self, stripe_offset: int) -> int:
        op = self.arena.u32(stripe_offset + _INTENT_OP_OFFSET)
        if op == 0:
            return 0
        group = self.arena.u32(stripe_offset + _INTENT_GROUP_OFFSET)
        before = self.arena.u32(stripe_offset + _INTENT_OLD_COUNT_OFFSET)
        offset = (
            self.members_offset
            + self.arena.u32(stripe_offset + _INTENT_MEMBER_OFFSET) * _MEMBER_SLOT_BYTES
        )
        owner = self.arena.u32(offset + _MEMBER_GROUP_OFFSET)
        is_member = owner == group + 1
        if op == _OP_ADD_DIALOG:
            if owner == _SLOT_RESERVED_BIT | (group + 1):
                self.arena.put_u32(offset + _MEMBER_GROUP_OFFSET, 0)
            count = before + is_member
        else:
            count = before - (not is_member)
        self.arena.put_u32(self.groups_offset + group * _GROUP_BYTES + _DIALOG_COUNT_OFFSET, count)
        self.arena.put_u32(stripe_offset + _INTENT_OP_OFFSET, 0)
        return 0

    def _write_intent(
        self, stripe_offset: int, op: int, group: int, member: int, old_count: int
    ) -> int:
        """Record that a dialog is about to be added to or removed from a profile, for crash
        recovery.

        If this process crashes midway, the next holder of the lock uses the record to correct the
        group's count. The operation code is written last, because it marks the record as valid.
        """
        self.arena.put_u32(stripe_offset + _INTENT_GROUP_OFFSET, group)
        self.arena.put_u32(stripe_offset + _INTENT_MEMBER_OFFSET, member)
        self.arena.put_u32(stripe_offset + _INTENT_OLD_COUNT_OFFSET, old_count)
        self.arena.put_u32(stripe_offset + _INTENT_OP_OFFSET, op)
        return 0

    def _remove_member_locked(self, stripe_offset: int, group: int, member: int, now: int) -> int:
        group_offset = self.groups_offset + group * _GROUP_BYTES
        # at least 1, even if the count is corrupt
        count = max(self.arena.u32(group_offset + _DIALOG_COUNT_OFFSET), 1)
        self._write_intent(stripe_offset, _OP_REMOVE_DIALOG, group, member, count)
        self.arena.put_u32(
            self.members_offset + member * _MEMBER_SLOT_BYTES + _MEMBER_GROUP_OFFSET, 0
        )  # commit point
        self.arena.put_u32(group_offset + _DIALOG_COUNT_OFFSET, count - 1)
        self.arena.put_u32(stripe_offset + _INTENT_OP_OFFSET, 0)
        if count == 1:
            self._release_if_empty(group, now)
        return 0

    def _member_offsets(self, key: bytes) -> list[int]:
        """Return the offsets of the slots that hold the dialogs of one profile value (`key`)."""
        group = self._find_group(key, self.hash_group_key(key))
        found: list[int] = []
        if group < 0:
            return found
        for member in range(self.member_capacity):
            offset = self.members_offset + member * _MEMBER_SLOT_BYTES
            if self.arena.u32(offset + _MEMBER_GROUP_OFFSET) == group + 1:
                found.append(offset)
        return found

    def _find_group(self, key: bytes, hash32: int) -> int:
        """Return the index of the table entry for the profile name and value `key`, or -1 if
        absent.
        """
        mask = self.group_capacity - 1
        first = hash32 & mask
        if self._group_has_key(first, key, hash32):
            return first
        # Freed entries leave no tombstones, so an absent key needs all probes. Copy them at once.
        before_wrap = min(_MAX_GROUP_PROBES, self.group_capacity - first)
        hashes = self.arena.copy(_GROUP_INDEX_OFFSET + 4 * first, 4 * before_wrap)
        if before_wrap < _MAX_GROUP_PROBES:
            hashes += self.arena.copy(_GROUP_INDEX_OFFSET, 4 * (_MAX_GROUP_PROBES - before_wrap))
        p = hashes
        for step in range(_MAX_GROUP_PROBES):
            if get_u32(p, 4 * step) == hash32 and self._group_has_key(
                first + step & mask, key, hash32
            ):
                return first + step & mask
        return NO_GROUP

    def _group_has_key(self, group: int, key: bytes, hash32: int) -> bool:
        """Return True if the table entry at the index `group` belongs to the dialog profile name
        and value `key`.
        """
        offset = self.groups_offset + group * _GROUP_BYTES
        return (
            self.arena.u32(_GROUP_INDEX_OFFSET + 4 * group) == hash32
            and self.arena.u32(offset + _KEY_LENGTH_OFFSET) == len(key)
            and self.arena.equals(offset + _PROFILE_KEY_OFFSET, key)
        )

    def _create_group(self, key: bytes, hash32: int) -> int:
        """Create the table entry for the profile name and value `key`, and return its index.

        The lock for the key's hash must be held.
        """
        if not 0 < len(key) <= _KEY_BYTES:
            raise ShmError(f"a profile with its value has 1 to {_KEY_BYTES} bytes")
        mask = self.group_capacity - 1
        for step in range(_MAX_GROUP_PROBES):
            group = (hash32 + step) & mask
            if self.arena.compare_swap_u32(_GROUP_INDEX_OFFSET + 4 * group, 0, hash32):
                offset = self.groups_offset + group * _GROUP_BYTES
                self.arena.put_u32(
                    offset + _GROUP_GENERATION_OFFSET,
                    (self.arena.u32(offset + _GROUP_GENERATION_OFFSET) + 1) & _MASK32,
                )
                self.arena.zero(offset + _DIALOG_COUNT_OFFSET, _GROUP_BYTES - _DIALOG_COUNT_OFFSET)
                self.arena.put(offset + _PROFILE_KEY_OFFSET, key)
                self.arena.put_u32(offset + _KEY_LENGTH_OFFSET, len(key))  # commit point
                return group
        raise TableFull(f"{self.arena.path} has no room for one more value of a profile")

    def _release_if_empty(self, group: int, now: int) -> bool:
        """Free the entry of a dialog profile value if no node has a dialog in it.

        Return True if it was freed. The lock for the entry must be held.
        """
        offset = self.groups_offset + group * _GROUP_BYTES
        if self.arena.u32(offset + _KEY_LENGTH_OFFSET) and (
            self.arena.u32(offset + _DIALOG_COUNT_OFFSET) or self._peer_count(offset, now)
        ):
            return False
        self.arena.put_u32(offset + _KEY_LENGTH_OFFSET, 0)
        self.arena.put_u32(_GROUP_INDEX_OFFSET + 4 * group, 0)
        return True

    def _claim_member_slot(self, group: int, dialog_id: bytes) -> int:
        """Reserve a slot for adding the dialog `dialog_id` to a profile value, and return its
        index.

        Raise TableFull if no slot is free.
        """
        if len(dialog_id) != 16:
            raise ShmError("the id of a dialog has 16 bytes")
        mask = self.member_capacity - 1
        first = hash64(dialog_id, self.seed ^ group)
        for step in range(_MAX_MEMBER_PROBES):
            member = (first + step) & mask
            offset = self.members_offset + member * _MEMBER_SLOT_BYTES + _MEMBER_GROUP_OFFSET
            # Read first: a read fault maps the neighbouring pages too, and a write fault does not.
            if self.arena.u32(offset) == 0 and self.arena.compare_swap_u32(
                offset, 0, _SLOT_RESERVED_BIT | (group + 1)
            ):
                return member
        raise TableFull(f"{self.arena.path} has no room for one more member")

    def _find_member(self, group: int, dialog_id: bytes) -> int:
        """Return the slot that records a dialog's membership in a profile value; -1 if none."""
        mask = self.member_capacity - 1
        first = hash64(dialog_id, self.seed ^ group)
        for step in range(_MAX_MEMBER_PROBES):
            member = (first + step) & mask
            offset = self.members_offset + member * _MEMBER_SLOT_BYTES
            if self.arena.u32(offset + _MEMBER_GROUP_OFFSET) == group + 1 and self.arena.equals(
                offset + _DIALOG_ID_OFFSET, dialog_id
            ):
                return member
        return -1

    def _peer_count(self, group_offset: int, now: int) -> int:
        """Return how many dialogs the peer nodes have reported for a profile value.

        Expired reports are ignored.
        """
        total = 0
        offset = group_offset + _PEER_COUNTS_OFFSET
        # a range with a variable step would not be compiled
        while offset < group_offset + _GROUP_BYTES:
            if self.arena.u32(offset + 12) > now:
                total += self.arena.u32(offset + 8)
            offset += _PEER_COUNT_BYTES
        return total

    def _find_peer_slot(self, group_offset: int, node: int, now: int) -> int:
        """Return the offset of the slot for a peer node's dialog count in a profile entry.

        Return 0 if all seven slots hold unexpired counts of other nodes.
        """
        free = 0
        for offset in range(
            group_offset + _PEER_COUNTS_OFFSET, group_offset + _GROUP_BYTES, _PEER_COUNT_BYTES
        ):
            if self.arena.u32(offset) == node:
                return offset
            if self.arena.u32(offset + 12) <= now:
                free = offset
        return free

    def _read_profile_key(self, group_offset: int) -> bytes:
        length = self.arena.u32(group_offset + _KEY_LENGTH_OFFSET)
        return (
            self.arena.copy(group_offset + _PROFILE_KEY_OFFSET, length)
            if length <= _KEY_BYTES
            else b""
        )


def _round_up_to_power_of_two(minimum: int) -> int:
    return 1 << (minimum - 1).bit_length()
