"""Merging of an AoR's bindings between cluster nodes.

The result has the bindings of both nodes, each in its newer version (rule R11 in ARCHITECTURE.md).
A location record is replicated in the format in which it is stored (table 1; see
`proxy/registrar/layout.py`). Two bindings are the same if they have the same nonzero reg-id and the
same instance, ignoring case; otherwise if their contacts are byte for byte equal.

A removed binding stays as a tombstone, even if this node never knew the contact. A tombstone has
the flag `TOMBSTONE_FLAG` (0x8000), the expiry time 1 so that it never looks live, only the strings
that identify the binding, and the version of the removal. The newest 64 per AoR are kept. `Contact:
*` and the `ul_rm` command create a tombstone with the contact `*`, which removes all bindings with
a lower version, including those known only to other nodes.

Most REGISTERs are refreshes, which change no strings. The replication protocol's DATA frames
therefore mostly carry *delta records* (format 2), which consist of their total length, the binding
headers, and a `u64` hash in place of the strings. The receiver takes the strings from its own
record if that has the same number of bindings and the same hash. Otherwise it rejects the frame and
requests a retransmission, which uses full records. A node may send a delta record only on first
transmission, to a synced peer, and if it was the last node to send the record's strings with that
hash.

If both nodes have a binding, the copy with the higher version wins. Ties go to the higher origin
node ID, then to a tombstone over a live binding, and finally to the copy that is bytewise greater.
Bindings with a lower version (then origin) than a `*` tombstone are left out. Merging is
commutative, associative and idempotent: see `tests/unit/registrar/test_replica_merge.py` and
`tests/unit/cluster/test_merge.py`.
"""

from __future__ import annotations

import cython

from proxy.registrar.layout import (
    BINDING_HEADER_BYTES,
    BINDING_STRING_COUNT,
    CONTACT_STRING_INDEX,
    CSEQ_OFFSET,
    EXPIRES_OFFSET,
    FLAGS_OFFSET,
    FORMAT_VERSION,
    FORMAT_VERSION_WITHOUT_STRINGS,
    HEADER_BYTES,
    ORIGIN_NODE_OFFSET,
    REG_ID_OFFSET,
    SIP_INSTANCE_STRING_INDEX,
    STRING_LENGTHS_OFFSET,
    STRINGS_START_OFFSET,
    TOMBSTONE_FLAG,
    WILDCARD_CONTACT,
)
from proxy.registrar.record import (
    binding_count,
    offset_after_binding_strings,
    offset_of_binding_string,
    read_binding_text_field,
)
from proxy.shm.hash_functions import fnv1a, fnv1a_slice, hash_64bit_words, mix64
from proxy.sip.bytes_builder import BytesBuilder
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, put_u32, put_u64
    from proxy.shm.named_values import validate_and_count_name_value_pairs

# A delta record has the header, the binding headers and a hash of the strings. Most changes are
# refreshes, which leave the strings unchanged.
_DELTA_RECORD_HASH_BYTES = 8
MAX_BINDINGS = 255
_MAX_LOCATION_RECORD_BYTES = 60_000  # slightly less than a table slot can hold
_scratch_record_builder = BytesBuilder()
_U64_MASK = 0xFFFF_FFFF_FFFF_FFFF  # a literal this large would be compiled to a Python int


def binding_merge_key(payload: bytes, offset: int) -> bytes:
    """Return the key that identifies a binding: its instance and reg-id (RFC 5626 §6), or its URI."""
    reg_id = get_u32(payload, offset + REG_ID_OFFSET)
    if reg_id == 0:
        return read_binding_text_field(payload, offset, CONTACT_STRING_INDEX)
    return read_binding_text_field(payload, offset, SIP_INSTANCE_STRING_INDEX).lower() + b"\0%d" % reg_id


def _binding_fingerprint(payload: bytes, offset: int) -> int:
    """Return a binding's fingerprint, which changes with its version and is equal on all nodes.

    It also covers the expiry and CSeq, because a node that lost its tables and whose clock went
    back may reuse a version.
    """
    if get_u32(payload, offset + REG_ID_OFFSET):
        value = fnv1a(binding_merge_key(payload, offset), 0)
    else:
        start = get_u32(payload, offset + STRINGS_START_OFFSET)
        value = fnv1a_slice(payload, start, start + get_u16(payload, offset + STRING_LENGTHS_OFFSET), 0)
    expires = get_u32(payload, offset + EXPIRES_OFFSET)
    expires = expires << 32 | get_u32(payload, offset + CSEQ_OFFSET)
    version = get_u64(payload, offset)
    return mix64(mix64(version ^ value ^ mix64(expires)) ^ get_u16(payload, offset + ORIGIN_NODE_OFFSET) ^ value)


