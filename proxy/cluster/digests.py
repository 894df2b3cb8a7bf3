"""Anti-entropy digests: 4096 bucket checksums over all replicated records of this node.

A bucket's checksum covers the keys, live parts and tombstones of its records, in any order. Each
change costs one subtraction and one addition. Two nodes with equal checksums hold the same data; a
bucket whose checksums differ is sent in full.

Tombstones are included because a node that lacks one could bring the deleted record back. Nodes
discard tombstones at slightly different times, which briefly causes unnecessary transfers.

The hash of a key is the 64-bit FNV-1a of its bytes, started with the offset basis XOR
`mix64(table)`, and then mixed. Its low 12 bits select the bucket. All arithmetic is modulo 2^64.
`mix64(x)` is the MurmurHash3 finalizer:

    x ^= x >> 33; x *= 0xFF51AFD7ED558CCD; x ^= x >> 33; x *= 0xC4CEB9FE1A85EC53; x ^= x >> 33

Longer data (strings and bodies) is hashed as follows:

    h = 0xCBF29CE484222325 ^ length
    for each 8 bytes, as a number:  h = (h ^ number) * 0xFF51AFD7ED558CCD; h ^= h >> 32
    result = mix(h ^ the remaining bytes as a number, or 0 if none remain)

Fingerprints and checksums:

    binding       n = FNV-1a of its name (contact, or lower-case instance, 0, decimal reg-id)
                  mix(mix(version ^ n ^ mix(expires << 32 | CSeq)) ^ origin ^ n)
    other body    c = CRC-32 of the body; mix(mix(version ^ c) ^ origin ^ c)
    live, dead    sums of the fingerprints of a record's live parts and of its tombstones
    record        mix(hash ^ live ^ mix(dead)); 0 for an absent record
    bucket, root  sum over the bucket's records; sum over all buckets
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import cython

from proxy.cluster.fingerprints import FingerprintTable
from proxy.cluster.frames import Record
from proxy.shm.mixing import fnv1a, mix64
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.words import get_u64, put_u64

BUCKETS = 4096
CHECKSUMS_BYTES = 8 * BUCKETS
CHANGED = 1  # result of `AntiEntropyDigests.update_record`: the record has changed
SAME_STATIC_PART = 2  # it has changed, but its static part is the same as when it was last sent
_CHANGED = CHANGED
_SAME_STATIC_PART = SAME_STATIC_PART
_BUCKET_MASK = BUCKETS - 1
_U64_MASK = 0xFFFFFFFFFFFFFFFF  # a literal this large would be compiled to a Python int


def hash_bytes(data: bytes, start: int) -> int:
    """Return the mixed FNV-1a hash of `data`, seeded with `start`.

    The seed is mixed first, because FNV would otherwise treat it like a change of the first byte.
    """
    return mix64(fnv1a(data, mix64(start)))


def part_fingerprint(identity: int, version: int, origin: int) -> int:
    """Return the 64-bit fingerprint of one part of a record, which changes with its version."""
    return mix64(mix64(version ^ identity) ^ origin ^ identity)


def digest_bucket_index(table: int, key: bytes) -> int:
    """Return the index of the checksum bucket that covers the record with this table and key."""
    return hash_bytes(key, table) & _BUCKET_MASK


def _record_checksum(key_hash: int, live: int, dead: int) -> int:
    """Return a record's contribution to its bucket's checksum, or 0 for an absent record."""
    return mix64(key_hash ^ live ^ mix64(dead)) if live or dead else 0


class AntiEntropyDigests:
    """Checksums of this node's replicated records, used to find differences from a peer's data.

    Each record has fingerprints (hashes of its content). Records are grouped into buckets with one
    checksum each, so only the buckets that differ need to be transferred.
    """

    def __init__(self) -> None:
        self._sums = bytearray(CHECKSUMS_BYTES)  # little-endian
        self.root = 0
        self._live = FingerprintTable()
        self._dead: dict[int, int] = {}  # only of records with tombstones

    def update_record(self, table: int, key: bytes, live: int, dead: int, rest: int = 0) -> int:
        """Store a record's current fingerprints and update the checksum of its bucket.

        `live` and `dead` are the fingerprints of the record's live parts and of its tombstones;
        both are 0 if the record is gone. `rest` is the hash of the record's static part. Pass a
        nonzero value only for a state that is sent to every peer.

        Return 0 if nothing changed, `SAME_STATIC_PART` if the record changed but its static part
        did not, and `CHANGED` otherwise.
        """
        return self.update_by_hash(hash_bytes(key, table), live, dead, rest)

    def prefetch(self, name: int) -> int:
        """Prefetch the fingerprint entry for a key hash into the CPU cache."""
        self._live.prefetch(name)
        return 0

    def prefetch_records(self, records: Sequence[Record]) -> int:
        """Prefetch the fingerprint entries of records that are about to be updated."""
        for record in records:
            table, key, _ = record
            self._live.prefetch(hash_bytes(key, table))
        return 0

    def update_by_hash(self, name: int, live: int, dead: int, rest: int) -> int:
        """Store a record's current fingerprints and update the checksum of its bucket.

        `name` is the hash of the record's key. The other arguments and the result are those of
        `AntiEntropyDigests.update_record`.
        """
        stamps = self._live
        at = stamps.find_cell(name)
        old_live = stamps.fingerprint_in_cell(at)
        old_dead = self._dead.get(name, 0) if self._dead else 0
        if old_live == live and old_dead == dead:
            return 0
        found = _SAME_STATIC_PART if rest and stamps.static_hash_in_cell(at) == rest else _CHANGED
        stamps.write_cell(at, name, live, rest)
        if dead:
            self._dead[name] = dead
        elif old_dead:
            del self._dead[name]
        change = (
            _record_checksum(name, live, dead) - _record_checksum(name, old_live, old_dead)
        ) & _U64_MASK
        at = 8 * (name & _BUCKET_MASK)
        p = self._sums
        put_u64(p, at, (get_u64(p, at) + change) & _U64_MASK)
        self.root = (self.root + change) & _U64_MASK
        return found

    def is_record_unchanged(self, table: int, key: bytes, live: int, dead: int) -> bool:
        """Return True if a record's content is the same as when its checksum was last updated.

        `live` and `dead` are the current fingerprints of the record's live parts and of its
        tombstones.
        """
        name = hash_bytes(key, table)
        return self._live.get_fingerprint(name) == live and self._dead.get(name, 0) == dead

    def update_records(self, forms: Mapping[int, RecordCodec], records: Sequence[Record]) -> None:
        """Add records to this node's checksums without assuming that the peers have received them.

        The next change to such a record is therefore sent in full.
        """
        for record in records:
            table, key, body = record
            form = forms[table]
            form.compute_fingerprints(body)
            self.update_record(table, key, form.live_fingerprint, form.dead_fingerprint)

    @property
    def bucket_checksums(self) -> bytes:
        """The checksums of all buckets, as little-endian 64-bit integers."""
        return bytes(self._sums)

    @property
    def live_record_count(self) -> int:
        """The number of replicated records that hold data other than tombstones."""
        return self._live.count

    @property
    def tombstone_record_count(self) -> int:
        """The number of records that contain a tombstone."""
        return len(self._dead)

    def differing_buckets(self, sums: bytes) -> bytes:
        """Compare a peer's bucket checksums (`sums`) with this node's to find differences.

        Return one byte per bucket of records: 1 if the checksums differ, otherwise 0.
        """
        if len(sums) != CHECKSUMS_BYTES:
            raise ValueError(f"invalid checksum list of {len(sums)} bytes")
        p = self._sums
        q = sums
        found = bytearray(BUCKETS)
        to = found
        for bucket in range(BUCKETS):
            to[bucket] = get_u64(p, 8 * bucket) != get_u64(q, 8 * bucket)
        return bytes(found)

    def clear(self) -> None:
        """Reset all digests before a full rescan."""
        self._sums = bytearray(CHECKSUMS_BYTES)
        self.root = 0
        self._live = FingerprintTable()
        self._dead.clear()
