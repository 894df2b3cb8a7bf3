"""The record format of script tables: a text or number that nodes can merge in any order.

A record is a list of parts, each written by one node. A text value is that of the newest part. A
number is the sum of all parts, so concurrent increments on different nodes are not lost. Only the
node that created a part changes it, and each part expires on its own. Setting or removing a key
sets a cutoff that invalidates all older parts. The tombstone of a removed record lives as long as
the record would have.

Layout, by byte offset:

- 0: u64 version and u16 node of the cutoff; parts up to the cutoff are invalid
- 10: u16 number of parts
- 12: u64 wall-clock ms until which the cutoff must be kept
- 20: the parts in version order. Each has u64 creation version, u16 node, u16 text length (65535
  for a number), u32 change count, u64 expiry in wall-clock ms, then the text or an i64.
"""

from __future__ import annotations

import re
from struct import Struct
from typing import Final, NamedTuple

from proxy.errors import CorruptRecord
from proxy.limits.bounds import MAX_SCRIPT_NUMBER, MAX_SCRIPT_RECORD_PARTS, SCRIPT_VALUE_BYTES

Value = bytes | int
NodeVersion = tuple[int, int]  # (version, node ID)

NEVER_EXPIRES: Final = 0xFFFF_FFFF_FFFF_FFFF
_HEAD: Final = Struct("<QHHQ")
_PART: Final = Struct("<QHHIQ")
_NUMBER: Final = Struct("<q")
_INTEGER_PATTERN: Final = re.compile(rb"-?[0-9]{1,18}")
_IS_NUMBER: Final = 0xFFFF


class RecordPart(NamedTuple):
    """The part of a script table value that one node has written.

    A counter is the sum of its parts, so concurrent increments on different nodes are not lost. A
    text value is that of the newest part.
    """

    created_version: NodeVersion
    change_count: int
    expires_at_ms: int
    value: Value

    @property
    def is_number(self) -> bool:
        """True if the value is an integer rather than a text."""
        return isinstance(self.value, int)

    @property
    def merge_key(self) -> tuple[int, int, bool, Value]:
        """The sort key that decides between two nodes' copies of this part (higher wins)."""
        return self.change_count, self.expires_at_ms, self.is_number, self.value


class ScriptRecord(NamedTuple):
    """The replicated state of one key in a script table."""

    invalid_up_to_version: NodeVersion = (0, 0)
    invalidation_expires_at_ms: int = 0
    parts: tuple[RecordPart, ...] = ()

    @property
    def newest_version(self) -> int:
        """The highest version in the record."""
        return (self.parts[-1].created_version if self.parts else self.invalid_up_to_version)[0]

    @property
    def expires_at_ms(self) -> int:
        """The wall-clock time in ms after which the whole record can be discarded.

        By then every value in it has expired, and so has the marker that invalidates older values.
        """
        return max((self.invalidation_expires_at_ms, *(part.expires_at_ms for part in self.parts)))

    def value(self, now_ms: int) -> Value | None:
        """Return the record's current value, or None if it was removed or has expired.

        The value of a text record is the newest text. The value of a counter is the sum of the
        numbers written by all nodes.
        """
        live = self.live_parts(now_ms)
        if not live:
            return None
        last = live[-1].value
        if isinstance(last, bytes):
            return last
        return sum(part.value for part in live if isinstance(part.value, int))

    def live_parts(self, now_ms: int) -> list[RecordPart]:
        """Return the unexpired values that the individual nodes wrote to this record."""
        return [part for part in self.parts if part.expires_at_ms > now_ms]

    def with_value(
        self, value: Value, ends_ms: int, mark: NodeVersion, now_ms: int
    ) -> ScriptRecord:
        """Return a copy of the record whose value is `value`, replacing what any node wrote before.

        `ends_ms` is the expiry time, and `mark` is the version and node ID of this write.
        """
        part = RecordPart(mark, 1, ends_ms, value)
        return self.as_tombstone((mark[0], mark[1] - 1), now_ms)._replace(parts=(part,))

    def as_tombstone(self, mark: NodeVersion, now_ms: int) -> ScriptRecord:
        """Return a deletion marker (tombstone) for this record.

        When merged with another node's copy, it invalidates all values written up to `mark`, a pair
        of version and node ID.
        """
        until_ms = max(
            (
                self.invalidation_expires_at_ms,
                *(part.expires_at_ms for part in self.live_parts(now_ms)),
            )
        )
        return ScriptRecord(mark, until_ms)

    def incremented(self, by: int, ends_ms: int, mark: NodeVersion, now_ms: int) -> ScriptRecord:
        """Return the record incremented by `by`; an existing number keeps its expiry time."""
        live = self.live_parts(now_ms)
        text = live[-1].value if live else 0
        if isinstance(text, bytes):  # an external program may have stored a number as text
            if not _INTEGER_PATTERN.fullmatch(text):
                raise ValueError("the stored value is a string, not a number")
            return self.with_value(
                _check_range(int(text) + by), live[-1].expires_at_ms, mark, now_ms
            )
        counting = [part for part in live if part.is_number]
        own = next(
            (part for part in reversed(counting) if part.created_version[1] == mark[1]), None
        )
        if own is None:
            ends_ms = max((part.expires_at_ms for part in counting), default=ends_ms)
            part = RecordPart(mark, 1, ends_ms, by)
        else:
            part = own._replace(
                change_count=own.change_count + 1, value=_int_or_zero(own.value) + by
            )
        _check_range(_int_or_zero(part.value))
        first = min(each.created_version for each in (*live, part))
        # these have all expired
        over = [each.created_version for each in self.parts if each.created_version < first]
        parts = {each.created_version: each for each in self.parts if each.created_version >= first}
        parts[part.created_version] = part
        return ScriptRecord(
            max((self.invalid_up_to_version, *over)),
            self.invalidation_expires_at_ms,
            _sorted_parts(parts),
        )

    def merged_with(self, other: ScriptRecord) -> ScriptRecord:
        """Return the merge of this record with another node's copy."""
        cut = max(self.invalid_up_to_version, other.invalid_up_to_version)
        parts = {part.created_version: part for part in self.parts if part.created_version > cut}
        for part in other.parts:
            if part.created_version > cut:
                parts[part.created_version] = max(
                    parts.get(part.created_version, part), part, key=_merge_key
                )
        return ScriptRecord(
            cut,
            max(self.invalidation_expires_at_ms, other.invalidation_expires_at_ms),
            _sorted_parts(parts),
        )


