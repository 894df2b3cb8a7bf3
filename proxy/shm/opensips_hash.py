"""OpenSIPS' table hash, which is part of the row IDs in its database tables."""

from __future__ import annotations

import cython

from proxy.shm.hash_functions import fnv1a_slice

if not cython.compiled:
    from proxy.shm.little_endian import get_u64, immutable_copy, mutable_copy, put_u32

MASK32 = 0xFFFFFFFF
_MASK31 = 0x7FFFFFFF
_U32_TOP_BIT = 0x80000000
HASH_MULTIPLIER = 0x9E3779B1  # odd, so the multiplication is a bijection


def opensips_hash(data: bytes) -> int:
    """Return OpenSIPS' 32-bit `core_hash` of `data`."""
    p = data
    size = len(data)
    value = offset = 0
    while offset < size:
        word = 0
        end = offset + 4 if offset + 4 < size else size
        while offset < end:
            # char is signed in OpenSIPS
            word = (word << 8) + p[offset] - (p[offset] >> 7 << 8) & MASK32
            offset += 1
        value = value + (word ^ word >> 3) & MASK32
    return value + (value >> 11) + (value >> 13) + (value >> 23) & MASK32


def opensips_dialog_id(did: bytes, call_id: bytes, hash_table_size: int) -> bytes:
    """Convert the dialog ID `did` to a 16-byte ID whose first 8 bytes are an OpenSIPS `dlg_id`.

    One half of the `dlg_id` is the Call-ID's bucket in an OpenSIPS hash table with
    `hash_table_size` buckets. Its top bit is set, to distinguish this format from that of sipherd
    0.1.0.

    The other half is a 31-bit hash of `did`. A plain counter would not do, because two nodes with
    their own counters could write the same ID to one database table.
    """
    low = fnv1a_slice(did, 8, 14, 0) + get_u64(did, 0) * HASH_MULTIPLIER & _MASK31
    dialog_id = mutable_copy(did)
    put_u32(dialog_id, 0, low)
    put_u32(dialog_id, 4, opensips_hash(call_id) & hash_table_size - 1 | _U32_TOP_BIT)
    return immutable_copy(dialog_id)


def cluster_wide_dialog_id(local_dialog_id: bytes, cluster_wide_bits: int) -> bytes:
    """Return a variant of `local_dialog_id` on which all nodes that handle an INVITE agree.

    The low 31 bits of `local_dialog_id` are replaced by `cluster_wide_bits`, a number that is equal
    on all nodes. If two nodes handle the same INVITE, a lookup by this ID therefore finds the
    dialog record of either node. An ID that is not in OpenSIPS format is returned unchanged.
    """
    if not local_dialog_id[7] & 0x80:
        return local_dialog_id
    dialog_id = mutable_copy(local_dialog_id)
    put_u32(dialog_id, 0, cluster_wide_bits & _MASK31)
    return immutable_copy(dialog_id)
