"""The replication codec that validates and merges script table records."""

from __future__ import annotations

from proxy.errors import CorruptRecord
from proxy.script_tables.record import FOR_EVER, decode, encode
from proxy.shm.mixing import hash_words
from proxy.versions.record_codec import RecordCodec


class ScriptCodec(RecordCodec):
    """Replication codec for script table records, which are sent in their stored form."""

    def sound(self, body: bytes) -> bool:
        """Return True if `body` decodes as a valid record."""
        try:
            decode(body)
        except CorruptRecord:
            return False
        return True

    def newest(self, body: bytes) -> int:
        """Return the highest version in the record."""
        return decode(body).newest

    def look(self, body: bytes) -> int:
        """Hash the record into `live`, or into `dead` if it is a tombstone; return 0."""
        stamp = hash_words(body, 0) or 1
        self.live, self.dead = (stamp, 0) if decode(body).parts else (0, stamp)
        return 0

    def merge(self, ours: bytes, theirs: bytes) -> bytes:
        """Merge two encoded records; return `ours` itself if `theirs` has nothing newer."""
        if ours == theirs:
            return ours
        merged = encode(decode(ours).merged(decode(theirs)))
        return ours if merged == ours else theirs if merged == theirs else merged

    def prune(self, body: bytes, me: int, now_s: int, grace_s: int, before: int) -> bytes | None:
        """Return `body`, or None if the record has expired and its grace period is over.

        The tombstone of a removed or replaced permanent value can be dropped once every node has
        it.
        """
        record = decode(body)
        if record.ends_ms == FOR_EVER and record.newest < before:
            record = record._replace(until_ms=0)
        return None if record.ends_ms + 1_000 * grace_s <= 1_000 * now_s else body
