"""Helpers that read and write little-endian integers in record bytes."""

from __future__ import annotations

MASK32 = 0xFFFF_FFFF  # Cython would compile a literal this large to a Python int


def zeroed_buffer(size: int) -> bytearray:
    """Return a zero-filled, writable buffer of `size` bytes."""
    return bytearray(size)


def mutable_copy(record: bytes) -> bytearray:
    """Return a writable copy of a record."""
    return bytearray(record)


def immutable_copy(buffer: bytearray) -> bytes:
    """Return an immutable copy of a buffer."""
    return bytes(buffer)


def get_u16(p: bytes | bytearray, offset: int) -> int:
    """Read an unsigned little-endian 16-bit integer at `offset`."""
    return p[offset] | p[offset + 1] << 8


def get_u32(p: bytes | bytearray, offset: int) -> int:
    """Read an unsigned little-endian 32-bit integer at `offset`."""
    value = p[offset + 3]
    value = value << 8 | p[offset + 2]
    value = value << 8 | p[offset + 1]
    return value << 8 | p[offset]


def get_u64(p: bytes | bytearray, offset: int) -> int:
    """Read an unsigned little-endian 64-bit integer at `offset`."""
    high = get_u32(p, offset + 4)
    return high << 32 | get_u32(p, offset)


def put_u16(p: bytearray, offset: int, value: int) -> None:
    """Write an unsigned little-endian 16-bit integer at `offset`."""
    p[offset] = value & 0xFF
    p[offset + 1] = value >> 8 & 0xFF


def put_u32(p: bytearray, offset: int, value: int) -> None:
    """Write an unsigned little-endian 32-bit integer at `offset`."""
    p[offset] = value & 0xFF
    p[offset + 1] = value >> 8 & 0xFF
    p[offset + 2] = value >> 16 & 0xFF
    p[offset + 3] = value >> 24 & 0xFF


def put_u64(p: bytearray, offset: int, value: int) -> None:
    """Write an unsigned little-endian 64-bit integer at `offset`."""
    put_u32(p, offset, value & MASK32)
    put_u32(p, offset + 4, value >> 32)


def prefetch_into_cpu_cache(p: bytes | bytearray, offset: int) -> None:
    """Prefetch `p[offset]` into the CPU cache. Does nothing in pure Python."""
