"""Configuration revisions (settings plus policy) and their two-phase distribution.

The `ConfigRevisionBoard` is mapped before the first fork. The supervisor offers a revision there;
each process prepares for it and votes in its row; the supervisor then either commits it, and all
processes apply it, or withdraws it, and none does. A process forked later starts with the committed
revision.
"""

from __future__ import annotations

import mmap
import pickle
from dataclasses import dataclass
from typing import Final

from proxy.errors import ConfigError
from workers.runtime.log_levels import ROWS, create_memfd
from workers.settings.sections import Config

AREA_BYTES: Final = 4 << 20
_OFFERED: Final = 0  # the number of the last offer
_SETTLED: Final = 1  # the number of the last offer committed or withdrawn
_COMMITTED: Final = 2  # the number of the committed revision
_LENGTH: Final = 3
_VOTES: Final = 4  # per row from here: 2 * the last offer voted on, plus 1 for yes
_ACTIVE: Final = _VOTES + ROWS  # per row: the revision that the process runs
_WORDS: Final = _ACTIVE + ROWS
SUPERVISOR_ROW: Final = 0
_TEXT_AT: Final = 4 * _WORDS


@dataclass(frozen=True, slots=True)
class ConfigRevision:
    """One version of a node's configuration: its settings and the compiled routing policy."""

    config: Config
    policy_bytecode: bytes

    def to_bytes(self) -> bytes:
        """Serialize the revision; only the same program version can read the result."""
        return pickle.dumps(self)

    @staticmethod
    def from_bytes(text: bytes) -> ConfigRevision:
        """Deserialize a revision from the output of `to_bytes()`."""
        revision = pickle.loads(text)
        assert isinstance(revision, ConfigRevision)
        return revision


class ConfigRevisionBoard:
    """Shared memory that coordinates a configuration reload among all processes.

    The supervisor offers a new configuration revision here, and each process votes on whether it
    can apply it. Revision numbers count up from `first`, the revision at start-up.
    """

    def __init__(self, first: int = 1, fd: int | None = None) -> None:
        self.fd = create_memfd(AREA_BYTES) if fd is None else fd
        self._map = mmap.mmap(self.fd, AREA_BYTES)
        self._words = memoryview(self._map)[:_TEXT_AT].cast("I")
        if fd is None:
            self._words[_OFFERED] = self._words[_SETTLED] = first
            self._commit(first)

    # -- the supervisor ----------------------------------------------------------------------------

    def store_revision(self, revision: ConfigRevision) -> None:
        """Write a new configuration revision to shared memory in preparation for a reload.

        The other processes do not read it until `offer_revision()` is called.
        """
        text = revision.to_bytes()
        if len(text) > AREA_BYTES - _TEXT_AT:
            raise ConfigError(["The configuration and its routing script are too large."])
        self._words[_LENGTH] = len(text)
        self._map[_TEXT_AT : _TEXT_AT + len(text)] = text

    def offer_revision(self) -> None:
        """Ask every process to prepare for the revision stored by `store_revision()`."""
        self._words[_OFFERED] += 1

    def commit_or_withdraw(self, holds: bool) -> None:
        """End a configuration reload by telling all processes to apply or discard the new revision.

        They apply it if `holds` is True.
        """
        if holds:
            self._commit(self._words[_OFFERED])
        self._words[_SETTLED] = self._words[_OFFERED]

    def _commit(self, number: int) -> None:
        self._words[_COMMITTED] = number
        self.set_active_revision(SUPERVISOR_ROW, number)

    def get_vote(self, row: int) -> bool | None:
        """Return whether a process can apply the offered revision, or None if it has not voted."""
        number, ready = divmod(self._words[_VOTES + row], 2)
        return bool(ready) if number == self.offered_revision_number else None

    # -- every process -----------------------------------------------------------------------------

    def load_revision(self) -> ConfigRevision:
        """Return the revision stored by `store_revision()`."""
        return ConfigRevision.from_bytes(self._map[_TEXT_AT : _TEXT_AT + self._words[_LENGTH]])

    @property
    def offered_revision_number(self) -> int:
        """The number of the last configuration revision offered to the processes in a reload."""
        return self._words[_OFFERED]

    @property
    def last_decided_revision(self) -> int:
        """The number of the last configuration revision that a reload applied or discarded."""
        return self._words[_SETTLED]

    @property
    def committed_revision_number(self) -> int:
        """The number of the configuration revision that all processes are meant to run."""
        return self._words[_COMMITTED]

    def get_active_revision(self, row: int) -> int:
        """Return the number of the revision that the process in `row` is running."""
        return self._words[_ACTIVE + row]

    def set_active_revision(self, row: int, number: int) -> None:
        """Record that the process in `row` is running revision `number`."""
        self._words[_ACTIVE + row] = number

    def cast_vote(self, row: int, number: int, ready: bool) -> None:
        """Report to the supervisor whether a process can apply a new configuration revision.

        `row` is the process's row in the process table, and `number` identifies the revision.
        """
        self._words[_VOTES + row] = 2 * number + ready
