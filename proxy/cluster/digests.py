"""Checksums over this node's replicated records, in 4096 hash buckets, which nodes compare to find
differences (anti-entropy).

A bucket's checksum covers the keys, live parts and tombstones of its records, in any order. Each
change costs one subtraction and one addition. Two nodes with equal checksums hold the same data; a
bucket whose checksums differ is sent in full.

Tombstones are included because a node that lacks one could bring the deleted record back. Nodes
discard tombstones at slightly different times, which briefly causes unnecessary transfers.

The hash of a key is the 64-bit FNV-1a of its bytes, started with the offset basis XOR
`mix64(table)`, and then mixed. Its low 12 bits select the bucket. All arithmetic is modulo 2^64.
`mix64(x)`, written `mix` below, is the MurmurHash3 finalizer:

    x ^= x >> 33; x *= 0xFF51AFD7ED558CCD; x ^= x >> 33; x *= 0xC4CEB9FE1A85EC53; x ^= x >> 33

Longer data (strings and bodies) is hashed as follows:

    h = 0xCBF29CE484222325 ^ length
    for each 8 bytes, as a number:  h = (h ^ number) * 0xFF51AFD7ED558CCD; h ^= h >> 32
    result = mix(h ^ the remaining bytes as a number, or 0 if none remain)

Fingerprints and checksums:

    binding       n = FNV-1a of its name (contact, or lower-case instance, 0, decimal reg-id)
                  mix(mix(version ^ n ^ mix(expires << 32 | CSeq)) ^ origin ^ n)
    other body    c = CRC-32 of the body; mix(mix(version ^ c) ^ origin ^ c)
    live, dead    sum of the fingerprints of a record's current data; same for its tombstones
    record        mix(hash ^ live ^ mix(dead)); 0 for an absent record
    bucket, root  sum over the bucket's records; sum over all buckets
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import cython

from proxy.cluster.content_hashes import RecordContentHashTable
from proxy.cluster.frames import ReplicatedRecord
from proxy.shm.hash_functions import fnv1a, mix64
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.little_endian import get_u64, put_u64

CHECKSUM_BUCKET_COUNT = 4096
BUCKET_CHECKSUM_ARRAY_BYTES = 8 * CHECKSUM_BUCKET_COUNT
UPDATE_RESULT_CHANGED = 1  # result of `AntiEntropyDigests.update_record_hashes`: the record has changed
# the record has changed, but its static part is the same as when it was last sent
UPDATE_RESULT_DELTA_SUFFICES = 2
_UPDATE_RESULT_CHANGED = UPDATE_RESULT_CHANGED
_UPDATE_RESULT_DELTA_SUFFICES = UPDATE_RESULT_DELTA_SUFFICES
_BUCKET_INDEX_MASK = CHECKSUM_BUCKET_COUNT - 1
_U64_MASK = 0xFFFFFFFFFFFFFFFF  # a literal this large would be compiled to a Python int


def hash_bytes(data: bytes, seed: int) -> int:
    """Return the mixed FNV-1a hash of `data`, seeded with `seed`.

    The seed is mixed first, because FNV would otherwise treat it like a change of the first byte.
    """
    return mix64(fnv1a(data, mix64(seed)))


def compute_entry_checksum(entry_id_hash: int, version: int, origin_node: int) -> int:
    """Return a 64-bit hash of one part of a replicated record, such as one binding of an AoR.

    The hash changes whenever the part gets a new version, so nodes can use it to compare their
    data. `entry_id_hash` is a hash that identifies the part, and `origin_node` is the ID of the
    node that wrote this version.
    """
    return mix64(mix64(version ^ entry_id_hash) ^ origin_node ^ entry_id_hash)


def digest_bucket_index(table: int, key: bytes) -> int:
    """Return the index of the checksum bucket that covers the record with this table and key."""
    return hash_bytes(key, table) & _BUCKET_INDEX_MASK


def _record_checksum(key_hash: int, live_data_hash: int, tombstone_hash: int) -> int:
    """Return the checksum of one replicated record, or 0 if the record does not exist. The checksum
    of a bucket of records is the sum of these values.
    """
    return mix64(key_hash ^ live_data_hash ^ mix64(tombstone_hash)) if live_data_hash or tombstone_hash else 0


class AntiEntropyDigests:
    """Checksums of this node's replicated records, used to find differences from a peer's data.

    Each record has fingerprints (hashes of its content). Records are grouped into buckets with one
    checksum each, so only the buckets that differ need to be transferred.
    """

    def __init__(self) -> None:
        self._bucket_checksums = bytearray(BUCKET_CHECKSUM_ARRAY_BYTES)  # little-endian
        self.root_digest = 0
        self._live_record_fingerprints = RecordContentHashTable()
        self._tombstone_fingerprints: dict[int, int] = {}  # only of records with tombstones

    def update_record_hashes(
        self, table: int, key: bytes, live_data_hash: int, tombstone_hash: int, static_fields_hash: int = 0
    ) -> int:
        """Store the hashes of a replicated record's content and update the checksum of its bucket.

        `live_data_hash` covers the record's live data and `tombstone_hash` its deletion markers;
        both are 0 if the record no longer exists. `static_fields_hash` covers the fields that
        rarely change. While it stays the same, a change can be replicated as a delta. A peer needs
        the previous state for that, so pass a nonzero `static_fields_hash` only if this state is
        sent to every peer.

        Return 0 if nothing changed, `UPDATE_RESULT_DELTA_SUFFICES` if the record changed but
        `static_fields_hash` did not, and `UPDATE_RESULT_CHANGED` otherwise.
        """
        return self.update_record_hashes_by_key_hash(
            hash_bytes(key, table), live_data_hash, tombstone_hash, static_fields_hash
        )

    def prefetch_record_hash_into_cpu_cache(self, key_hash: int) -> int:
        """Prefetch the stored content hash of the record with this key hash into the CPU cache."""
        self._live_record_fingerprints.prefetch(key_hash)
        return 0

    def prefetch_record_hashes(self, records: Sequence[ReplicatedRecord]) -> int:
        """Prefetch the stored content hashes of records into the CPU cache before an update."""
        for record in records:
            table, key, _ = record
            self._live_record_fingerprints.prefetch(hash_bytes(key, table))
        return 0

    def update_record_hashes_by_key_hash(
        self, key_hash: int, live_data_hash: int, tombstone_hash: int, static_fields_hash: int
    ) -> int:
        """Store the hashes of a replicated record's content and update the checksum of its bucket.

        `key_hash` identifies the record. `live_data_hash` covers its live data, `tombstone_hash`
        its deletion markers and `static_fields_hash` the fields that rarely change.

        Return 0 if nothing changed. See `AntiEntropyDigests.update_record_hashes` for the other
        results and for when to pass `static_fields_hash`.
        """
        live_table = self._live_record_fingerprints
        offset = live_table.find_entry_offset(key_hash)
        old_live = live_table.content_hash_at_offset(offset)
        old_tombstones = self._tombstone_fingerprints.get(key_hash, 0) if self._tombstone_fingerprints else 0
        if old_live == live_data_hash and old_tombstones == tombstone_hash:
            return 0
        change_kind = (
            _UPDATE_RESULT_DELTA_SUFFICES
            if static_fields_hash and live_table.static_fields_hash_at_offset(offset) == static_fields_hash
            else _UPDATE_RESULT_CHANGED
        )
        live_table.write_entry(offset, key_hash, live_data_hash, static_fields_hash)
        if tombstone_hash:
            self._tombstone_fingerprints[key_hash] = tombstone_hash
        elif old_tombstones:
            del self._tombstone_fingerprints[key_hash]
        change = (
            _record_checksum(key_hash, live_data_hash, tombstone_hash)
            - _record_checksum(key_hash, old_live, old_tombstones)
        ) & _U64_MASK
        offset = 8 * (key_hash & _BUCKET_INDEX_MASK)
        p = self._bucket_checksums
        put_u64(p, offset, (get_u64(p, offset) + change) & _U64_MASK)
        self.root_digest = (self.root_digest + change) & _U64_MASK
        return change_kind

    def is_record_unchanged(self, table: int, key: bytes, live_data_hash: int, tombstone_hash: int) -> bool:
        """Return True if a record's content is the same as when its checksum was last updated.

        `live_data_hash` and `tombstone_hash` are the current hashes of the record's live data and
        of its deletion markers.
        """
        key_hash = hash_bytes(key, table)
        return (
            self._live_record_fingerprints.get_content_hash(key_hash) == live_data_hash
            and self._tombstone_fingerprints.get(key_hash, 0) == tombstone_hash
        )

    def update_checksums_of_records(
        self, codecs: Mapping[int, RecordCodec], records: Sequence[ReplicatedRecord]
    ) -> None:
        """Include `records` in the checksums that this node compares with its peers.

        `codecs` maps each table ID to the object that hashes its records.

        The records are not sent, so the peers may not have them. The next change to one of them is
        therefore sent as a full record rather than a delta.
        """
        for record in records:
            table, key, body = record
            codec = codecs[table]
            codec.compute_anti_entropy_checksums(body)
            self.update_record_hashes(table, key, codec.live_data_fingerprint, codec.tombstone_fingerprint)

    @property
    def bucket_checksums(self) -> bytes:
        """The checksum of each bucket (group) of replicated records, packed as little-endian 64-bit integers."""
        return bytes(self._bucket_checksums)

    @property
    def live_record_count(self) -> int:
        """The number of replicated records that hold live data, not only deletion markers (tombstones)."""
        return self._live_record_fingerprints.used_entry_count

    @property
    def tombstone_record_count(self) -> int:
        """The number of replicated records that contain a tombstone (deletion marker)."""
        return len(self._tombstone_fingerprints)

    def differing_buckets(self, peer_checksums: bytes) -> bytes:
        """Compare a peer's bucket checksums (`peer_checksums`) with this node's to find differences.

        Return one byte per bucket of records: 1 if the checksums differ, otherwise 0.
        """
        if len(peer_checksums) != BUCKET_CHECKSUM_ARRAY_BYTES:
            raise ValueError(f"invalid checksum list of {len(peer_checksums)} bytes")
        p = self._bucket_checksums
        q = peer_checksums
        differences = bytearray(CHECKSUM_BUCKET_COUNT)
        out = differences
        for bucket in range(CHECKSUM_BUCKET_COUNT):
            out[bucket] = get_u64(p, 8 * bucket) != get_u64(q, 8 * bucket)
        return bytes(differences)

    def clear(self) -> None:
        """Discard all record hashes and bucket checksums before a full table rescan."""
        self._bucket_checksums = bytearray(BUCKET_CHECKSUM_ARRAY_BYTES)
        self.root_digest = 0
        self._live_record_fingerprints = RecordContentHashTable()
        self._tombstone_fingerprints.clear()
