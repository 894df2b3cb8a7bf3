"""Merging of an AoR's bindings between nodes: the union, with each binding's newer state (R11).

A location record (table 1) is replicated as it is stored (`proxy/registrar/layout.py`). Two
bindings are the same if they have the same nonzero reg-id and the same instance, ignoring case;
otherwise if their contacts are byte for byte equal.

A removed binding stays as a tombstone. It has the flag `REMOVED` (0x8000), expiry 1 so that it
never looks live, only the strings that identify it, and the version of the removal. A tombstone is
also created for a contact that the node does not know. The newest 64 per AoR are kept. `Contact: *`
and `ul_rm` create a tombstone with the contact `*`, which removes all bindings with a lower
version, including those known only to other nodes.

Most REGISTERs are refreshes, so most location records in DATA frames are *delta records*: format 2,
their own total length, the binding headers, and a `u64` hash in place of the strings. The receiver
fills in the strings of its own record if that has the same number of bindings and the same hash.
Otherwise it rejects the frame and requests a retransmission, which uses full records. A node may
send a delta record only on first transmission, to a synced peer, and if it was the last node to
send the record's strings with that hash.

Of two states of a binding the higher version wins, then the higher origin, then the tombstone, then
the higher bytes. The merged record is the union of both, minus whatever has a lower version (then
origin) than a `*` tombstone. Merging is commutative, associative and idempotent: see
`tests/unit/registrar/test_replica.py` and `tests/unit/cluster/test_merge.py`.
"""

from __future__ import annotations

import cython

from proxy.registrar.layout import (
    ALL_CONTACTS,
    AT_CSEQ,
    AT_EXPIRES,
    AT_FLAGS,
    AT_LENGTHS,
    AT_ORIGIN,
    AT_REG_ID,
    AT_STRINGS,
    BINDING_BYTES,
    CONTACT,
    DELTA_FORMAT,
    FORMAT,
    HEADER_BYTES,
    INSTANCE,
    REMOVED,
    STRING_COUNT,
)
from proxy.registrar.record import (
    binding_count,
    binding_string_offset,
    binding_strings_end_offset,
    read_binding_string,
)
from proxy.shm.mixing import fnv1a, fnv1a_slice, hash_words, mix64
from proxy.sip.draft import BytesBuilder
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.named_values import count_valid_pairs
    from proxy.shm.words import get_u16, get_u32, get_u64, put_u32, put_u64

# A delta record has the header, the binding headers and a hash of the strings. Most changes are
# refreshes, which leave the strings unchanged.
HASH_BYTES = 8
MAX_BINDINGS = 255
MAX_RECORD_BYTES = 60_000  # slightly less than a table slot can hold
_draft = BytesBuilder()
U64_MASK = 0xFFFF_FFFF_FFFF_FFFF  # a literal this large would be compiled to a Python int


def binding_identity(payload: bytes, at: int) -> bytes:
    """Return the identity of a binding: its flow (RFC 5626 §6), else its contact URI."""
    reg_id = get_u32(payload, at + AT_REG_ID)
    if reg_id == 0:
        return read_binding_string(payload, at, CONTACT)
    return read_binding_string(payload, at, INSTANCE).lower() + b"\0%d" % reg_id


def _binding_fingerprint(payload: bytes, at: int) -> int:
    """Return a binding's fingerprint, which changes with its version and is equal on all nodes.

    It also covers the expiry and CSeq, because a node that lost its tables and whose clock went
    back may reuse a version.
    """
    if get_u32(payload, at + AT_REG_ID):
        value = fnv1a(binding_identity(payload, at), 0)
    else:
        start = get_u32(payload, at + AT_STRINGS)
        value = fnv1a_slice(payload, start, start + get_u16(payload, at + AT_LENGTHS), 0)
    told = get_u32(payload, at + AT_EXPIRES)
    told = told << 32 | get_u32(payload, at + AT_CSEQ)
    version = get_u64(payload, at)
    return mix64(mix64(version ^ value ^ mix64(told)) ^ get_u16(payload, at + AT_ORIGIN) ^ value)


