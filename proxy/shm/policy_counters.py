"""Custom counters that policies increment, shared by all workers."""

from __future__ import annotations

from collections.abc import Iterable

from proxy.shm.named_integers import NamedSharedIntegers


class PolicyCounters:
    """The custom policy counters declared in the configuration."""

    def __init__(self, integers: NamedSharedIntegers, names: Iterable[str]) -> None:
        self._arena = integers.arena
        in_use = [name.encode() for name in names]
        self._offset_by_counter_name = {
            name.decode(): integers.find_or_allocate_integer(name, in_use) for name in in_use
        }

    def increment(self, name: str, amount: int) -> None:
        """Add `amount` to a counter; raise KeyError if the name is not configured."""
        self._arena.add_u64(self._offset_by_counter_name[name], amount)

    def values(self) -> dict[str, int]:
        """Return the current value of every counter, by name."""
        return {name: self._arena.u64(offset) for name, offset in self._offset_by_counter_name.items()}

    def reset(self, name: str) -> None:
        """Reset a counter to zero."""
        self._arena.put_u64(self._offset_by_counter_name[name], 0)
