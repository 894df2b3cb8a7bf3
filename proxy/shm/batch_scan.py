"""Iterate over a shared table in batches, so the caller can do other work in between."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

ItemT = TypeVar("ItemT")


def iter_batches(
    scan_function: Callable[[int, int], tuple[list[ItemT], int]], batch_size: int
) -> Iterator[list[ItemT]]:
    """Yield the items of a shared table in batches of about `batch_size`.

    `scan_function` is a cursor-based scan function such as `SharedHashTable.scan`.
    """
    cursor = 0
    while True:
        batch, cursor = scan_function(cursor, batch_size)
        yield batch
        if cursor == 0:
            return