def is_peer_binding_newer(theirs: bytes, at: int, ours: bytes, our_at: int) -> bool:
    """Return True if the peer's state of a binding wins over the local one.

    The higher version wins, then the higher origin node, then a tombstone, then the higher bytes.
    """
    left = get_u64(theirs, at)
    right = get_u64(ours, our_at)
    if left != right:
        return left > right
    origin = get_u16(theirs, at + AT_ORIGIN)
    our_origin = get_u16(ours, our_at + AT_ORIGIN)
    if origin != our_origin:
        return origin > our_origin
    return _tie_breaker(theirs, at) > _tie_breaker(ours, our_at)


def _tie_breaker(payload: bytes, at: int) -> tuple[bool, bytes, bytes]:
    """Return the sort key that decides between two copies of a binding with the same version.

    Such copies differ only as the result of an error.
    """
    removed = get_u16(payload, at + AT_FLAGS) & REMOVED != 0
    head = payload[at : at + AT_STRINGS] + payload[at + AT_STRINGS + 4 : at + BINDING_BYTES]
    return removed, head, _binding_strings(payload, at)


def _binding_strings(payload: bytes, at: int) -> bytes:
    return payload[get_u32(payload, at + AT_STRINGS) : binding_strings_end_offset(payload, at)]


def merge(ours: bytes, theirs: bytes) -> bytes:
    """Merge two location records; return `ours` itself if `theirs` has nothing newer."""
    if binding_count(ours) < 0:
        return theirs
    count = binding_count(theirs)
    if count < 0:
        return ours
    chosen: dict[bytes, tuple[bytes, int]] = {}
    for index in range(binding_count(ours)):
        _keep_newer(chosen, ours, HEADER_BYTES + index * BINDING_BYTES)
    news = 0
    for index in range(count):
        news += _keep_newer(chosen, theirs, HEADER_BYTES + index * BINDING_BYTES)
    if news == 0:
        return ours
    if ALL_CONTACTS in chosen:
        return _apply_wildcard_removal(chosen, ours, theirs)
    if news == count == len(chosen):
        return theirs
    return _build_merged_record(chosen)


def _apply_wildcard_removal(
    newest_bindings: dict[bytes, tuple[bytes, int]], ours: bytes, theirs: bytes
) -> bytes:
    """Build the merged location record, without the bindings that a `Contact: *` has removed.

    `newest_bindings` holds the newer copy of each binding from the local record `ours` and the
    peer's `theirs`.
    """
    everything, everything_at = newest_bindings[ALL_CONTACTS]
    if get_u16(everything, everything_at + AT_FLAGS) & REMOVED:
        for name in list(newest_bindings):
            payload, at = newest_bindings[name]
            if is_binding_older(payload, at, everything, everything_at):
                del newest_bindings[name]
    from_ours = 0
    for payload, _ in newest_bindings.values():
        from_ours += payload is ours
    if from_ours == len(newest_bindings) == binding_count(ours):
        return ours
    if from_ours == 0 and len(newest_bindings) == binding_count(theirs):
        return theirs
    return _build_merged_record(newest_bindings)


def is_binding_older(payload: bytes, at: int, other: bytes, other_at: int) -> bool:
    """Return True if one binding has a lower (version, origin) than another."""
    left = get_u64(payload, at)
    right = get_u64(other, other_at)
    if left != right:
        return left < right
    return get_u16(payload, at + AT_ORIGIN) < get_u16(other, other_at + AT_ORIGIN)


def _keep_newer(newest_bindings: dict[bytes, tuple[bytes, int]], payload: bytes, at: int) -> bool:
    name = binding_identity(payload, at)
    held = newest_bindings.get(name)
    if held is not None and not is_peer_binding_newer(payload, at, held[0], held[1]):
        return False
    newest_bindings[name] = (payload, at)
    return True


