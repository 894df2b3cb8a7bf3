"""A revision: a configuration and its policy, numbered, and how all processes come to have one.

The board is mapped before the first fork. The supervisor offers a revision there; each process
makes itself ready for it and says so in its row; then the supervisor says that it holds, and all
take it, or that it is withdrawn, and none does. A process forked later begins with what holds.
"""

from __future__ import annotations

import mmap
import pickle
from dataclasses import dataclass
from typing import Final

from proxy.errors import ConfigError
from workers.runtime.log_levels import ROWS, shared_bytes
from workers.settings.sections import Config

AREA_BYTES: Final = 4 << 20
_OFFERED: Final = 0  # the number of the last offer
_SETTLED: Final = 1  # the number of the last offer that was decided on
_HOLDS: Final = 2  # the number of the revision that holds
_LENGTH: Final = 3
_ANSWER: Final = 4  # from here on, per row: twice the last offer answered, and 1 for a yes
_ACTIVE: Final = _ANSWER + ROWS  # the revision that a process serves by
_WORDS: Final = _ACTIVE + ROWS
SUPERVISOR_ROW: Final = 0
_TEXT_AT: Final = 4 * _WORDS


@dataclass(frozen=True, slots=True)
class ConfigRevision:
    """What the processes of a node serve by; `script` is compiled, as marshal writes code."""

    config: Config
    script: bytes

    def encoded(self) -> bytes:
        """For this version of the program alone."""
        return pickle.dumps(self)

    @staticmethod
    def decoded(text: bytes) -> ConfigRevision:
        """The one that encoded() gave this for."""
        revision = pickle.loads(text)
        assert isinstance(revision, ConfigRevision)
        return revision


class RevisionBoard:
    """The shared memory of offers; numbers begin with that of the revision of the start."""

    def __init__(self, first: int = 1, fd: int | None = None) -> None:
        self.fd = shared_bytes(AREA_BYTES) if fd is None else fd
        self._map = mmap.mmap(self.fd, AREA_BYTES)
        self._words = memoryview(self._map)[:_TEXT_AT].cast("I")
        if fd is None:
            self._words[_OFFERED] = self._words[_SETTLED] = first
            self._hold(first)

    # -- the supervisor ----------------------------------------------------------------------------

    def put(self, revision: ConfigRevision) -> None:
        """Leave what is offered next; nobody looks at it before offer()."""
        text = revision.encoded()
        if len(text) > AREA_BYTES - _TEXT_AT:
            raise ConfigError(["The configuration and its routing script are too large."])
        self._words[_LENGTH] = len(text)
        self._map[_TEXT_AT : _TEXT_AT + len(text)] = text

    def offer(self) -> None:
        """Let every process make itself ready for what put() has left."""
        self._words[_OFFERED] += 1

    def settle(self, holds: bool) -> None:
        """The offer holds, for all, or is withdrawn."""
        if holds:
            self._hold(self._words[_OFFERED])
        self._words[_SETTLED] = self._words[_OFFERED]

    def _hold(self, number: int) -> None:
        self._words[_HOLDS] = number
        self.set_active(SUPERVISOR_ROW, number)

    def answer_of(self, row: int) -> bool | None:
        """Whether a process can take the offer; None: it has not said yet."""
        number, ready = divmod(self._words[_ANSWER + row], 2)
        return bool(ready) if number == self.offered else None

    # -- every process -----------------------------------------------------------------------------

    def revision(self) -> ConfigRevision:
        """What put() has left."""
        return ConfigRevision.decoded(self._map[_TEXT_AT : _TEXT_AT + self._words[_LENGTH]])

    @property
    def offered(self) -> int:
        """The number of the last offer."""
        return self._words[_OFFERED]

    @property
    def settled(self) -> int:
        """The number of the last offer that was decided on."""
        return self._words[_SETTLED]

    @property
    def holds(self) -> int:
        """The number of the revision that holds."""
        return self._words[_HOLDS]

    def active(self, row: int) -> int:
        """The revision that a process serves by."""
        return self._words[_ACTIVE + row]

    def set_active(self, row: int, number: int) -> None:
        """A process serves by this revision."""
        self._words[_ACTIVE + row] = number

    def answer(self, row: int, number: int, ready: bool) -> None:
        """A process is ready for an offer, or cannot take it."""
        self._words[_ANSWER + row] = 2 * number + ready
