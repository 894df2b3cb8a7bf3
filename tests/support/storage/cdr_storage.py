"""A real CDR file with its database, and what an operator may do to them."""

from __future__ import annotations

import gzip
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

import orjson
from sqlalchemy import Engine, text

from proxy.storage import schema
from sipherd.cli.cdr_replay import replay_files
from workers.runtime import cdr_journal
from workers.storage.cdr_tables import CdrCopier
from workers.timekeeper.cdr_file import CdrFile

TABLES = (schema.acc_table, schema.missed_calls_table, schema.cdr_export_progress_table, schema.cdr_index_table)


class CdrStorage:
    """A node's CDR files and its database, with a method for each thing that can happen to them."""

    def __init__(self, directory: Path, url: str, engine: Engine) -> None:
        self.directory, self.url, self.engine = directory, url, engine
        self.file = CdrFile(directory / "cdr", directory / cdr_journal.CDR_JOURNAL_FILE)
        (directory / "old").mkdir()
        self.now, self.node_id = 1_700_000_000, 1
        self.restart()
        self.back_up_database()

    def append(self, cdrs: Iterable[Mapping[str, object]]) -> None:
        assert self.file.append([orjson.dumps(cdr) + b"\n" for cdr in cdrs])
        self.now += 100_000  # so that index entries expire
        os.utime(self.file.path, (self.now, self.now))

    def call(self) -> None:
        """Append the latest CDRs."""
        raise NotImplementedError

    def copy(self) -> None:
        with self.engine.begin() as connection:
            while self.copier.copy_batch(connection):
                pass

    def restart(self) -> None:
        self.file.close()
        self.copier = CdrCopier(self.node_id, self.file.path, self.directory, lambda: self.now)

    def change_node_id(self) -> None:
        self.node_id = self.node_id % 3 + 1
        self.restart()

    def rotate(self, directory: str = ".") -> Path:
        self.call()
        return self.file.path.rename(self.directory / directory / f"cdr.{self.now}")

    def rotate_away(self) -> None:
        self.rotate("old")

    def copy_and_truncate(self) -> None:
        self.call()
        (copy := self.directory / f"cdr.{self.now}.gz").write_bytes(gzip.compress(self.file.path.read_bytes()))
        os.utime(copy, (self.now, self.now))
        os.truncate(self.file.path, 0)

    def back_up_database(self) -> None:
        with self.engine.begin() as connection:
            self.dump = {table: connection.execute(table.select()).mappings().all() for table in TABLES}

    def restore_database(self) -> None:
        with self.engine.begin() as connection:
            for table, rows in self.dump.items():
                connection.execute(table.delete())
                if rows:
                    connection.execute(table.insert(), rows)

    def lose_bookkeeping(self) -> None:
        self.execute("DELETE FROM sipherd_accounted", "DELETE FROM sipherd_cdr_index")
        self.restart()

    def replay(self) -> None:
        files = [str(path) for pattern in ("cdr", "cdr.*") for path in self.directory.rglob(pattern)]
        assert replay_files(files, None, {"database": self.url}, False) == 0

    def execute(self, *statements: str) -> None:
        with self.engine.begin() as connection:
            for statement in statements:
                connection.execute(text(statement))


CDR_OPERATIONS = (
    *(
        CdrStorage.copy,
        CdrStorage.copy,
        CdrStorage.restart,
        CdrStorage.change_node_id,
        CdrStorage.rotate,
        CdrStorage.rotate_away,
    ),
    *(
        CdrStorage.copy_and_truncate,
        CdrStorage.back_up_database,
        CdrStorage.restore_database,
        CdrStorage.lose_bookkeeping,
        CdrStorage.replay,
    ),
)
