"""Distributes a reloaded configuration and policy to all processes with a two-phase commit.

A revision is one numbered version of the configuration and policy. It is exchanged through
`ConfigReloadCoordinator`, which is mapped before the first fork.

The supervisor proposes a revision. Each process prepares for it and records whether it can apply
it. The supervisor then either commits the revision, so that all processes apply it, or withdraws
it, so that none does. A process that is forked later starts with the committed revision.

Workers take no part, because a reload replaces them.
"""

from __future__ import annotations

import mmap
import pickle
from dataclasses import dataclass
from typing import Final

from proxy.errors import ConfigError
from workers.runtime.log_levels import MAX_PROCESS_TABLE_ROWS, create_memfd
from workers.settings.sections import Config

CONFIG_RELOAD_SHM_BYTES: Final = 4 << 20
_INDEX_OF_PROPOSED_REVISION: Final = 0  # the number of the last proposed revision
_INDEX_OF_LAST_DECIDED_REVISION: Final = 1  # the last revision committed or withdrawn
_INDEX_OF_COMMITTED_REVISION: Final = 2  # the number of the committed revision
_INDEX_OF_CONFIG_LENGTH: Final = 3
# per row from here: 2 * the last revision voted on, plus 1 for yes
_INDEX_OF_VOTES_BY_PROCESS: Final = 4
# per row: the revision that the process runs
_INDEX_OF_REVISIONS_BY_PROCESS: Final = _INDEX_OF_VOTES_BY_PROCESS + MAX_PROCESS_TABLE_ROWS
_HEADER_U32_COUNT: Final = _INDEX_OF_REVISIONS_BY_PROCESS + MAX_PROCESS_TABLE_ROWS
SUPERVISOR_PROCESS_TABLE_ROW: Final = 0
_REVISION_DATA_OFFSET: Final = 4 * _HEADER_U32_COUNT


@dataclass(frozen=True, slots=True)
class ConfigRevision:
    """One version of a node's configuration: its settings and the compiled routing policy."""

    config: Config
    policy_bytecode: bytes

    def to_bytes(self) -> bytes:
        """Serialize the settings and the compiled policy with pickle.

        Only the same program version can read the result.
        """
        return pickle.dumps(self)

    @staticmethod
    def from_bytes(text: bytes) -> ConfigRevision:
        """Deserialize a revision from the output of `to_bytes()`."""
        revision = pickle.loads(text)
        assert isinstance(revision, ConfigRevision)
        return revision


class ConfigReloadCoordinator:
    """Shared memory that coordinates a configuration reload among all processes.

    The supervisor offers a new configuration revision here, and each process votes on whether it
    can apply it. Revision numbers count up from the constructor's `first` argument.
    """

    def __init__(self, first: int = 1, fd: int | None = None) -> None:
        self.fd = create_memfd(CONFIG_RELOAD_SHM_BYTES) if fd is None else fd
        self._mmap = mmap.mmap(self.fd, CONFIG_RELOAD_SHM_BYTES)
        self._header_u32s = memoryview(self._mmap)[:_REVISION_DATA_OFFSET].cast("I")
        if fd is None:
            self._header_u32s[_INDEX_OF_PROPOSED_REVISION] = self._header_u32s[_INDEX_OF_LAST_DECIDED_REVISION] = first
            self._commit(first)

    # -- the supervisor ----------------------------------------------------------------------------

    def store_revision(self, revision: ConfigRevision) -> None:
        """Write a new configuration revision to shared memory in preparation for a reload.

        The other processes do not read it until `ask_processes_to_prepare_reload()` is called.
        """
        text = revision.to_bytes()
        if len(text) > CONFIG_RELOAD_SHM_BYTES - _REVISION_DATA_OFFSET:
            raise ConfigError(["The configuration and its routing script are too large."])
        self._header_u32s[_INDEX_OF_CONFIG_LENGTH] = len(text)
        self._mmap[_REVISION_DATA_OFFSET : _REVISION_DATA_OFFSET + len(text)] = text

    def ask_processes_to_prepare_reload(self) -> None:
        """Ask every process to prepare for the new configuration written by `store_revision()`."""
        self._header_u32s[_INDEX_OF_PROPOSED_REVISION] += 1

    def commit_or_abort_reload(self, should_commit: bool) -> None:
        """End a configuration reload by telling all processes to apply or discard the new revision.

        They apply it if `should_commit` is True.
        """
        if should_commit:
            self._commit(self._header_u32s[_INDEX_OF_PROPOSED_REVISION])
        self._header_u32s[_INDEX_OF_LAST_DECIDED_REVISION] = self._header_u32s[_INDEX_OF_PROPOSED_REVISION]

    def _commit(self, revision_number: int) -> None:
        self._header_u32s[_INDEX_OF_COMMITTED_REVISION] = revision_number
        self.set_active_revision(SUPERVISOR_PROCESS_TABLE_ROW, revision_number)

    def is_config_accepted_by_process(self, process_table_row: int) -> bool | None:
        """Return True if a process can apply the new configuration, False if it cannot, or None if
        it has not responded yet.
        """
        revision_number, ready = divmod(self._header_u32s[_INDEX_OF_VOTES_BY_PROCESS + process_table_row], 2)
        return bool(ready) if revision_number == self.proposed_revision_number else None

    # -- every process -----------------------------------------------------------------------------

    def load_revision(self) -> ConfigRevision:
        """Read the new configuration and compiled policy that the supervisor has written to shared
        memory for a reload.
        """
        return ConfigRevision.from_bytes(
            self._mmap[_REVISION_DATA_OFFSET : _REVISION_DATA_OFFSET + self._header_u32s[_INDEX_OF_CONFIG_LENGTH]]
        )

    @property
    def proposed_revision_number(self) -> int:
        """The number of the latest configuration revision that the supervisor has asked the
        processes to prepare for.
        """
        return self._header_u32s[_INDEX_OF_PROPOSED_REVISION]

    @property
    def last_committed_or_aborted_revision(self) -> int:
        """The number of the last configuration revision that a reload applied or discarded."""
        return self._header_u32s[_INDEX_OF_LAST_DECIDED_REVISION]

    @property
    def committed_revision_number(self) -> int:
        """The number of the configuration revision that all processes are meant to run."""
        return self._header_u32s[_INDEX_OF_COMMITTED_REVISION]

    def get_active_revision(self, process_table_row: int) -> int:
        """Return the number of the configuration revision that a process is running."""
        return self._header_u32s[_INDEX_OF_REVISIONS_BY_PROCESS + process_table_row]

    def set_active_revision(self, process_table_row: int, revision_number: int) -> None:
        """Record which configuration revision a process is running."""
        self._header_u32s[_INDEX_OF_REVISIONS_BY_PROCESS + process_table_row] = revision_number

    def report_readiness_for_revision(self, process_table_row: int, revision_number: int, ready: bool) -> None:
        """Report to the supervisor whether a process can apply a new configuration revision.

        `process_table_row` identifies the process, and `revision_number` identifies the
        revision.
        """
        self._header_u32s[_INDEX_OF_VOTES_BY_PROCESS + process_table_row] = 2 * revision_number + ready
