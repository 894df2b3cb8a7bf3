"""The record format of policies' key-value tables (script tables).

A record holds a text or an integer, and cluster nodes can merge their copies in any order. To allow
that, a record is a list of parts, each written by one node. For a text, the newest part is the
value. For a number, the value is the sum of all parts, so concurrent increments on different nodes
are not lost. Only the node that created a part changes it, and each part expires on its own.

Setting or removing a key stores a cutoff version, which invalidates all older parts. A removed
record stays as a tombstone until the time at which it would have expired.

Layout, by byte offset:

- 0: u64 version and u16 node of the cutoff; parts up to the cutoff are invalid
- 10: u16 number of parts
- 12: u64 wall-clock ms until which the cutoff must be kept
- 20: the parts in version order. Each has u64 creation version, u16 node, u16 text
  length (65535 for a number), u32 change count, u64 expiry in wall-clock ms, then the
  text or an i64.
"""

from __future__ import annotations

import re
from typing import Final

import cython

from proxy.errors import CorruptRecord
from proxy.limits.bounds import (
    MAX_NODES_INCREMENTING_ONE_COUNTER,
    MAX_SCRIPT_TABLE_INTEGER,
    MAX_SCRIPT_TABLE_VALUE_BYTES,
)

if not cython.compiled:
    from proxy.shm.little_endian import (
        get_u16,
        get_u32,
        get_u64,
        immutable_copy,
        put_u16,
        put_u32,
        put_u64,
        zeroed_buffer,
    )
    from proxy.sip.bytes_builder import put_bytes
    from proxy.sip.grammar import slice_bytes

TableValue = bytes | int
VersionAndNodeId = tuple[int, int]  # (version, node ID)

NEVER_EXPIRES: Final = 0xFFFF_FFFF_FFFF_FFFF
_RECORD_HEADER_BYTES: Final = 20
_NODE_VALUE_HEADER_BYTES: Final = 24  # without the value
_INTEGER_VALUE_BYTES: Final = 8
_SIGN_BIT: Final = 1 << 63
_U64_MASK: Final = (1 << 64) - 1
_U32_MASK: Final = 0xFFFF_FFFF
_INTEGER_PATTERN: Final = re.compile(rb"-?[0-9]{1,18}")
_INTEGER_VALUE_MARKER: Final = 0xFFFF


class NodeShareOfTableValue:
    """One cluster node's contribution to the value of a key in a script table.

    A counter is the sum of all nodes' contributions, so concurrent increments on different nodes
    are not lost. For a text value, the newest contribution wins.
    """

    def __init__(
        self, version_at_creation: VersionAndNodeId, change_count: int, expires_at_ms: int, value: TableValue
    ) -> None:
        self.version_at_creation = version_at_creation
        self.change_count = change_count
        self.expires_at_ms = expires_at_ms
        self.value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, NodeShareOfTableValue) and self._as_tuple() == other._as_tuple()

    def __hash__(self) -> int:
        return hash(self._as_tuple())

    def __repr__(self) -> str:
        return f"RecordPart{self._as_tuple()}"

    def _as_tuple(self) -> tuple[VersionAndNodeId, int, int, TableValue]:
        return self.version_at_creation, self.change_count, self.expires_at_ms, self.value

    @property
    def is_number(self) -> bool:
        """True if the value is an integer rather than a text."""
        return isinstance(self.value, int)

    @property
    def last_writer_wins_key(self) -> tuple[int, int, bool, TableValue]:
        """The sort key that selects the newer of two replicas of this value in a merge; the higher one wins."""
        return self.change_count, self.expires_at_ms, self.is_number, self.value