def _build_merged_record(newest_bindings: dict[bytes, tuple[bytes, int]]) -> bytes:
    """Build a location record from the bindings that a merge has selected.

    If not all of them fit, live and newer bindings are preferred.
    """
    names = sorted(newest_bindings)
    if _count_fitting(newest_bindings, names) < len(names):
        names.sort(key=lambda name: _retention_rank(*newest_bindings[name]), reverse=True)
        names = sorted(names[: _count_fitting(newest_bindings, names)])
    return _build_location_record([newest_bindings[name] for name in names])


def _count_fitting(newest_bindings: dict[bytes, tuple[bytes, int]], names: list[bytes]) -> int:
    """Return the number of leading bindings that fit into one record, at least 1."""
    size = HEADER_BYTES
    for number, name in enumerate(names):
        payload, at = newest_bindings[name]
        size += BINDING_BYTES + len(_binding_strings(payload, at))
        if number == MAX_BINDINGS or (number and size > MAX_RECORD_BYTES):
            return number
    return len(names)


def _retention_rank(payload: bytes, at: int) -> tuple[bool, int, int]:
    live = (
        get_u16(payload, at + AT_FLAGS) & REMOVED == 0
        or binding_identity(payload, at) == ALL_CONTACTS
    )
    return live, get_u64(payload, at), get_u16(payload, at + AT_ORIGIN)


def _build_location_record(bindings: list[tuple[bytes, int]]) -> bytes:
    """Build a location record from bindings given as (source record, offset) pairs."""
    count = len(bindings)
    head = bytearray(HEADER_BYTES + count * BINDING_BYTES)
    pieces = [b""]
    size = len(head)
    to = HEADER_BYTES
    for payload, at in bindings:
        head[to : to + BINDING_BYTES] = payload[at : at + BINDING_BYTES]
        text = _binding_strings(payload, at)
        put_u32(head, to + AT_STRINGS, size)
        pieces.append(text)
        size += len(text)
        to += BINDING_BYTES
    head[0] = FORMAT
    head[1] = count
    put_u32(head, 4, size)
    pieces[0] = bytes(head)
    return b"".join(pieces)


def _is_valid_delta(body: bytes) -> bool:
    p = body
    size = len(body)
    if size < HEADER_BYTES + BINDING_BYTES + HASH_BYTES or get_u32(p, 4) != size:
        return False
    if size != HEADER_BYTES + p[1] * BINDING_BYTES + HASH_BYTES:
        return False
    for index in range(p[1]):
        version = get_u64(p, HEADER_BYTES + index * BINDING_BYTES)
        if version == 0 or version == U64_MASK:
            return False
    return True


