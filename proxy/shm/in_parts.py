"""Iterate over a shared table in batches, so the caller can do other work in between."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

ItemT = TypeVar("ItemT")


def iter_batches(
    read: Callable[[int, int], tuple[list[ItemT], int]], size: int
) -> Iterator[list[ItemT]]:
    """Yield batches from a cursor-based function such as `SharedHashTable.scan`, `size` at a
    time.
    """
    cursor = 0
    while True:
        found, cursor = read(cursor, size)
        yield found
        if cursor == 0:
            return