def _is_peer_binding_newer(remote: bytes, offset: int, local: bytes, local_offset: int) -> bool:
    """Return True if the peer's state of a binding wins over the local one.

    The higher version wins. If the versions are equal, the higher origin node ID wins. If those are
    equal too, a tombstone wins over a live binding. A bytewise comparison decides any remaining
    tie.
    """
    remote_value = get_u64(remote, offset)
    local_value = get_u64(local, local_offset)
    if remote_value != local_value:
        return remote_value > local_value
    origin = get_u16(remote, offset + ORIGIN_NODE_OFFSET)
    our_origin = get_u16(local, local_offset + ORIGIN_NODE_OFFSET)
    if origin != our_origin:
        return origin > our_origin
    return _tie_break_key(remote, offset) > _tie_break_key(local, local_offset)


def _tie_break_key(payload: bytes, offset: int) -> tuple[bool, bytes, bytes]:
    """Return the sort key that decides between two copies of a binding with the same version.

    Such copies differ only as the result of an error.
    """
    is_tombstone = get_u16(payload, offset + FLAGS_OFFSET) & TOMBSTONE_FLAG != 0
    head = (
        payload[offset : offset + STRINGS_START_OFFSET]
        + payload[offset + STRINGS_START_OFFSET + 4 : offset + BINDING_HEADER_BYTES]
    )
    return is_tombstone, head, _raw_string_fields_of_binding(payload, offset)


def _raw_string_fields_of_binding(payload: bytes, offset: int) -> bytes:
    return payload[get_u32(payload, offset + STRINGS_START_OFFSET) : offset_after_binding_strings(payload, offset)]


def _merge_location_records(local: bytes, remote: bytes) -> bytes:
    """Merge two location records; return `local` itself if `remote` has nothing newer."""
    if binding_count(local) < 0:
        return remote
    count = binding_count(remote)
    if count < 0:
        return local
    newest_bindings: dict[bytes, tuple[bytes, int]] = {}
    for index in range(binding_count(local)):
        _keep_newer_binding(newest_bindings, local, HEADER_BYTES + index * BINDING_HEADER_BYTES)
    remote_wins = 0
    for index in range(count):
        remote_wins += _keep_newer_binding(newest_bindings, remote, HEADER_BYTES + index * BINDING_HEADER_BYTES)
    if remote_wins == 0:
        return local
    if WILDCARD_CONTACT in newest_bindings:
        return _apply_wildcard_removal(newest_bindings, local, remote)
    if remote_wins == count == len(newest_bindings):
        return remote
    return _build_merged_record(newest_bindings)


def _apply_wildcard_removal(newest_bindings: dict[bytes, tuple[bytes, int]], local: bytes, remote: bytes) -> bytes:
    """Build the merged location record, without the bindings that a `Contact: *` has removed.

    `local` is this node's record and `remote` is the peer's. For each binding in either record,
    `newest_bindings` holds the newer copy, as a pair of record and offset.
    """
    wildcard_record, wildcard_offset = newest_bindings[WILDCARD_CONTACT]
    if get_u16(wildcard_record, wildcard_offset + FLAGS_OFFSET) & TOMBSTONE_FLAG:
        for name in list(newest_bindings):
            payload, offset = newest_bindings[name]
            if _is_binding_older(payload, offset, wildcard_record, wildcard_offset):
                del newest_bindings[name]
    local_count = 0
    for payload, _ in newest_bindings.values():
        local_count += payload is local
    if local_count == len(newest_bindings) == binding_count(local):
        return local
    if local_count == 0 and len(newest_bindings) == binding_count(remote):
        return remote
    return _build_merged_record(newest_bindings)


def _is_binding_older(payload: bytes, offset: int, other: bytes, other_offset: int) -> bool:
    """Return True if one binding has a lower version than another.

    The first binding is at `offset` in the record `payload`, and the second is at `other_offset` in
    the record `other`. The ID of the writing node breaks a tie.
    """
    value = get_u64(payload, offset)
    other_value = get_u64(other, other_offset)
    if value != other_value:
        return value < other_value
    return get_u16(payload, offset + ORIGIN_NODE_OFFSET) < get_u16(other, other_offset + ORIGIN_NODE_OFFSET)


def _keep_newer_binding(newest_bindings: dict[bytes, tuple[bytes, int]], payload: bytes, offset: int) -> bool:
    merge_key = binding_merge_key(payload, offset)
    current = newest_bindings.get(merge_key)
    if current is not None and not _is_peer_binding_newer(payload, offset, current[0], current[1]):
        return False
    newest_bindings[merge_key] = (payload, offset)
    return True


