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
from proxy.limits.bounds import SCRIPT_NUMBER, SCRIPT_PARTS, SCRIPT_VALUE_BYTES

Value = bytes | int
Mark = tuple[int, int]  # (version, node ID)

FOR_EVER: Final = 0xFFFF_FFFF_FFFF_FFFF
_HEAD: Final = Struct("<QHHQ")
_PART: Final = Struct("<QHHIQ")
_NUMBER: Final = Struct("<q")
_WHOLE: Final = re.compile(rb"-?[0-9]{1,18}")
_IS_NUMBER: Final = 0xFFFF


class Part(NamedTuple):
    """One node's contribution to a script table record."""

    begun: Mark
    changes: int
    ends_ms: int
    value: Value

    @property
    def is_number(self) -> bool:
        """True if the value is an integer rather than a text."""
        return isinstance(self.value, int)

    @property
    def rank(self) -> tuple[int, int, bool, Value]:
        """The sort key for merging two states of the same part: the higher one wins."""
        return self.changes, self.ends_ms, self.is_number, self.value


class Record(NamedTuple):
    """The replicated state of one key in a script table."""

    cut: Mark = (0, 0)
    until_ms: int = 0
    parts: tuple[Part, ...] = ()

    @property
    def newest(self) -> int:
        """The highest version in the record."""
        return (self.parts[-1].begun if self.parts else self.cut)[0]

    @property
    def ends_ms(self) -> int:
        """The wall-clock time in ms at which all parts and the cutoff have expired."""
        return max((self.until_ms, *(part.ends_ms for part in self.parts)))

    def value(self, now_ms: int) -> Value | None:
        """Return the current text or sum, or None if the key has no value."""
        live = self.live(now_ms)
        if not live:
            return None
        last = live[-1].value
        if isinstance(last, bytes):
            return last
        return sum(part.value for part in live if isinstance(part.value, int))

    def live(self, now_ms: int) -> list[Part]:
        """Return the parts that have not expired."""
        return [part for part in self.parts if part.ends_ms > now_ms]

    def set(self, value: Value, ends_ms: int, mark: Mark, now_ms: int) -> Record:
        """Return a record in which `value` replaces all earlier parts."""
        part = Part(mark, 1, ends_ms, value)
        return self.removed((mark[0], mark[1] - 1), now_ms)._replace(parts=(part,))

    def removed(self, mark: Mark, now_ms: int) -> Record:
        """Return a tombstone that invalidates all parts up to `mark`."""
        until_ms = max((self.until_ms, *(part.ends_ms for part in self.live(now_ms))))
        return Record(mark, until_ms)

    def increased(self, by: int, ends_ms: int, mark: Mark, now_ms: int) -> Record:
        """Return the record incremented by `by`; an existing number keeps its expiry time."""
        live = self.live(now_ms)
        text = live[-1].value if live else 0
        if isinstance(text, bytes):  # an external program may have stored a number as text
            if not _WHOLE.fullmatch(text):
                raise ValueError("the stored value is a string, not a number")
            return self.set(_bounded(int(text) + by), live[-1].ends_ms, mark, now_ms)
        counting = [part for part in live if part.is_number]
        own = next((part for part in reversed(counting) if part.begun[1] == mark[1]), None)
        if own is None:
            ends_ms = max((part.ends_ms for part in counting), default=ends_ms)
            part = Part(mark, 1, ends_ms, by)
        else:
            part = own._replace(changes=own.changes + 1, value=_whole(own.value) + by)
        _bounded(_whole(part.value))
        first = min(each.begun for each in (*live, part))
        over = [each.begun for each in self.parts if each.begun < first]  # these have all expired
        parts = {each.begun: each for each in self.parts if each.begun >= first}
        parts[part.begun] = part
        return Record(max((self.cut, *over)), self.until_ms, _in_order(parts))

    def merged(self, other: Record) -> Record:
        """Return the merge of this record with another node's copy."""
        cut = max(self.cut, other.cut)
        parts = {part.begun: part for part in self.parts if part.begun > cut}
        for part in other.parts:
            if part.begun > cut:
                parts[part.begun] = max(parts.get(part.begun, part), part, key=_rank)
        return Record(cut, max(self.until_ms, other.until_ms), _in_order(parts))


def _rank(part: Part) -> tuple[int, int, bool, Value]:
    return part.rank


def _bounded(value: int) -> int:
    if abs(value) > SCRIPT_NUMBER:
        raise ValueError(f"a number in a table must not exceed {SCRIPT_NUMBER}")
    return value


def _whole(value: Value) -> int:
    return value if isinstance(value, int) else 0


def _in_order(parts: dict[Mark, Part]) -> tuple[Part, ...]:
    return tuple(parts[begun] for begun in sorted(parts)[-SCRIPT_PARTS:])


def encode(record: Record) -> bytes:
    """Serialize a record for storage and replication."""
    pieces = [_HEAD.pack(*record.cut, len(record.parts), record.until_ms)]
    for part in record.parts:
        value = part.value
        size = len(value) if isinstance(value, bytes) else _IS_NUMBER
        pieces.append(_PART.pack(*part.begun, size, part.changes & 0xFFFF_FFFF, part.ends_ms))
        pieces.append(value if isinstance(value, bytes) else _NUMBER.pack(value))
    return b"".join(pieces)


def decode(body: bytes) -> Record:
    """Parse a serialized record; raise CorruptRecord if it is invalid."""
    if len(body) < _HEAD.size:
        raise CorruptRecord("a table record is too short")
    cut_version, cut_node, count, until_ms = _HEAD.unpack_from(body)
    parts: list[Part] = []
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
        parts.append(Part(before, changes, ends_ms, value))
    return Record((cut_version, cut_node), until_ms, tuple(parts))
