"""Helpers that read and write little-endian integers in record bytes."""

from __future__ import annotations

MASK32 = 0xFFFF_FFFF  # Cython would compile a literal this large to a Python int


def zeroed_buffer(size: int) -> bytearray:
    """Return a zero-filled, writable buffer of `size` bytes."""
    return bytearray(size)


def mutable_copy(record: bytes) -> bytearray:
    """Return a writable copy of a record."""
    return bytearray(record)


def frozen_copy(buffer: bytearray) -> bytes:
    """Return an immutable copy of a buffer."""
    return bytes(buffer)


def get_u16(p: bytes | bytearray, at: int) -> int:
    """Read an unsigned little-endian 16-bit integer at offset `at`."""
    return p[at] | p[at + 1] << 8


def get_u32(p: bytes | bytearray, at: int) -> int:
    """Read an unsigned little-endian 32-bit integer at offset `at`."""
    value = p[at + 3]
    value = value << 8 | p[at + 2]
    value = value << 8 | p[at + 1]
    return value << 8 | p[at]


def get_u64(p: bytes | bytearray, at: int) -> int:
    """Read an unsigned little-endian 64-bit integer at offset `at`."""
    high = get_u32(p, at + 4)
    return high << 32 | get_u32(p, at)


def put_u16(p: bytearray, at: int, value: int) -> None:
    """Write an unsigned little-endian 16-bit integer at offset `at`."""
    p[at] = value & 0xFF
    p[at + 1] = value >> 8 & 0xFF


def put_u32(p: bytearray, at: int, value: int) -> None:
    """Write an unsigned little-endian 32-bit integer at offset `at`."""
    p[at] = value & 0xFF
    p[at + 1] = value >> 8 & 0xFF
    p[at + 2] = value >> 16 & 0xFF
    p[at + 3] = value >> 24 & 0xFF


def put_u64(p: bytearray, at: int, value: int) -> None:
    """Write an unsigned little-endian 64-bit integer at offset `at`."""
    put_u32(p, at, value & MASK32)
    put_u32(p, at + 4, value >> 32)


def prefetch(p: bytes | bytearray, at: int) -> None:
    """Prefetch `p[at]` into the CPU cache. Does nothing in pure Python."""