class BindingsCodec(RecordCodec):
    """Codec that validates and merges location records for replication."""

    def is_valid_body(self, body: bytes) -> bool:
        """Return True if `body` is a valid full or delta location record.

        Each binding needs a version, an origin, and a contact or reg-id.
        """
        if len(body) > 0 and body[0] == DELTA_FORMAT:
            return _is_valid_delta(body)
        count = binding_count(body)
        for index in range(count):
            at = HEADER_BYTES + index * BINDING_BYTES
            if get_u64(body, at) == 0 or get_u16(body, at + AT_ORIGIN) == 0:
                return False
            if get_u32(body, at + AT_REG_ID) == 0 and get_u16(body, at + AT_LENGTHS) == 0:
                return False
            later = binding_string_offset(body, at, STRING_COUNT)
            if (
                count_valid_pairs(body, later, binding_strings_end_offset(body, at), 0xFF, 0xFFFF)
                < 0
            ):
                return False
        return count > 0

    def highest_version(self, body: bytes) -> int:
        """Return the highest version among the record's bindings."""
        p = body
        highest = 0
        for index in range(p[1]):
            version = get_u64(body, HEADER_BYTES + index * BINDING_BYTES)
            if version > highest:
                highest = version
        return highest

    def compute_fingerprints(self, body: bytes) -> int:
        """Compute the checksums by which cluster nodes compare their copies of a location record.

        The sum for the live bindings is stored in `live_fingerprint`, and that for the tombstones
        of removed bindings in `dead_fingerprint`.
        """
        live = 0
        dead = 0
        for index in range(binding_count(body)):
            at = HEADER_BYTES + index * BINDING_BYTES
            if get_u16(body, at + AT_FLAGS) & REMOVED:
                dead = (dead + _binding_fingerprint(body, at)) & U64_MASK
            else:
                live = (live + _binding_fingerprint(body, at)) & U64_MASK
        self.live_fingerprint = live
        self.dead_fingerprint = dead
        return 0

    def hash_static_part(self, body: bytes) -> int:
        """Return the hash of the record's strings, which a refresh does not change."""
        p = body
        return hash_words(body, HEADER_BYTES + p[1] * BINDING_BYTES)

    def encode_delta(self, body: bytes, rest: int) -> bytes:
        """Return a short form of a location record for replicating a registration refresh.

        The record's strings, which the peer already has, are replaced by their hash `rest`.
        """
        p = body
        end = HEADER_BYTES + p[1] * BINDING_BYTES
        draft = _draft
        draft.reset()
        draft.add_slice(body, 0, end)
        draft.add_slice(body, 0, HASH_BYTES)  # placeholder for the hash
        q = draft.buffer
        q[0] = DELTA_FORMAT
        put_u32(q, 4, end + HASH_BYTES)
        put_u64(q, end, rest)
        return draft.to_bytes()

    def expand_delta(self, body: bytes, ours: bytes | None) -> bytes | None:
        """Rebuild a full location record from the short form that a peer sent for a refresh.

        The omitted strings are taken from the local record `ours`. The result is None if they do
        not match the hash that was sent. A full record is returned unchanged.
        """
        if body[0] != DELTA_FORMAT:
            return body
        end = len(body) - HASH_BYTES
        if ours is None or binding_count(ours) != body[1]:
            return None
        if get_u64(body, end) != hash_words(ours, end):
            return None
        draft = _draft
        draft.reset()
        draft.add_slice(body, 0, end)
        draft.add_slice(ours, end, len(ours))
        q = draft.buffer
        q[0] = FORMAT
        put_u32(q, 4, len(ours))
        whole = draft.to_bytes()
        return whole if self.is_valid_body(whole) else None

    def merge(self, ours: bytes, theirs: bytes) -> bytes:
        """Merge a peer's location record `theirs` into the local record `ours`.

        The result has the bindings of both, each in its newer state. If the peer has nothing newer,
        the `ours` object itself is returned.
        """
        return merge(ours, theirs)

    def remove_expired_parts(
        self, body: bytes, me: int, now_s: int, grace_s: int, before: int
    ) -> bytes | None:
        """Return a location record without its expired bindings; None if nothing is left.

        Tombstones with a version below `before` are dropped too. A binding registered on another
        node than `me` expires `grace_s` seconds later than by the local clock.
        """
        count = binding_count(body)
        over = 0
        for index in range(count):
            over += _is_expired(
                body, HEADER_BYTES + index * BINDING_BYTES, me, now_s, grace_s, before
            )
        if over == 0 and count > 0:
            return body
        kept: list[tuple[bytes, int]] = []
        for index in range(count):
            at = HEADER_BYTES + index * BINDING_BYTES
            if not _is_expired(body, at, me, now_s, grace_s, before):
                kept.append((body, at))
        return _build_location_record(kept) if kept else None


def _is_expired(
    payload: bytes, at: int, local_node: int, now_s: int, grace_s: int, tombstone_cutoff: int
) -> bool:
    if get_u16(payload, at + AT_FLAGS) & REMOVED:
        return get_u64(payload, at) < tombstone_cutoff
    expires = get_u32(payload, at + AT_EXPIRES)
    if expires == 0:
        return False
    return expires + (0 if get_u16(payload, at + AT_ORIGIN) == local_node else grace_s) <= now_s
