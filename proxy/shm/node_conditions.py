"""Small facts that one process publishes for the health check, in the table of periodic jobs."""

from __future__ import annotations

from typing import Final

from proxy.shm.named_words import NamedSharedIntegers

# No job can have these names.
READS_SUBSCRIBERS: Final = b"@subscribers"  # 1 if workers take passwords from the database
CDR_FILE_ERRNO: Final = b"@cdr-errno"  # why the CDR file cannot be written; 0 if it can
# As in wanted_events.py: the low bits belong to the jobs, and the top bit prevents reuse.
_FIRST_BIT: Final = 16
_IN_USE: Final = 1 << 62


def publish_condition(words: NamedSharedIntegers, name: bytes, value: int) -> None:
    """Store the value of a condition for the other processes of this node."""
    offset = words.find_or_allocate(name) if value else words.find_offset(name)
    if offset:
        words.arena.compare_swap_u64(offset, words.arena.u64(offset), value << _FIRST_BIT | _IN_USE)


def read_condition(words: NamedSharedIntegers, name: bytes) -> int:
    """Return the value of a condition, or 0 if none has been published."""
    offset = words.find_offset(name)
    return (words.arena.u64(offset) & ~_IN_USE) >> _FIRST_BIT if offset else 0
