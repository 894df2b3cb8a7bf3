"""Interface for validating and merging one table's records during replication."""

from __future__ import annotations

from proxy.errors import RestMissing


class RecordCodec:
    """Base class for the per-table record operations that replication needs."""

    def __init__(self) -> None:
        self.live = 0  # results of `RecordCodec.look`
        self.dead = 0
        self.mixed = False  # the last result of `joined` has parts of both records

    def names(self, key: bytes) -> bool:
        """Return True if `key` is a valid record key. Called for every record from a peer."""
        return len(key) > 0

    def sound(self, body: bytes) -> bool:
        """Return True if `body` is a valid record. Called first for every record from a peer."""
        raise NotImplementedError

    def newest(self, body: bytes) -> int:
        """Return the highest version in a record."""
        raise NotImplementedError

    def look(self, body: bytes) -> int:
        """Compute the 64-bit fingerprint sums of a record's live parts and of its tombstones.

        The results are stored in `RecordCodec.live` and `RecordCodec.dead`.
        """
        raise NotImplementedError

    def stamps(self, body: bytes) -> tuple[int, int]:
        """Return the fingerprint sums of a record's live parts and tombstones; 0 if it has none."""
        self.look(body)
        return self.live, self.dead

    def rest(self, body: bytes) -> int:
        """Return the hash of a record's static part, or 0 if the record is always sent in full.

        The static part is the data that most changes leave untouched.
        """
        return 0

    def brief(self, body: bytes, rest: int) -> bytes:
        """Return the delta record: `body` without its static part, for peers that have it."""
        return body

    def restored(self, body: bytes, ours: bytes | None) -> bytes | None:
        """Expand a delta record with the static part of `ours`; return None if that differs.

        A full record is returned unchanged.
        """
        return body

    def merge(self, ours: bytes, theirs: bytes) -> bytes:
        """Merge two records; return the object `ours` itself if `theirs` has nothing newer."""
        raise NotImplementedError

    def prune(self, body: bytes, me: int, now_s: int, grace_s: int, before: int) -> bytes | None:
        """Return a record without expired parts and tombstones below `before`, or None if empty."""
        raise NotImplementedError


def joined(
    form: RecordCodec, ours: bytes | None, theirs: bytes, horizon: tuple[int, int, int, int]
) -> bytes | None:
    """Merge a peer's record into the local one; return the result, or None if unchanged.

    An expired record is not added, but it still replaces an older one. Raise `RestMissing` for a
    delta record whose static part is not available.
    """
    whole = form.restored(theirs, ours)
    if whole is None:
        raise RestMissing("a peer sent a partial update of a record that is missing here")
    form.mixed = False
    if ours is None:
        me, now_s, grace_s, before = horizon
        return form.prune(whole, me, now_s, grace_s, before)
    merged = form.merge(ours, whole)
    if merged is ours:
        return None
    form.mixed = merged is not whole
    return merged
