"""Detect which dialog profile counts have changed on this node since the last check.

Absolute counts are sent to peer nodes several times a second. Most do not change, so finding the
changed ones must be cheap.

From offset 4096, the profile file holds 256 stripes of 64 bytes, a u32 hash per group (0: free),
groups of 256 bytes and members of 32 bytes:

- Stripe: the lock; at 48, the holder's intent record: u32 operation, u32 group, u32 member, u32
  previous member count.
- Group: u32 generation, u32 member count, u32 key length; at 16, the key; at 144, seven times u32
  node, incarnation, count and expiry.
- Member: u32 group + 1 (0: free; bit 31: being reassigned), u32 join time, u32 hash of the dialog
  key; at 16, the dialog ID.

A group (or entry) is one profile value. Its hash determines its possible slots and stripe lock. A
member can be in any of 128 slots, chosen by the hash of its dialog ID. The first word of the member
slot is authoritative, and the group's count is derived from it. Before changing either, the lock
holder records the slot and the previous count.

Recovery after a crash:

- While creating a group, before its key length is stored: the timekeeper frees the group.
- Between claiming a slot and writing the intent record: the timekeeper frees the slot.
- Between the intent record and the count update: the next lock holder checks the slot and corrects
  the count.

The file is rebuilt from the live dialogs at every start, so a damaged file never needs to be
recovered.
"""

from __future__ import annotations

import cython

from proxy.shm.profile_table import (
    DIALOG_COUNT_OFFSET,
    ENTRY_REUSE_COUNT_OFFSET,
    KEY_HASH_ARRAY_OFFSET,
    PROFILE_ENTRY_BYTES,
    DialogProfileTable,
)

if not cython.compiled:
    from proxy.shm.little_endian import get_u32, put_u32

_PROFILE_ENTRY_HASHES_OFFSET = KEY_HASH_ARRAY_OFFSET
_PROFILE_ENTRY_BYTES = PROFILE_ENTRY_BYTES
_PROFILE_ENTRY_GENERATION_OFFSET = ENTRY_REUSE_COUNT_OFFSET
_DIALOG_COUNT_OFFSET = DIALOG_COUNT_OFFSET


class DialogProfileCountChangeDetector:
    """Detector of changes in this node's dialog profile counts, which are sent to peer nodes.

    It remembers how many dialogs each profile value had when `changed_dialog_counts` last ran.
    """

    def __init__(self, profile_table: DialogProfileTable) -> None:
        self.profile_table = profile_table
        # generation and dialog count of each profile entry
        self.previous_dialog_counts = bytearray(8 * profile_table.profile_entry_capacity)
        self.profile_key_by_entry_index: dict[int, bytes] = {}  # keys of the groups that had members
        self.used_profile_entry_count = 0  # groups in use, with local or remote members

    def changed_dialog_counts(self) -> dict[bytes, int]:
        """Return the dialog profile counts of this node that have changed since the last check.

        The result maps each profile key (name and value) to its current number of dialogs.
        """
        table = self.profile_table
        p = self.previous_dialog_counts
        changes: dict[bytes, int] = {}
        removed_keys: list[bytes] = []
        used_count = 0
        for group in range(table.profile_entry_capacity):
            generation = count = 0
            if table.arena.u32(_PROFILE_ENTRY_HASHES_OFFSET + 4 * group):
                used_count += 1
                offset = table.profile_entries_offset + group * _PROFILE_ENTRY_BYTES
                generation = table.arena.u32(offset + _PROFILE_ENTRY_GENERATION_OFFSET)
                count = table.arena.u32(offset + _DIALOG_COUNT_OFFSET)
            previous_count = get_u32(p, 8 * group + 4)
            if count == previous_count and (count == 0 or generation == get_u32(p, 8 * group)):
                continue
            if previous_count:
                removed_keys.append(self.profile_key_by_entry_index.pop(group))
            if count:
                key = table.read_entry_key(group)
                if not key or table.arena.u32(offset + _PROFILE_ENTRY_GENERATION_OFFSET) != generation:
                    count = 0  # the group is being reassigned; check it next time
                else:
                    self.profile_key_by_entry_index[group] = key
                    changes[key] = count
            put_u32(p, 8 * group, generation)
            put_u32(p, 8 * group + 4, count)
        self.used_profile_entry_count = used_count
        for key in removed_keys:
            changes.setdefault(key, 0)
        return changes
