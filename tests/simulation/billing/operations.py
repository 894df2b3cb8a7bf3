"""The operator's actions as faults: restores, resizes, rotations and a new node ID, between the steps of a call."""

from __future__ import annotations

import io
import random
import shutil
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

from sqlalchemy import create_engine, text

from proxy.dialog.billing.clock_steps import SteadyClock
from proxy.shm.dialog_table import DialogTable
from sipherd.backup.table_dump import dump_table, load_table
from tests.simulation.billing.node import Node
from tests.simulation.billing.simulation import Scenario, Simulation
from tests.support.storage.cdr_storage import CDR_OPERATIONS, CdrStorage
from tests.support.storage.sqlite_database import empty_database
from workers.settings.sections import Config
from workers.tables.file_specs import TableSetupContext
from workers.tables.persistent import open_and_resize_table


class _NodeCdrs(CdrStorage):
    """The file and the database that get a simulated node's CDRs."""

    def __init__(self, directory: Path, node: Node) -> None:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        (directory / "billing.db").write_bytes(empty_database())
        url = f"sqlite:///{directory}/billing.db"
        super().__init__(directory, url, create_engine(url))
        self._node, self._written = node, 0

    def call(self) -> None:
        self.append(self._node.cdrs[self._written :])
        self._written = len(self._node.cdrs)

    def is_complete(self) -> bool:
        """Return True if `acc` has exactly the node's answered calls, which the ledger has checked."""
        answered = [cdr for cdr in self._node.cdrs if cdr["answer"] is not None]
        with self.engine.begin() as connection:
            rows = sorted(map(tuple, connection.execute(text("SELECT to_tag, ms_duration FROM acc"))))
        return rows == sorted((cdr["callee_tag"][:64], round(cdr["duration"] * 1_000)) for cdr in answered)


class OperatedSimulation(Simulation):
    """A simulation whose operator acts before each step. The node's clock was corrected by an hour long ago."""

    def __init__(self, scenario: Scenario, directory: Path, is_tracing: bool = False) -> None:
        super().__init__(scenario, directory, is_tracing)
        self._directory, self._choices = directory, random.Random(f"operator {scenario.seed}")
        self._storage = _NodeCdrs(directory / "cdrs", self.node)
        clock, (wall_ms, monotonic_ms) = SteadyClock(self.node.dialog_table), self._read_clocks()
        clock.start(wall_ms - 3_600_000, monotonic_ms)
        clock.save_system_clock_adjustment(wall_ms, monotonic_ms)

    def _read_clocks(self) -> tuple[int, int]:
        return self.node.worker.wall_ms, round(self.node.now * 1_000)

    def _interrupt(self) -> None:
        super()._interrupt()
        self.wait(1.5 - self.network.scheduler.now % 1)  # a stopping server waits for the responses to its pings
        self.node.set_time(self.network.scheduler.now)
        action = self._choices.choice((self._resize, self._restore, self._change_node_id))
        self.network.trace(f"* {action.__name__}")
        action()
        SteadyClock(self.node.dialog_table).start(*self._read_clocks())
        self.node.restart()
        self.network.flush()
        self._handle_cdrs(2)

    def _resize(self) -> None:
        self._reopen_dialogs(self.node.dialog_table.capacity + 8)

    def _restore(self) -> None:
        path, dump = self._directory / "dialogs.table", self._directory / "dump"
        dump_table(DialogTable, path, dump)
        load_table(DialogTable, dump, path)
        self._reopen_dialogs(self.node.dialog_table.capacity)

    def _change_node_id(self) -> None:
        self._storage.change_node_id()
        self.node.node_id = self._storage.node_id

    def _reopen_dialogs(self, capacity: int) -> None:
        log: Any = self.node.log
        self.node.dialog_table.close(is_clean_shutdown=True)
        context = TableSetupContext(self._directory, Config(), log)
        self.node.dialog_table = open_and_resize_table(context, "dialogs.table", DialogTable, capacity)

    def _handle_cdrs(self, count: int) -> None:
        self._storage.call()
        with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
            for operation in self._choices.choices(CDR_OPERATIONS, k=count):
                operation(self._storage)
            self._storage.copy()
            if self._storage.copier.gap_description:
                self._storage.replay()

    def _audit(self) -> Iterator[str]:
        yield from super()._audit()
        for _ in range(2):
            self._handle_cdrs(3)
            if not self._storage.is_complete():
                yield "acc differs from the CDRs, and no gap is reported"
        self._storage.file.close()
        self._storage.engine.dispose()
