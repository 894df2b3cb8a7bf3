"""Cache format of a `subscriber` row: the user's HA1 for each of three hash functions.

A record is a one-byte presence bitmap followed by 80 bytes of HA1 values. A plaintext password is
hashed when it is read and never stored, so verification costs the same for any column layout and
the shared file exposes no password.

A suspended user's record is one byte longer.
"""

from __future__ import annotations

from binascii import hexlify, unhexlify

from proxy.sip.digest import DUMMY_HA1S, compute_all_ha1s

_HA1_SIZES = (16, 32, 32)
_RECORD_BYTES = 1 + sum(_HA1_SIZES)
SUSPENDED_MARK = b"s"
_PBX_BIT = 0x80  # in the presence bitmap


def encode_ha1_record(
    username: bytes,
    realm: bytes,
    password: bytes | None,
    columns: tuple[bytes | None, bytes | None, bytes | None],
    calculate_ha1: bool,
) -> bytes:
    """Build the cache record that holds a user's digest HA1 values.

    With `calculate_ha1` they are computed from the plaintext password; otherwise they are taken
    from the HA1 `columns`.
    """
    if calculate_ha1:
        return pack_ha1s(compute_all_ha1s(username, realm, password)) if password else pack_ha1s((None, None, None))
    return pack_ha1s(columns)


def pack_ha1s(columns: tuple[bytes | None, bytes | None, bytes | None]) -> bytes:
    """Pack a subscriber's HA1 values into a record for the user cache.

    `columns` holds one HA1 in hex, or None, for each hash function. A malformed value counts as
    absent.
    """
    present_mask = 0
    pieces: list[bytes] = []
    for kind, size in enumerate(_HA1_SIZES):
        raw = _decode_ha1(columns[kind], size)
        present_mask |= (raw is not None) << kind
        pieces.append(raw or bytes(size))
    return bytes((present_mask,)) + b"".join(pieces)


def _decode_ha1(column: bytes | None, size: int) -> bytes | None:
    try:
        raw = unhexlify((column or b"").strip())
    except ValueError:
        return None
    return raw if len(raw) == size else None


def is_suspended(record: bytes) -> bool:
    """Return True if a subscriber record is that of a suspended user."""
    return len(record) == _RECORD_BYTES + 1 and record.endswith(SUSPENDED_MARK)


def mark_as_pbx(record: bytes) -> bytes:
    """Return a subscriber record as that of a PBX account."""
    return bytes((record[0] | _PBX_BIT,)) + record[1:]


def is_pbx(record: bytes) -> bool:
    """Return True if a subscriber record is that of a PBX account."""
    return len(record) >= _RECORD_BYTES and record[0] & _PBX_BIT != 0


def has_ha1(record: bytes, hash_index: int) -> bool:
    """Return True if a subscriber record has an HA1 for the hash function `hash_index`."""
    return (len(record) == _RECORD_BYTES or is_suspended(record)) and (record[0] >> hash_index) & 1 == 1


def has_password(record: bytes) -> bool:
    """Return True if a subscriber record has an HA1 for any hash function."""
    return len(record) >= _RECORD_BYTES and record[0] & ~_PBX_BIT != 0


def get_ha1(record: bytes, hash_index: int) -> bytes:
    """Return one HA1, in hex, from a cached subscriber record.

    `hash_index` selects the hash function. If the record has no such HA1, a dummy is returned, so
    that verification takes equally long and reveals nothing about the user.
    """
    if not has_ha1(record, hash_index):
        return DUMMY_HA1S[hash_index]
    start = 1 if hash_index == 0 else 17 if hash_index == 1 else 49
    return hexlify(record[start : start + _HA1_SIZES[hash_index]])
