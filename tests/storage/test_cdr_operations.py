"""Each call is in the CDR tables once, or is reported as missing, whatever the operator does."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest
from sqlalchemy import Engine, text

from sipherd.cli.cdr_replay import replay_files
from tests.storage.conftest import only_on
from tests.support.sizes import sized
from tests.support.storage.cdr_storage import CDR_OPERATIONS, CdrStorage
from workers.runtime import cdr_journal
from workers.storage.database_clock import make_past_time_formatter


class Site(CdrStorage):
    """A node whose every answered call comes with two failed attempts that have identical rows."""

    def __init__(self, directory: Path, url: str, engine: Engine) -> None:
        super().__init__(directory, url, engine)
        self.calls: list[tuple[str, str]] = []

    def call(self) -> None:
        now = self.now
        for answer, code in ((now - 60, 200), (None, 486), (None, 486)):
            cdr = {"did": f"1.7.{len(self.calls)}", "call_id": f"c{now}", "caller_tag": "a", "callee_tag": "b"}
            times = {"start": now - 70, "answer": answer, "end": now, "duration": 60 if answer else 0}
            self.append([{**cdr, **times, "code": code, "variables": {}}])
            self.calls.append((f"c{now}", str(code)))

    def is_complete(self) -> bool:
        query = text("SELECT callid, sip_code FROM acc UNION ALL SELECT callid, sip_code FROM missed_calls")
        with self.engine.begin() as connection:
            return sorted(map(tuple, connection.execute(query))) == self.calls


@pytest.fixture
def site(tmp_path, url, engine):
    yield (site := Site(tmp_path, url, engine))
    site.file.close()


@pytest.mark.parametrize(
    ("kind", "seed"), [("mariadb", 0), ("postgresql", 0), *(("sqlite", seed) for seed in range(sized(3, full=8)))]
)
def test_each_call_is_billed_once_or_reported_missing(site, seed):
    for action in random.Random(seed).choices((Site.call, *CDR_OPERATIONS), k=40):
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
    assert "the file that begins at 2023-11-14 22:13:20 UTC" in site.copier.gap_description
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
