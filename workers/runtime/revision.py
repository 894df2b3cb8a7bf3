"""Distributes a reloaded configuration and policy to all processes with a two-phase commit.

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
from workers.runtime.log_levels import MAX_PROCESS_ROWS, create_memfd
from workers.settings.sections import Config

SHARED_MEMORY_BYTES: Final = 4 << 20
_OFFERED_REVISION_INDEX: Final = 0  # the number of the last offer
_DECIDED_REVISION_INDEX: Final = 1  # the number of the last offer committed or withdrawn
_COMMITTED_REVISION_INDEX: Final = 2  # the number of the committed revision
_REVISION_LENGTH_INDEX: Final = 3
_FIRST_VOTE_INDEX: Final = 4  # per row from here: 2 * the last offer voted on, plus 1 for yes
_FIRST_ACTIVE_REVISION_INDEX: Final = (
    _FIRST_VOTE_INDEX + MAX_PROCESS_ROWS
)  # per row: the revision that the process runs
_HEADER_U32_COUNT: Final = _FIRST_ACTIVE_REVISION_INDEX + MAX_PROCESS_ROWS
SUPERVISOR_ROW: Final = 0
_REVISION_DATA_OFFSET: Final = 4 * _HEADER_U32_COUNT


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
        self.fd = create_memfd(SHARED_MEMORY_BYTES) if fd is None else fd
        self._mmap = mmap.mmap(self.fd, SHARED_MEMORY_BYTES)
        self._header_u32s = memoryview(self._mmap)[:_REVISION_DATA_OFFSET].cast("I")
        if fd is None:
            self._header_u32s[_OFFERED_REVISION_INDEX] = self._header_u32s[
                _DECIDED_REVISION_INDEX
            ] = first
            self._commit(first)

    # -- the supervisor ----------------------------------------------------------------------------

    def store_revision(self, revision: ConfigRevision) -> None:
        """Write a new configuration revision to shared memory in preparation for a reload.

        The other processes do not read it until `offer_revision()` is called.
        """
        text = revision.to_bytes()
        if len(text) > SHARED_MEMORY_BYTES - _REVISION_DATA_OFFSET:
            raise ConfigError(["The configuration and its routing script are too large."])
        self._header_u32s[_REVISION_LENGTH_INDEX] = len(text)
        self._mmap[_REVISION_DATA_OFFSET : _REVISION_DATA_OFFSET + len(text)] = text

    def offer_revision(self) -> None:
        """Ask every process to prepare for the new configuration written by `store_revision()`."""
        self._header_u32s[_OFFERED_REVISION_INDEX] += 1

    def commit_or_withdraw(self, should_commit: bool) -> None:
        """End a configuration reload by telling all processes to apply or discard the new revision.

        They apply it if `should_commit` is True.
        """
        if should_commit:
            self._commit(self._header_u32s[_OFFERED_REVISION_INDEX])
        self._header_u32s[_DECIDED_REVISION_INDEX] = self._header_u32s[_OFFERED_REVISION_INDEX]

    def _commit(self, revision_number: int) -> None:
        self._header_u32s[_COMMITTED_REVISION_INDEX] = revision_number
        self.set_active_revision(SUPERVISOR_ROW, revision_number)

    def get_vote(self, row: int) -> bool | None:
        """Return True if a process can apply the new configuration, False if it cannot, or None if
        it has not responded yet. `row` is the process's row in the process table.
        """
        revision_number, ready = divmod(self._header_u32s[_FIRST_VOTE_INDEX + row], 2)
        return bool(ready) if revision_number == self.offered_revision_number else None

    # -- every process -----------------------------------------------------------------------------

    def load_revision(self) -> ConfigRevision:
        """Read the new configuration and compiled policy that the supervisor has written to shared
        memory for a reload.
        """
        return ConfigRevision.from_bytes(
            self._mmap[
                _REVISION_DATA_OFFSET : _REVISION_DATA_OFFSET
                + self._header_u32s[_REVISION_LENGTH_INDEX]
            ]
        )

    @property
    def offered_revision_number(self) -> int:
        """The number of the latest configuration revision that the supervisor has asked the
        processes to prepare for.
        """
        return self._header_u32s[_OFFERED_REVISION_INDEX]

    @property
    def last_decided_revision(self) -> int:
        """The number of the last configuration revision that a reload applied or discarded."""
        return self._header_u32s[_DECIDED_REVISION_INDEX]

    @property
    def committed_revision_number(self) -> int:
        """The number of the configuration revision that all processes are meant to run."""
        return self._header_u32s[_COMMITTED_REVISION_INDEX]

    def get_active_revision(self, row: int) -> int:
        """Return the number of the configuration revision that a process is running. `row` is the
        process's row in the process table.
        """
        return self._header_u32s[_FIRST_ACTIVE_REVISION_INDEX + row]

    def set_active_revision(self, row: int, revision_number: int) -> None:
        """Record which configuration revision a process is running. `row` is the process's row in
        the process table.
        """
        self._header_u32s[_FIRST_ACTIVE_REVISION_INDEX + row] = revision_number

    def cast_vote(self, row: int, revision_number: int, ready: bool) -> None:
        """Report to the supervisor whether a process can apply a new configuration revision.

        `row` is the process's row in the process table, and `revision_number` identifies the
        revision.
        """
        self._header_u32s[_FIRST_VOTE_INDEX + row] = 2 * revision_number + ready