def _merge_key(part: RecordPart) -> tuple[int, int, bool, Value]:
    return part.merge_key


def _check_range(value: int) -> int:
    if abs(value) > MAX_SCRIPT_NUMBER:
        raise ValueError(f"a number in a table must not exceed {MAX_SCRIPT_NUMBER}")
    return value


def _int_or_zero(value: Value) -> int:
    return value if isinstance(value, int) else 0


def _sorted_parts(parts: dict[NodeVersion, RecordPart]) -> tuple[RecordPart, ...]:
    return tuple(parts[begun] for begun in sorted(parts)[-MAX_SCRIPT_RECORD_PARTS:])


def encode(record: ScriptRecord) -> bytes:
    """Serialize a record for storage and replication."""
    pieces = [
        _HEAD.pack(
            *record.invalid_up_to_version, len(record.parts), record.invalidation_expires_at_ms
        )
    ]
    for part in record.parts:
        value = part.value
        size = len(value) if isinstance(value, bytes) else _IS_NUMBER
        pieces.append(
            _PART.pack(
                *part.created_version, size, part.change_count & 0xFFFF_FFFF, part.expires_at_ms
            )
        )
        pieces.append(value if isinstance(value, bytes) else _NUMBER.pack(value))
    return b"".join(pieces)


def decode(body: bytes) -> ScriptRecord:
    """Parse a serialized record; raise CorruptRecord if it is invalid."""
    if len(body) < _HEAD.size:
        raise CorruptRecord("a table record is too short")
    cut_version, cut_node, count, until_ms = _HEAD.unpack_from(body)
    parts: list[RecordPart] = []
    at, before = _HEAD.size, (cut_version, cut_node)
    for _ in range(count):
        if at + _PART.size > len(body):
            raise CorruptRecord("a table record is truncated")
        version, node, size, changes, ends_ms = _PART.unpack_from(body, at)
        at += _PART.size
        length = _NUMBER.size if size == _IS_NUMBER else size
        text = body[at : at + length]
        at += length
        if len(text) < length or (version, node) <= before or not node:
            raise CorruptRecord("a table record has an invalid part")
        value: Value = text if size != _IS_NUMBER else _NUMBER.unpack(text)[0]
        if len(text) > SCRIPT_VALUE_BYTES:
            raise CorruptRecord("a table record has a string that is too long")
        before = (version, node)
        parts.append(RecordPart(before, changes, ends_ms, value))
    return ScriptRecord((cut_version, cut_node), until_ms, tuple(parts))