def _build_merged_record(newest_bindings: dict[bytes, tuple[bytes, int]]) -> bytes:
    """Build a location record from the bindings that a merge has selected.

    If not all of them fit, live and newer bindings are preferred.
    """
    names = sorted(newest_bindings)
    if _count_bindings_that_fit(newest_bindings, names) < len(names):
        names.sort(key=lambda name: _binding_priority_if_record_full(*newest_bindings[name]), reverse=True)
        names = sorted(names[: _count_bindings_that_fit(newest_bindings, names)])
    return _build_location_record([newest_bindings[name] for name in names])


def _count_bindings_that_fit(newest_bindings: dict[bytes, tuple[bytes, int]], binding_keys: list[bytes]) -> int:
    """Return how many of the bindings, in the given order, fit into one location record (at least 1)."""
    size = HEADER_BYTES
    for number, name in enumerate(binding_keys):
        payload, offset = newest_bindings[name]
        size += BINDING_HEADER_BYTES + len(_raw_string_fields_of_binding(payload, offset))
        if number == MAX_BINDINGS or (number and size > _MAX_LOCATION_RECORD_BYTES):
            return number
    return len(binding_keys)


def _binding_priority_if_record_full(payload: bytes, offset: int) -> tuple[bool, int, int]:
    is_live = (
        get_u16(payload, offset + FLAGS_OFFSET) & TOMBSTONE_FLAG == 0
        or binding_merge_key(payload, offset) == WILDCARD_CONTACT
    )
    return is_live, get_u64(payload, offset), get_u16(payload, offset + ORIGIN_NODE_OFFSET)


def _build_location_record(bindings: list[tuple[bytes, int]]) -> bytes:
    """Build a location record from bindings given as (source record, offset) pairs."""
    count = len(bindings)
    head = bytearray(HEADER_BYTES + count * BINDING_HEADER_BYTES)
    pieces = [b""]
    size = len(head)
    header_offset = HEADER_BYTES
    for payload, offset in bindings:
        head[header_offset : header_offset + BINDING_HEADER_BYTES] = payload[offset : offset + BINDING_HEADER_BYTES]
        text = _raw_string_fields_of_binding(payload, offset)
        put_u32(head, header_offset + STRINGS_START_OFFSET, size)
        pieces.append(text)
        size += len(text)
        header_offset += BINDING_HEADER_BYTES
    head[0] = FORMAT_VERSION
    head[1] = count
    put_u32(head, 4, size)
    pieces[0] = bytes(head)
    return b"".join(pieces)


def _is_valid_delta(record_data: bytes) -> bool:
    p = record_data
    size = len(record_data)
    if size < HEADER_BYTES + BINDING_HEADER_BYTES + _DELTA_RECORD_HASH_BYTES or get_u32(p, 4) != size:
        return False
    if size != HEADER_BYTES + p[1] * BINDING_HEADER_BYTES + _DELTA_RECORD_HASH_BYTES:
        return False
    for index in range(p[1]):
        version = get_u64(p, HEADER_BYTES + index * BINDING_HEADER_BYTES)
        if version == 0 or version == _U64_MASK:
            return False
    return True


