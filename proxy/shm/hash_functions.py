"""Unkeyed hash functions that give the same result on every node and in every process."""

from __future__ import annotations

import cython

if not cython.compiled:
    from proxy.shm.little_endian import get_u64

# Cython would compile a literal over 31 bits to a Python int.
_MASK64 = 0xFFFFFFFFFFFFFFFF
_FNV_OFFSET_BASIS = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3
_MURMUR_C1 = 0xFF51AFD7ED558CCD
_MURMUR_C2 = 0xC4CEB9FE1A85EC53


def mix64(value: int) -> int:
    """Mix the bits of a 64-bit integer with the MurmurHash3 finalizer, a bijection."""
    value ^= value >> 33
    value = value * _MURMUR_C1 & _MASK64
    value ^= value >> 33
    value = value * _MURMUR_C2 & _MASK64
    return value ^ value >> 33


def fnv1a(data: bytes, seed: int) -> int:
    """Return the 64-bit FNV-1a hash of `data`, with `seed` XORed into the offset basis."""
    return fnv1a_slice(data, 0, len(data), seed)


def fnv1a_slice(data: bytes, offset: int, end: int, seed: int) -> int:
    """Return the 64-bit FNV-1a hash of `data[offset:end]`, with `seed` XORed into the offset basis."""
    value = _FNV_OFFSET_BASIS ^ seed
    while offset < end:
        value = (value ^ data[offset]) * _FNV_PRIME & _MASK64
        offset += 1
    return value


def hash_64bit_words(data: bytes, offset: int) -> int:
    """Hash `data[offset:]` eight bytes at a time, which is faster than FNV for long input."""
    p = data
    end = len(data)
    value = _FNV_OFFSET_BASIS ^ (end - offset)
    while offset + 8 <= end:
        value = (value ^ get_u64(p, offset)) * _MURMUR_C1 & _MASK64
        value ^= value >> 32
        offset += 8
    word = 0
    while offset < end:
        end -= 1
        word = word << 8 | p[end]
    return mix64(value ^ word)
