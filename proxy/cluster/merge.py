"""Last-writer-wins merging of replicated records that are always replaced as a whole (rule R11 in ARCHITECTURE.md).

A body is a 16-byte header followed by the payload. The header is: u64 version, u16 origin node, u8
flags, u8 zero, u32 expiry time in seconds (0 = never).

The higher version wins, then the higher origin, then a tombstone, then the higher bytes. Every node
therefore picks the same winner regardless of arrival order. `proxy/registrar/replica_merge.py` does
the same for each binding of an AoR.
"""

from __future__ import annotations

from struct import Struct
from zlib import crc32

from proxy.cluster.digests import compute_entry_checksum
from proxy.versions.record_codec import RecordCodec

RECORD_HEADER_STRUCT = Struct("<QHBBI")
RECORD_HEADER_BYTES = 16
TOMBSTONE_FLAG = 1


def encode_non_tombstone_record(version: int, origin_node_id: int, payload: bytes, expires_at_s: int = 0) -> bytes:
    """Encode a replicated record that holds data, as opposed to a deletion marker. `origin_node_id`
    is the ID of the writing node. `expires_at_s` is the expiry time in Unix seconds, or 0 for
    never.
    """
    return RECORD_HEADER_STRUCT.pack(version, origin_node_id, 0, 0, expires_at_s) + payload


def encode_tombstone(version: int, origin: int) -> bytes:
    """Encode the deletion marker (tombstone) that replaces a removed record. `version` is the
    version of the removal, and `origin` is the ID of the node that made it.
    """
    return RECORD_HEADER_STRUCT.pack(version, origin, TOMBSTONE_FLAG, 0, 0)


def strip_version_header(record_data: bytes) -> bytes | None:
    """Return the data of an encoded replicated record without its version header. Return None if
    the record is a deletion marker (tombstone).
    """
    return None if record_data[10] & TOMBSTONE_FLAG else record_data[RECORD_HEADER_BYTES:]


class LastWriterWinsCodec(RecordCodec):
    """Validates and merges replicated records that are always replaced as a whole. Of two copies,
    the one that was written last wins.
    """

    def is_valid_body(self, record_data: bytes) -> bool:
        """Return True if an encoded replicated record has a complete header with a version and an
        origin node. A tombstone must also have no payload.
        """
        if len(record_data) < RECORD_HEADER_BYTES:
            return False
        version, origin, flags, _, _ = RECORD_HEADER_STRUCT.unpack_from(record_data)
        return version > 0 and origin > 0 and (not flags & TOMBSTONE_FLAG or len(record_data) == RECORD_HEADER_BYTES)

    def highest_replication_version(self, record_data: bytes) -> int:
        """Return the version stamp in the header of a replicated record's body."""
        version: int = RECORD_HEADER_STRUCT.unpack_from(record_data)[0]
        return version

    def compute_anti_entropy_checksums(self, record_data: bytes) -> int:
        """Compute the fingerprint of a record body, which nodes use to compare their data.

        The result is stored in `RecordCodec.live_data_fingerprint`, or in
        `RecordCodec.tombstone_fingerprint` if the body is a tombstone.
        """
        version, origin, flags, _, _ = RECORD_HEADER_STRUCT.unpack_from(record_data)
        fingerprint = compute_entry_checksum(crc32(record_data), version, origin)
        self.live_data_fingerprint, self.tombstone_fingerprint = (
            (0, fingerprint) if flags & TOMBSTONE_FLAG else (fingerprint, 0)
        )
        return 0

    def merge(self, local: bytes, remote: bytes) -> bytes:
        """Return the newer of a local record body (`local`) and a peer's (`remote`).

        The higher version wins. Ties go to the higher origin node, then to a tombstone, then to the
        higher bytes. If the bodies are equal, the `local` object is returned.
        """
        return remote if _merge_sort_key(remote) > _merge_sort_key(local) else local

    def copy_without_expired_entries(
        self, record_data: bytes, local_node_id: int, now_s: int, grace_s: int, tombstone_cutoff: int
    ) -> bytes | None:
        """Return None if a replicated record can be deleted; otherwise return `record_data` unchanged.

        A tombstone can be deleted if its version is below `tombstone_cutoff`. Any other record can
        be deleted once it has expired. A record that another node wrote is kept for `grace_s` extra
        seconds.
        """
        version, origin, flags, _, expires = RECORD_HEADER_STRUCT.unpack_from(record_data)
        if flags & TOMBSTONE_FLAG:
            return None if version < tombstone_cutoff else record_data
        if expires and expires + (0 if origin == local_node_id else grace_s) <= now_s:
            return None
        return record_data


def _merge_sort_key(body: bytes) -> tuple[int, int, int, bytes]:
    version, origin, flags, _, _ = RECORD_HEADER_STRUCT.unpack_from(body)
    return version, origin, flags & TOMBSTONE_FLAG, body
