"""Interface for validating and merging one table's records during replication."""

from __future__ import annotations

from proxy.errors import MissingDeltaBaseError


class RecordCodec:
    """Base class for the per-table record operations that replication needs."""

    def __init__(self) -> None:
        self.live_data_fingerprint = 0  # set by `compute_anti_entropy_checksums`
        self.tombstone_fingerprint = 0
        # the last result of `merge_peer_record` has parts of both records
        self.last_merge_mixed_local_and_peer = False

    def is_valid_key(self, key: bytes) -> bool:
        """Return True if `key` is a valid record key. Called for every record from a peer."""
        return len(key) > 0

    def is_valid_body(self, record_data: bytes) -> bool:
        """Return True if `record_data` is a valid record. Called first for every record from a peer."""
        raise NotImplementedError

    def highest_replication_version(self, record_data: bytes) -> int:
        """Return the highest replication version in an encoded record. A record can have several,
        for example one for each binding of an AoR.
        """
        raise NotImplementedError

    def compute_anti_entropy_checksums(self, record_data: bytes) -> int:
        """Compute the two 64-bit hashes by which nodes compare their copies of a record.

        The hash of the record's live data is stored in `RecordCodec.live_data_fingerprint`, and
        that of its tombstones (deletion markers) in `RecordCodec.tombstone_fingerprint`.
        """
        raise NotImplementedError

    def data_and_tombstone_checksums(self, record_data: bytes) -> tuple[int, int]:
        """Return the two hashes by which nodes compare their copies of a record.

        The first covers the record's live data and the second its tombstones (deletion markers).
        Each is 0 if the record has no such part.
        """
        self.compute_anti_entropy_checksums(record_data)
        return self.live_data_fingerprint, self.tombstone_fingerprint

    def hash_static_fields(self, record_data: bytes) -> int:
        """Return a hash of a record's static part, the data that most changes leave untouched.

        Delta replication sends this hash in place of the static part. Return 0 if the record is
        always sent in full.
        """
        return 0

    def encode_delta(self, record_data: bytes, static_fields_hash: int) -> bytes:
        """Return a shortened form of a changed record, to reduce replication traffic.

        It omits the record's static part, the data that most changes leave untouched, and carries
        that part's hash instead. Only peers that already have the static part can use it.
        """
        return record_data

    def rebuild_record_from_delta(self, record_data: bytes, local_record: bytes | None) -> bytes | None:
        """Rebuild a full record from a peer's delta record and the local record.

        A delta record omits the static part, the data that most changes leave untouched. Return
        None if the local static part differs from the peer's. A full record is returned unchanged.
        """
        return record_data

    def merge(self, local: bytes, remote: bytes) -> bytes:
        """Merge a peer's record `remote` into the local record `local` and return the result.

        If the peer has nothing newer, the `local` object itself is returned.
        """
        raise NotImplementedError

    def copy_without_expired_entries(
        self, record_data: bytes, local_node_id: int, now_s: int, grace_s: int, tombstone_cutoff: int
    ) -> bytes | None:
        """Return a copy of a record without its expired entries, such as the expired bindings of an
        AoR. Return None if no entry is left.

        An entry from another node than `local_node_id` is kept for `grace_s` seconds after its
        expiry, because that node's clock may differ. Tombstones (deletion markers) with versions
        below `tombstone_cutoff` are removed too.
        """
        raise NotImplementedError


def merge_peer_record(
    codec: RecordCodec, local: bytes | None, remote: bytes, expiry_cutoffs: tuple[int, int, int, int]
) -> bytes | None:
    """Merge the record `remote`, received from a peer, into the local record `local`. Return the
    record to store, or None if there is nothing to store.

    If there is no local record, the expired parts of the peer's record are dropped, according to
    `expiry_cutoffs` (see `SharedClusterState.expiry_cutoffs`). If there is one, even expired data
    from the peer replaces older local data.

    Raise `MissingDeltaBaseError` if `remote` is a delta record and `local` lacks the data
    that the delta omits.
    """
    expanded = codec.rebuild_record_from_delta(remote, local)
    if expanded is None:
        raise MissingDeltaBaseError("a peer sent a partial update of a record that is missing here")
    codec.last_merge_mixed_local_and_peer = False
    if local is None:
        local_node_id, now_s, grace_s, tombstone_cutoff = expiry_cutoffs
        return codec.copy_without_expired_entries(expanded, local_node_id, now_s, grace_s, tombstone_cutoff)
    merged = codec.merge(local, expanded)
    if merged is local:
        return None
    codec.last_merge_mixed_local_and_peer = merged is not expanded
    return merged
