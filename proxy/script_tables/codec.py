"""The replication codec that validates and merges script table records."""

from __future__ import annotations

from proxy.errors import CorruptRecord
from proxy.script_tables.record import NEVER_EXPIRES, decode_script_table_record, encode_script_table_record
from proxy.shm.hash_functions import hash_64bit_words
from proxy.versions.record_codec import RecordCodec


class KeyValueRecordCodec(RecordCodec):
    """The codec that validates and merges the records of policies' key-value tables (script tables) for replication."""

    def is_valid_body(self, record_data: bytes) -> bool:
        """Return True if `record_data` is a valid encoded record of a script table (a policy's key-value table)."""
        try:
            decode_script_table_record(record_data)
        except CorruptRecord:
            return False
        return True

    def highest_replication_version(self, record_data: bytes) -> int:
        """Return the highest replication version in the encoded script table record."""
        return decode_script_table_record(record_data).newest_version

    def compute_anti_entropy_checksums(self, record_data: bytes) -> int:
        """Compute the fingerprint of a script table record, which nodes use to compare data.

        The result is stored in `live_data_fingerprint`, or in `tombstone_fingerprint` if the record
        is a tombstone. The return value is always 0.
        """
        fingerprint = hash_64bit_words(record_data, 0) or 1
        self.live_data_fingerprint, self.tombstone_fingerprint = (
            (fingerprint, 0) if decode_script_table_record(record_data).node_values else (0, fingerprint)
        )
        return 0

    def merge(self, local: bytes, remote: bytes) -> bytes:
        """Merge this node's and a peer's encoded copies of one script table record. Return `local`
        itself if `remote` has nothing newer.
        """
        if local == remote:
            return local
        merged = encode_script_table_record(
            decode_script_table_record(local).merged_with(decode_script_table_record(remote))
        )
        return local if merged == local else remote if merged == remote else merged

    def copy_without_expired_entries(
        self, record_data: bytes, local_node_id: int, now_s: int, grace_s: int, tombstone_cutoff: int
    ) -> bytes | None:
        """Return the encoded script table record unchanged, or None if it expired at least `grace_s` seconds ago.

        A removed or replaced permanent value leaves a deletion marker, kept until every node has
        it.
        """
        record = decode_script_table_record(record_data)
        expires_at_ms = record.expires_at_ms
        if expires_at_ms == NEVER_EXPIRES and record.newest_version < tombstone_cutoff:
            expires_at_ms = record.latest_expiry_ms(0)
        return None if expires_at_ms + 1_000 * grace_s <= 1_000 * now_s else record_data
