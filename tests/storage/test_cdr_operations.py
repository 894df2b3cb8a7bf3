"""Each call is in the CDR tables once, or is reported as missing, whatever the operator does."""

from __future__ import annotations

import gzip
import os
import random
import time
from pathlib import Path

import orjson
import pytest
from sqlalchemy import Engine, text

from proxy.storage import schema
from tests.storage.conftest import only_on
from workers.cli.cdr_replay import replay_files
from workers.runtime import cdr_journal
from workers.storage.cdr_tables import CdrCopier
from workers.storage.database_clock import make_past_time_formatter
from workers.timekeeper.cdr_file import CdrFile

TABLES = (schema.acc_table, schema.missed_calls_table, schema.cdr_export_progress_table, schema.cdr_index_table)


class Site:
    """A node's CDR files and its database, with a method for each thing that can happen to them."""

    def __init__(self, directory: Path, url: str, engine: Engine) -> None:
        self.directory, self.url, self.engine = directory, url, engine
        self.file = CdrFile(directory / "cdr", directory / cdr_journal.CDR_JOURNAL_FILE)
        (directory / "old").mkdir()
        self.now, self.node_id, self.calls = 1_700_000_000, 1, []
        self.restart()
        self.back_up_database()

    def call(self) -> None:
        self.now += 100_000  # so that index entries expire
        for answer in (self.now - 60, None, None):  # the failed attempts have identical rows
            cdr = {"did": f"1.7.{len(self.calls)}", "call_id": f"c{self.now}", "caller_tag": "a", "callee_tag": "b"}
            cdr |= {"start": self.now - 70, "answer": answer, "end": self.now, "duration": 60 if answer else 0}
            cdr |= {"code": 200 if answer else 486, "variables": {}}
            assert self.file.append([orjson.dumps(cdr) + b"\n"])
            self.calls.append((cdr["call_id"], str(cdr["code"])))
        os.utime(self.file.path, (self.now, self.now))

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

    def is_complete(self) -> bool:
        query = text("SELECT callid, sip_code FROM acc UNION ALL SELECT callid, sip_code FROM missed_calls")
        with self.engine.begin() as connection:
            return sorted(map(tuple, connection.execute(query))) == self.calls


ACTIONS = (
    *(Site.call, Site.copy, Site.copy, Site.restart, Site.change_node_id, Site.rotate, Site.rotate_away),
    *(Site.copy_and_truncate, Site.back_up_database, Site.restore_database, Site.lose_bookkeeping, Site.replay),
)


@pytest.fixture
def site(tmp_path, url, engine):
    yield (site := Site(tmp_path, url, engine))
    site.file.close()


@pytest.mark.parametrize(
    ("kind", "seed"), [("mariadb", 0), ("postgresql", 0), *(("sqlite", seed) for seed in range(8))]
)
def test_each_call_is_billed_once_or_reported_missing(site, seed):
    for action in random.Random(seed).choices(ACTIONS, k=40):
        action(site)
        assert action is not Site.copy or site.is_complete() or site.copier.gap_description
    site.copy()
    site.execute("DELETE FROM acc WHERE id % 2 = 0")
    site.replay()
    site.copy()
    assert (site.is_complete(), site.copier.gap_description) == (True, "")


@only_on("sqlite")
def test_routine_operations_leave_no_gap(site):
    for actions in (
        [Site.rotate_away],
        [Site.rotate_away, Site.copy, Site.change_node_id],
        [Site.rotate, Site.copy_and_truncate] * 4 + [Site.restart],
    ):
        for action in (Site.call, Site.copy, *actions, Site.call, Site.copy):
            action(site)
        assert (site.is_complete(), site.copier.gap_description) == (True, "")


@only_on("sqlite")
def test_calls_after_the_restore_of_an_older_cdr_file_are_copied(site):
    site.call()
    older = site.file.path.read_bytes()
    site.call(), site.call(), site.copy()
    site.file.path.write_bytes(older)
    site.restart(), site.call(), site.copy()
    assert site.is_complete()


@only_on("sqlite")
def test_gap_is_reported_until_its_whole_file_is_replayed_or_forgotten(site, capsys):
    lost = site.rotate("old")
    lost.write_bytes(lost.read_bytes().replace(b'"code":486', b'"code":"x"', 1))
    site.copy()
    assert replay_files([str(lost)], None, {"database": site.url}, False) == 1
    assert "missing or invalid code" in capsys.readouterr().err
    site.restart(), site.copy()
    assert "the file that begins at 2023-11-16 02:00:00 UTC" in site.copier.gap_description
    replay_files([], None, {"database": site.url}, True)
    site.copy()
    assert site.copier.gap_description == ""


def test_journal_keeps_the_newest_files(tmp_path):
    ends = [
        cdr_journal.CdrFilePosition(str(number), 9, number) for number in range(cdr_journal.MAX_JOURNAL_ENTRIES + 2)
    ]
    for end in ends:
        cdr_journal.record_file_end(tmp_path / "list", end)
    assert cdr_journal.read_journal(tmp_path / "list") == ends[cdr_journal.MAX_JOURNAL_ENTRIES // 2 :]


@only_on("sqlite", "postgresql")
def test_time_has_the_utc_offset_of_the_call(kind, engine):
    zone, change = "CET-1CEST,M3.5.0,M10.5.0/3", 1_774_746_000
    try:
        with pytest.MonkeyPatch.context() as patch, engine.begin() as connection:
            patch.setenv("TZ", zone), time.tzset()
            if kind == "postgresql":
                connection.execute(text(f"SET LOCAL TIME ZONE '{zone}'"))
            times = list(map(make_past_time_formatter(connection), (change - 1, change)))
    finally:
        time.tzset()
    assert times == ["2026-03-29 01:59:59", "2026-03-29 03:00:00"]
