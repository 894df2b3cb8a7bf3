"""Bindings of an address of record (AoR), and their encoding as one location record."""

from __future__ import annotations

import cython

from proxy.errors import CorruptRecord
from proxy.registrar.layout import (
    ALLOWED_METHODS_OFFSET,
    BINDING_HEADER_BYTES,
    BINDING_STRING_COUNT,
    BINDING_VERSION_OFFSET,
    CALL_ID_STRING_INDEX,
    CONTACT_STRING_INDEX,
    CSEQ_OFFSET,
    EXPIRES_OFFSET,
    FLAGS_OFFSET,
    FORMAT_VERSION,
    HEADER_BYTES,
    IS_UNRESPONSIVE_OFFSET,
    MAX_BINDING_VERSION,
    MODIFIED_TIME_OFFSET,
    NO_Q_VALUE,
    ORIGIN_NODE_OFFSET,
    PATH_STRING_INDEX,
    Q_VALUE_OFFSET,
    RECEIVED_ADDRESS_STRING_INDEX,
    REG_ID_OFFSET,
    SHARING_TAG_STRING_INDEX,
    SIP_INSTANCE_STRING_INDEX,
    SOCKET_STRING_INDEX,
    STRING_LENGTHS_OFFSET,
    STRINGS_START_OFFSET,
    USER_AGENT_STRING_INDEX,
)
from proxy.registrar.record import (
    binding_count,
    offset_after_binding_strings,
    offset_of_binding_string,
    read_binding_text_field,
)
from proxy.shm.named_values import decode_pairs, encode_pairs

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, put_u16, put_u32, put_u64
    from proxy.shm.named_values import validate_and_count_name_value_pairs

_MAX_BINDINGS_PER_RECORD = 255  # the count is stored in one byte
_MAX_STRING_BYTES = 0xFFFF


class LocationErrorCounts:
    """Counts of location table errors, which the process periodically adds to its statistics."""

    def __init__(self) -> None:
        self.corrupt_records = 0  # corrupt records, treated as absent
        self.commit_conflicts = 0  # commits lost to another process
        self.table_full_errors = 0
        self.lock_timeouts = 0


@cython.freelist(64)
@cython.cclass
class Binding:
    """One registered contact of an address of record (AoR), with its expiry, Call-ID, CSeq, Path and source address.

    All bindings of an AoR are stored together in one location record (rule R8 in ARCHITECTURE.md).
    """

    def __init__(self, contact: bytes, call_id: bytes = b"", cseq: int = 0) -> None:
        self.contact = contact
        self.call_id = call_id
        self.cseq = cseq
        self.received = b""  # source host:port of the REGISTER
        self.path = b""  # comma-separated Path values, usable directly as Route
        self.socket = b""  # host:port of our listener
        self.instance = b""  # +sip.instance without its quotes
        self.user_agent = b""
        self.sharing_tag = b""  # sharing tag
        self.replication_version = 0
        self.expires_at = 0  # Unix time; 0 = permanent
        self.modified_at = 0
        self.allowed_methods_mask = 0xFFFF_FFFF
        self.reg_id = 0
        self.q = -1  # in thousandths; -1 = not given
        self.flags = 0
        self.origin_node = 0
        self.is_unresponsive = False  # it does not respond to NAT pings
        self.optional_fields: dict[bytes, bytes] = {}  # optional fields by name (layout.py)

    def is_live(self, now: int) -> bool:
        """Return True if the binding has not expired at `now`."""
        return self.expires_at == 0 or self.expires_at > now

    def __repr__(self) -> str:
        return f"<Binding {self.contact!r} expires={self.expires_at} cseq={self.cseq}>"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Binding):
            return NotImplemented
        return encode_bindings([self]) == encode_bindings([other])

    __hash__ = None  # type: ignore[assignment]


def decode_bindings(payload: bytes) -> list[Binding]:
    """Decode a location record into bindings; raise `CorruptRecord` if it is malformed."""
    count = binding_count(payload)
    if count < 0:
        raise CorruptRecord(f"corrupt location record of {len(payload)} bytes")
    return [_decode_binding(payload, HEADER_BYTES + index * BINDING_HEADER_BYTES) for index in range(count)]


