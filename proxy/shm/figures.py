"""What policies count for statistics and metrics, over all workers."""

from __future__ import annotations

from collections.abc import Iterable

from proxy.shm.named_words import NamedWords


class Figures:
    """The figures that the configuration names."""

    def __init__(self, words: NamedWords, names: Iterable[str]) -> None:
        self._arena = words.arena
        in_use = [name.encode() for name in names]
        self._places = {name.decode(): words.enter(name, in_use) for name in in_use}

    def count(self, name: str, by: int) -> None:
        """Add to a figure; KeyError for a name that is not configured."""
        self._arena.add_u64(self._places[name], by)

    def values(self) -> dict[str, int]:
        """All of them."""
        return {name: self._arena.u64(at) for name, at in self._places.items()}

    def reset(self, name: str) -> None:
        """Count from zero again."""
        self._arena.put_u64(self._places[name], 0)