class BindingsCodec(RecordCodec):
    """Codec that validates and merges location records for replication."""

    def is_valid_body(self, record_data: bytes) -> bool:
        """Return True if `record_data`, as received from a peer, is a well-formed location record.

        In a full record, each binding needs a version, an origin node, and a contact or reg-id. The
        short form that `encode_delta` builds for a registration refresh is accepted too.
        """
        if len(record_data) > 0 and record_data[0] == FORMAT_VERSION_WITHOUT_STRINGS:
            return _is_valid_delta(record_data)
        count = binding_count(record_data)
        for index in range(count):
            offset = HEADER_BYTES + index * BINDING_HEADER_BYTES
            if get_u64(record_data, offset) == 0 or get_u16(record_data, offset + ORIGIN_NODE_OFFSET) == 0:
                return False
            if (
                get_u32(record_data, offset + REG_ID_OFFSET) == 0
                and get_u16(record_data, offset + STRING_LENGTHS_OFFSET) == 0
            ):
                return False
            extensions_offset = offset_of_binding_string(record_data, offset, BINDING_STRING_COUNT)
            if (
                validate_and_count_name_value_pairs(
                    record_data,
                    extensions_offset,
                    offset_after_binding_strings(record_data, offset),
                    0xFF,
                    0xFFFF,
                )
                < 0
            ):
                return False
        return count > 0

    def highest_replication_version(self, record_data: bytes) -> int:
        """Return the highest version among the record's bindings."""
        p = record_data
        highest = 0
        for index in range(p[1]):
            version = get_u64(record_data, HEADER_BYTES + index * BINDING_HEADER_BYTES)
            if version > highest:
                highest = version
        return highest

    def compute_anti_entropy_checksums(self, record_data: bytes) -> int:
        """Compute the checksums by which cluster nodes compare their copies of a location record.

        The checksum of the live bindings is stored in the attribute `live_data_fingerprint`, and
        the checksum of the tombstones (removal markers) in `tombstone_fingerprint`. The return
        value is always 0.
        """
        live_hash = 0
        tombstone_hash = 0
        for index in range(binding_count(record_data)):
            offset = HEADER_BYTES + index * BINDING_HEADER_BYTES
            if get_u16(record_data, offset + FLAGS_OFFSET) & TOMBSTONE_FLAG:
                tombstone_hash = (tombstone_hash + _binding_fingerprint(record_data, offset)) & _U64_MASK
            else:
                live_hash = (live_hash + _binding_fingerprint(record_data, offset)) & _U64_MASK
        self.live_data_fingerprint = live_hash
        self.tombstone_fingerprint = tombstone_hash
        return 0

    def hash_static_fields(self, record_data: bytes) -> int:
        """Return a hash of the parts of a location record that a registration refresh leaves
        unchanged, such as Contact and Call-ID.
        """
        p = record_data
        return hash_64bit_words(record_data, HEADER_BYTES + p[1] * BINDING_HEADER_BYTES)

    def encode_delta(self, record_data: bytes, static_fields_hash: int) -> bytes:
        """Return a short form of a location record for replicating a registration refresh.

        The record's strings, which the peer already has, are replaced by their hash.
        """
        p = record_data
        end = HEADER_BYTES + p[1] * BINDING_HEADER_BYTES
        draft = _scratch_record_builder
        draft.reset()
        draft.add_slice(record_data, 0, end)
        draft.add_slice(record_data, 0, _DELTA_RECORD_HASH_BYTES)  # placeholder for the hash
        q = draft.buffer
        q[0] = FORMAT_VERSION_WITHOUT_STRINGS
        put_u32(q, 4, end + _DELTA_RECORD_HASH_BYTES)
        put_u64(q, end, static_fields_hash)
        return draft.to_bytes()

    def rebuild_record_from_delta(self, record_data: bytes, local_record: bytes | None) -> bytes | None:
        """Rebuild a full location record from a delta record that a peer has sent.

        A delta record replicates a registration refresh. It carries a hash in place of the
        bindings' strings. The strings are taken from the local record. Return None
        if the local strings do not match the hash. A full record is returned unchanged.
        """
        if record_data[0] != FORMAT_VERSION_WITHOUT_STRINGS:
            return record_data
        end = len(record_data) - _DELTA_RECORD_HASH_BYTES
        if local_record is None or binding_count(local_record) != record_data[1]:
            return None
        if get_u64(record_data, end) != hash_64bit_words(local_record, end):
            return None
        draft = _scratch_record_builder
        draft.reset()
        draft.add_slice(record_data, 0, end)
        draft.add_slice(local_record, end, len(local_record))
        q = draft.buffer
        q[0] = FORMAT_VERSION
        put_u32(q, 4, len(local_record))
        expanded = draft.to_bytes()
        return expanded if self.is_valid_body(expanded) else None

    def merge(self, local: bytes, remote: bytes) -> bytes:
        """Merge a peer's location record `remote` into the local record `local`.

        The result has the bindings of both, each in its newer state. If the peer has nothing newer,
        the `local` object itself is returned.
        """
        return _merge_location_records(local, remote)

    def copy_without_expired_entries(
        self, record_data: bytes, local_node_id: int, now_s: int, grace_s: int, tombstone_cutoff: int
    ) -> bytes | None:
        """Return a location record without its expired bindings; None if nothing is left.

        Tombstones with a version below `tombstone_cutoff` are dropped too. `local_node_id` is this
        node's ID. A binding that was registered on another node is kept for `grace_s` seconds after
        its expiry time, because that node's clock may differ from ours.
        """
        count = binding_count(record_data)
        expired_count = 0
        for index in range(count):
            expired_count += _is_expired(
                record_data,
                HEADER_BYTES + index * BINDING_HEADER_BYTES,
                local_node_id,
                now_s,
                grace_s,
                tombstone_cutoff,
            )
        if expired_count == 0 and count > 0:
            return record_data
        selected: list[tuple[bytes, int]] = []
        for index in range(count):
            offset = HEADER_BYTES + index * BINDING_HEADER_BYTES
            if not _is_expired(record_data, offset, local_node_id, now_s, grace_s, tombstone_cutoff):
                selected.append((record_data, offset))
        return _build_location_record(selected) if selected else None


def _is_expired(payload: bytes, offset: int, local_node: int, now_s: int, grace_s: int, tombstone_cutoff: int) -> bool:
    if get_u16(payload, offset + FLAGS_OFFSET) & TOMBSTONE_FLAG:
        return get_u64(payload, offset) < tombstone_cutoff
    expires = get_u32(payload, offset + EXPIRES_OFFSET)
    if expires == 0:
        return False
    return expires + (0 if get_u16(payload, offset + ORIGIN_NODE_OFFSET) == local_node else grace_s) <= now_s
