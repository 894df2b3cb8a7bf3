"""The hash by which dialog records and deferred messages name a Via branch."""

from __future__ import annotations

from proxy.shm.hash_functions import fnv1a, mix64

_U32_MASK = 0xFFFFFFFF


def hash_via_branch(branch: bytes) -> int:
    """Return a 32-bit hash that is the same on every node and in every release."""
    return mix64(fnv1a(branch, 0)) & _U32_MASK
