"""Iterate over a shared table in batches, so the caller can do other work in between."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

Found = TypeVar("Found")


def in_parts(
    read: Callable[[int, int], tuple[list[Found], int]], size: int
) -> Iterator[list[Found]]:
    """Yield batches from a cursor-based function such as `Table.scan`, `size` at a time."""
    cursor = 0
    while True:
        found, cursor = read(cursor, size)
        yield found
        if cursor == 0:
            return