def _decode_binding(payload: bytes, offset: int) -> Binding:
    p = payload
    binding = Binding(b"")
    binding.replication_version = get_u64(p, offset + BINDING_VERSION_OFFSET)
    binding.expires_at = get_u32(p, offset + EXPIRES_OFFSET)
    binding.cseq = get_u32(p, offset + CSEQ_OFFSET)
    binding.allowed_methods_mask = get_u32(p, offset + ALLOWED_METHODS_OFFSET)
    binding.modified_at = get_u32(p, offset + MODIFIED_TIME_OFFSET)
    binding.reg_id = get_u32(p, offset + REG_ID_OFFSET)
    q = get_u16(p, offset + Q_VALUE_OFFSET)
    binding.q = -1 if q == NO_Q_VALUE else q
    binding.flags = get_u16(p, offset + FLAGS_OFFSET)
    binding.origin_node = get_u16(p, offset + ORIGIN_NODE_OFFSET)
    binding.is_unresponsive = get_u16(p, offset + IS_UNRESPONSIVE_OFFSET) != 0
    binding.contact = read_binding_text_field(payload, offset, CONTACT_STRING_INDEX)
    binding.received = read_binding_text_field(payload, offset, RECEIVED_ADDRESS_STRING_INDEX)
    binding.path = read_binding_text_field(payload, offset, PATH_STRING_INDEX)
    binding.socket = read_binding_text_field(payload, offset, SOCKET_STRING_INDEX)
    binding.call_id = read_binding_text_field(payload, offset, CALL_ID_STRING_INDEX)
    binding.instance = read_binding_text_field(payload, offset, SIP_INSTANCE_STRING_INDEX)
    binding.user_agent = read_binding_text_field(payload, offset, USER_AGENT_STRING_INDEX)
    binding.sharing_tag = read_binding_text_field(payload, offset, SHARING_TAG_STRING_INDEX)
    start = offset_of_binding_string(p, offset, BINDING_STRING_COUNT)
    end = offset_after_binding_strings(payload, offset)
    if end > start and validate_and_count_name_value_pairs(payload, start, end, 0xFF, 0xFFFF) >= 0:
        binding.optional_fields = dict(decode_pairs(payload[start:end]))
    return binding


def encode_bindings(bindings: list[Binding]) -> bytes:
    """Serialize bindings into a location record, preserving their order."""
    count = len(bindings)
    if not 0 < count <= _MAX_BINDINGS_PER_RECORD:
        raise CorruptRecord(f"a location record cannot hold {count} bindings")
    head = bytearray(HEADER_BYTES + count * BINDING_HEADER_BYTES)
    pieces = [b""]
    size = len(head)
    offset = HEADER_BYTES
    for binding in bindings:
        size = _encode_binding(head, pieces, offset, size, binding)
        offset += BINDING_HEADER_BYTES
    head[0] = FORMAT_VERSION
    head[1] = count
    put_u32(head, 4, size)
    pieces[0] = bytes(head)
    return b"".join(pieces)


def _encode_binding(
    header: bytearray, string_parts: list[bytes], offset: int, record_size: int, binding: Binding
) -> int:
    if binding.replication_version >= MAX_BINDING_VERSION:
        raise CorruptRecord("a binding has the reserved maximum version")
    p = header
    put_u64(p, offset + BINDING_VERSION_OFFSET, binding.replication_version)
    put_u32(p, offset + EXPIRES_OFFSET, binding.expires_at)
    put_u32(p, offset + CSEQ_OFFSET, binding.cseq)
    put_u32(p, offset + ALLOWED_METHODS_OFFSET, binding.allowed_methods_mask)
    put_u32(p, offset + MODIFIED_TIME_OFFSET, binding.modified_at)
    put_u32(p, offset + REG_ID_OFFSET, binding.reg_id)
    put_u32(p, offset + STRINGS_START_OFFSET, record_size)
    put_u16(p, offset + Q_VALUE_OFFSET, NO_Q_VALUE if binding.q < 0 else binding.q)
    put_u16(p, offset + FLAGS_OFFSET, binding.flags)
    put_u16(p, offset + ORIGIN_NODE_OFFSET, binding.origin_node)
    put_u16(p, offset + IS_UNRESPONSIVE_OFFSET, binding.is_unresponsive)
    field = offset + STRING_LENGTHS_OFFSET
    for text in (
        binding.contact,
        binding.received,
        binding.path,
        binding.socket,
        binding.call_id,
        binding.instance,
        binding.user_agent,
        binding.sharing_tag,
    ):
        length = len(text)
        if length > _MAX_STRING_BYTES:
            raise CorruptRecord("a string of a binding is longer than 65535 bytes")
        put_u16(p, field, length)
        string_parts.append(text)
        field += 2
        record_size += length
    if binding.optional_fields:
        extensions = encode_pairs(sorted(binding.optional_fields.items()))
        string_parts.append(extensions)
        record_size += len(extensions)
    return record_size
