"""Cache format of a `subscriber` row: the user's HA1 for each of three hash functions.

A record is a one-byte presence bitmap followed by 80 bytes of HA1 values. A plaintext password is
hashed when it is read and never stored, so verification costs the same for any column layout and
the shared file exposes no password.
"""

from __future__ import annotations

from binascii import unhexlify

from proxy.sip.digest import NOBODY, ha1s_of

_SIZES = (16, 32, 32)
_RECORD_BYTES = 1 + sum(_SIZES)


def encode(
    username: bytes,
    realm: bytes,
    password: bytes | None,
    columns: tuple[bytes | None, bytes | None, bytes | None],
    calculate_ha1: bool,
) -> bytes:
    """Build a user's cache record from the HA1 columns or (`calculate_ha1`) the password."""
    if calculate_ha1:
        return pack(ha1s_of(username, realm, password)) if password else pack((None, None, None))
    return pack(columns)


def pack(columns: tuple[bytes | None, bytes | None, bytes | None]) -> bytes:
    """Pack HA1 columns into a cache record; a malformed hash counts as absent."""
    present = 0
    pieces: list[bytes] = []
    for kind, size in enumerate(_SIZES):
        raw = _raw(columns[kind], size)
        present |= (raw is not None) << kind
        pieces.append(raw or bytes(size))
    return bytes((present,)) + b"".join(pieces)


def _raw(column: bytes | None, size: int) -> bytes | None:
    try:
        raw = unhexlify((column or b"").strip())
    except ValueError:
        return None
    return raw if len(raw) == size else None


def has_ha1(record: bytes, kind: int) -> bool:
    """Return True if a subscriber record has an HA1 for the hash function `kind`."""
    return len(record) == _RECORD_BYTES and (record[0] >> kind) & 1 == 1


def ha1_in(record: bytes, kind: int) -> bytes:
    """Return a record's HA1 for the hash function `kind`, or a dummy HA1 if it has none."""
    if not has_ha1(record, kind):
        return NOBODY[kind]
    start = 1 if kind == 0 else 17 if kind == 1 else 49
    return record[start : start + _SIZES[kind]].hex().encode()