class ScriptTableRecord:
    """The value stored under one key of a policy's key-value table (script table), in a form that
    cluster nodes can merge.
    """

    def __init__(
        self,
        deleted_up_to_version: VersionAndNodeId = (0, 0),
        tombstone_expires_at_ms: int = 0,
        node_values: tuple[NodeShareOfTableValue, ...] = (),
    ) -> None:
        self.deleted_up_to_version = deleted_up_to_version
        self.tombstone_expires_at_ms = tombstone_expires_at_ms
        self.node_values = node_values

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ScriptTableRecord) and self._as_tuple() == other._as_tuple()

    def __hash__(self) -> int:
        return hash(self._as_tuple())

    def __repr__(self) -> str:
        return f"ScriptRecord{self._as_tuple()}"

    def _as_tuple(self) -> tuple[VersionAndNodeId, int, tuple[NodeShareOfTableValue, ...]]:
        return self.deleted_up_to_version, self.tombstone_expires_at_ms, self.node_values

    @property
    def newest_version(self) -> int:
        """The replication version of the newest value in this record, or that of its deletion if it has no value."""
        return (self.node_values[-1].version_at_creation if self.node_values else self.deleted_up_to_version)[0]

    @property
    def expires_at_ms(self) -> int:
        """The wall-clock time in ms after which the whole record can be discarded.

        By then every value in it has expired, and so has the marker that invalidates older values.
        """
        return self.latest_expiry_ms(self.tombstone_expires_at_ms)

    def latest_expiry_ms(self, at_least_ms: int) -> int:
        """Return the latest expiry time in ms among the values that nodes have written to this
        record, or `at_least_ms` if that is later.
        """
        for part in self.node_values:
            at_least_ms = max(at_least_ms, part.expires_at_ms)
        return at_least_ms

    def value(self, now_ms: int) -> TableValue | None:
        """Return the record's current value, or None if it was removed or has expired.

        The value of a text record is the newest text. The value of a counter is the sum of the
        numbers written by all nodes.
        """
        live = self.unexpired_per_node_values(now_ms)
        if not live:
            return None
        part = live[-1]
        if isinstance(part.value, bytes):
            return part.value
        total = 0
        for part in live:
            total += _int_or_zero(part.value)
        return total

    def unexpired_per_node_values(self, now_ms: int) -> list[NodeShareOfTableValue]:
        """Return the unexpired values that the individual nodes wrote to this record."""
        return [part for part in self.node_values if part.expires_at_ms > now_ms]

    def with_value(
        self, value: TableValue, expires_at_ms: int, node_version: VersionAndNodeId, now_ms: int
    ) -> ScriptTableRecord:
        """Return a copy of the record whose value is `value`, replacing what any node wrote before.

        `expires_at_ms` is the expiry time, and `node_version` is the version and node ID of this
        write.
        """
        part = NodeShareOfTableValue(node_version, 1, expires_at_ms, value)
        cleared = self.as_tombstone((node_version[0], node_version[1] - 1), now_ms)
        return ScriptTableRecord(cleared.deleted_up_to_version, cleared.tombstone_expires_at_ms, (part,))

    def as_tombstone(self, node_version: VersionAndNodeId, now_ms: int) -> ScriptTableRecord:
        """Return a deletion marker (tombstone) for this record.

        When merged with another node's copy, it invalidates all values written up to
        `node_version`, a pair of version and node ID.
        """
        until_ms = self.tombstone_expires_at_ms
        for part in self.unexpired_per_node_values(now_ms):
            until_ms = max(until_ms, part.expires_at_ms)
        return ScriptTableRecord(node_version, until_ms)

    def with_counter_incremented(
        self, amount: int, expires_at_ms: int, node_version: VersionAndNodeId, now_ms: int, reset_expiry: bool = False
    ) -> ScriptTableRecord:
        """Return a copy of the counter record with `amount` added.

        Each node has its own share of the count, with its own expiry time. `node_version` is the
        version and node ID of this write. A new counter expires at `expires_at_ms`. An existing
        counter keeps its expiry time, unless `reset_expiry` is True; this node's share then expires
        at `expires_at_ms`.
        """
        live = self.unexpired_per_node_values(now_ms)
        part = live[-1] if live else None
        if part is not None and isinstance(part.value, bytes):
            # an external program may have stored a number as text
            if not _INTEGER_PATTERN.fullmatch(part.value):
                raise ValueError("the stored value is a string, not a number")
            expires_at_ms = expires_at_ms if reset_expiry else part.expires_at_ms
            return self.with_value(_check_integer_range(int(part.value) + amount), expires_at_ms, node_version, now_ms)
        own_part, shared_expiry_ms = None, 0
        for part in live:
            if isinstance(part.value, int):
                shared_expiry_ms = max(shared_expiry_ms, part.expires_at_ms)
                if part.version_at_creation[1] == node_version[1]:
                    own_part = part
        if shared_expiry_ms and not reset_expiry:
            expires_at_ms = shared_expiry_ms if own_part is None else own_part.expires_at_ms
        if own_part is None:
            return self._with_node_value(
                NodeShareOfTableValue(node_version, 1, expires_at_ms, _check_integer_range(amount)), live
            )
        total = _check_integer_range(_int_or_zero(own_part.value) + amount)
        return self._with_node_value(
            NodeShareOfTableValue(own_part.version_at_creation, own_part.change_count + 1, expires_at_ms, total), live
        )

    def _with_node_value(
        self, new_value: NodeShareOfTableValue, unexpired_values: list[NodeShareOfTableValue]
    ) -> ScriptTableRecord:
        """Return a copy of the counter record in which `new_value` is added as one node's share of
        the count, or replaces that share.

        Expired shares are dropped by raising `deleted_up_to_version`, the cutoff that invalidates
        all shares created up to that version. The cutoff must stay below `new_value` and all
        `unexpired_values`, so an expired share that is newer than one of those is kept.
        """
        first_version, deleted_up_to = new_value.version_at_creation, self.deleted_up_to_version
        for part in unexpired_values:
            first_version = min(first_version, part.version_at_creation)
        parts = {new_value.version_at_creation: new_value}
        for part in self.node_values:
            if part.version_at_creation < first_version:
                deleted_up_to = max(deleted_up_to, part.version_at_creation)
            elif part.version_at_creation != new_value.version_at_creation:
                parts[part.version_at_creation] = part
        new_parts = _sorted_node_values(parts) if len(parts) > 1 else (new_value,)
        return ScriptTableRecord(deleted_up_to, self.tombstone_expires_at_ms, new_parts)

    def merged_with(self, other: ScriptTableRecord) -> ScriptTableRecord:
        """Return the merge of this record with another node's copy."""
        deleted_up_to = max(self.deleted_up_to_version, other.deleted_up_to_version)
        parts = {
            part.version_at_creation: part for part in self.node_values if part.version_at_creation > deleted_up_to
        }
        for part in other.node_values:
            if part.version_at_creation > deleted_up_to:
                parts[part.version_at_creation] = max(
                    parts.get(part.version_at_creation, part), part, key=_precedence_in_merge
                )
        return ScriptTableRecord(
            deleted_up_to, max(self.tombstone_expires_at_ms, other.tombstone_expires_at_ms), _sorted_node_values(parts)
        )


def _precedence_in_merge(part: NodeShareOfTableValue) -> tuple[int, int, bool, TableValue]:
    return part.last_writer_wins_key


def _check_integer_range(value: int) -> int:
    if abs(value) > MAX_SCRIPT_TABLE_INTEGER:
        raise ValueError(f"a number in a table must not exceed {MAX_SCRIPT_TABLE_INTEGER}")
    return value


def _int_or_zero(value: TableValue) -> int:
    return value if isinstance(value, int) else 0


def _sorted_node_values(parts: dict[VersionAndNodeId, NodeShareOfTableValue]) -> tuple[NodeShareOfTableValue, ...]:
    return tuple(parts[part] for part in sorted(parts)[-MAX_NODES_INCREMENTING_ONE_COUNTER:])


def encode_script_table_record(record: ScriptTableRecord) -> bytes:
    """Serialize a script table record for storage and replication."""
    size = _RECORD_HEADER_BYTES
    for part in record.node_values:
        size += _NODE_VALUE_HEADER_BYTES + (len(part.value) if isinstance(part.value, bytes) else _INTEGER_VALUE_BYTES)
    body = zeroed_buffer(size)
    p = body
    put_u64(p, 0, record.deleted_up_to_version[0])
    put_u16(p, 8, record.deleted_up_to_version[1])
    put_u16(p, 10, len(record.node_values))
    put_u64(p, 12, record.tombstone_expires_at_ms)
    offset = _RECORD_HEADER_BYTES
    for part in record.node_values:
        put_u64(p, offset, part.version_at_creation[0])
        put_u16(p, offset + 8, part.version_at_creation[1])
        put_u32(p, offset + 12, part.change_count & _U32_MASK)
        put_u64(p, offset + 16, part.expires_at_ms)
        if isinstance(part.value, bytes):
            text = part.value
            put_u16(p, offset + 10, len(text))
            put_bytes(p, offset + _NODE_VALUE_HEADER_BYTES, text, 0, len(text))
            offset += _NODE_VALUE_HEADER_BYTES + len(text)
        else:
            put_u16(p, offset + 10, _INTEGER_VALUE_MARKER)
            put_u64(p, offset + _NODE_VALUE_HEADER_BYTES, part.value & _U64_MASK)
            offset += _NODE_VALUE_HEADER_BYTES + _INTEGER_VALUE_BYTES
    return immutable_copy(body)


def decode_script_table_record(body: bytes) -> ScriptTableRecord:
    """Parse a serialized script table record; raise CorruptRecord if it is invalid."""
    if len(body) < _RECORD_HEADER_BYTES:
        raise CorruptRecord("a table record is too short")
    p = body
    deleted_up_to = previous = (get_u64(p, 0), get_u16(p, 8))
    parts: list[NodeShareOfTableValue] = []
    offset = _RECORD_HEADER_BYTES
    for _ in range(get_u16(p, 10)):
        start = offset + _NODE_VALUE_HEADER_BYTES
        if start > len(body):
            raise CorruptRecord("a table record is truncated")
        created, size = (get_u64(p, offset), get_u16(p, offset + 8)), get_u16(p, offset + 10)
        end = start + (_INTEGER_VALUE_BYTES if size == _INTEGER_VALUE_MARKER else size)
        if end > len(body) or created <= previous or not created[1]:
            raise CorruptRecord("a table record has an invalid part")
        if end - start > MAX_SCRIPT_TABLE_VALUE_BYTES:
            raise CorruptRecord("a table record has a string that is too long")
        value = _to_signed_64(get_u64(p, start)) if size == _INTEGER_VALUE_MARKER else slice_bytes(body, start, end)
        parts.append(NodeShareOfTableValue(created, get_u32(p, offset + 12), get_u64(p, offset + 16), value))
        offset, previous = end, created
    return ScriptTableRecord(deleted_up_to, get_u64(p, 12), tuple(parts))


def _to_signed_64(unsigned: int) -> TableValue:
    """Return the value of a 64-bit word in two's complement."""
    return unsigned if unsigned < _SIGN_BIT else unsigned - _U64_MASK - 1
