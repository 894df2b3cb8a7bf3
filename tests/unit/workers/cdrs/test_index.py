"""Whatever the state of the index, a query returns what a plain merge of all CDRs in memory returns."""

from __future__ import annotations

import random
import time

import orjson
import pytest

from proxy.dialog.billing.duplicate_cdrs import DistinctCalls, summarize_cdr
from proxy.numbers.home import Home
from tests.support.sizes import sized
from workers.cdrs import duplicates, index_files, index_part, query, search
from workers.cdrs.catalog import Catalog
from workers.cdrs.completeness import Period
from workers.cdrs.fields import read_end_ms
from workers.cdrs.index_files import IndexFiles
from workers.cdrs.members import compress_member
from workers.cdrs.selection import Selection, parse_selection
from workers.cdrs.store import CopyStore, summarize_member
from workers.settings.storage import DialogSettings

START = 1_800_000_000
USERS = [f"+493055510{n}@{'ab'[n % 2]}.example" for n in range(5)]
FILTERS = [{"user": USERS[0]}, {"tenant": "b.example"}, {"number": "030 555103"}, {"carrier": "south"}]


def make_cdrs(generator):
    """Return CDRs in which few call keys recur, so that they form chains, and disagree in every filtered field."""
    cdrs = []
    for _ in range(300):
        start = START + generator.randrange(1_500)
        cdr = {
            "did": f"{generator.randrange(2)}.7.{generator.choice((1, 2, generator.randrange(200)))}",
            "call_id": "c",
            "start": start,
            "answer": generator.choice((None, start + 1)),
            "end": start + generator.choice((2, 10, 40, 900)),
            "billed_to": generator.choice(USERS),
            "called_user": generator.choice(("", *USERS)),
            "caller_id": generator.choice(USERS).partition("@")[0],
            "gateways": generator.choice(("north", "north south", "south north")),
            "inferred": generator.choice(([], ["end"])),
        }
        cdrs += [cdr] * generator.choice((1, 1, 2))
    generator.shuffle(cdrs)
    return cdrs


def merge_in_memory(cdrs, period, selection):
    calls = DistinctCalls()
    ranked = sorted(cdrs, key=lambda cdr: (-summarize_cdr(cdr).rank, -len(orjson.dumps(cdr)), orjson.dumps(cdr)))
    best = [cdr for cdr in ranked if calls.add(summarize_cdr(cdr)) and period.has(read_end_ms(cdr))]
    return sorted((read_end_ms(cdr), orjson.dumps(cdr)) for cdr in map(selection.apply, best) if cdr)


class Copies:
    def __init__(self, directory):
        self.settings = DialogSettings.model_construct(cdr_file=directory / "cdr.jsonl")
        self.store = CopyStore(self.settings.cdr_copy_directory, 1, START * 1_000)
        self.catalog: Catalog = self.store.catalog
        self.repairs = []

    def append(self, number, cdrs):
        name = f"1-20270101T000000Z-{number:08}.copy"
        self.store.append(name, compress_member(b"".join(orjson.dumps(cdr) + b"\n" for cdr in cdrs)))
        self.catalog.extend_segment(name, summarize_member(cdrs, self.catalog.stored_bytes[name]))

    def update_index(self, idle_s=0):
        list(IndexFiles(self.store.directory).update(self.catalog.stored_bytes, time.time() + idle_s))
        return sorted((self.store.directory / "index").iterdir())

    def read(self, period=Period(), selection=Selection()):  # noqa: B008
        self.query = query.CdrQuery(self.settings, self.store.state, period, [], self.repairs.append)
        return [call[:2] for calls in self.query.read(selection) for call in calls]


@pytest.fixture
def copies(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr("os.fdatasync", lambda _: None)
    monkeypatch.setattr(index_part, "PART_BYTES", 2_500)
    monkeypatch.setattr(index_files, "_SMALL_PART_BYTES", 600)
    monkeypatch.setattr(search, "_CALLS_PER_BATCH", 40)
    monkeypatch.setattr(duplicates, "_ROWS_PER_COMPARISON", 15)
    return Copies(tmp_path)


@pytest.mark.parametrize("seed", range(sized(4, full=200)))
def test_query_agrees_with_a_merge_in_memory(copies, seed):
    generator = random.Random(seed)
    cdrs = make_cdrs(generator)
    for position in range(0, len(cdrs), 8):
        copies.append(generator.randrange(3), cdrs[position : position + 8])
        if generator.random() < 0.4:
            for path in copies.update_index(generator.choice((0, 0, 700))):
                content, fault = path.read_bytes(), generator.randrange(30)
                if fault == 0:
                    path.unlink()
                elif fault == 1:
                    path.write_bytes(content[: len(content) // 2])
                elif fault == 2:
                    path.write_bytes(content[:99] + b"?" + content[100:])
    for filters in ({}, *FILTERS, FILTERS[1] | FILTERS[2]):
        first, last = sorted(generator.sample(range(START, START + 2_000), 2))
        selection = parse_selection(Home("DE"), "", **filters)
        for period in (Period(first * 1_000, last * 1_000), Period()):
            expected = merge_in_memory(cdrs, period, selection)
            assert copies.read(period, selection) == expected
        assert (bool(expected), copies.query.obstacles) == (True, [])


def test_index_covers_each_byte_once_and_spares_a_query_all_indexing(copies, monkeypatch):
    cdrs = make_cdrs(random.Random(0))
    for position in range(0, len(cdrs), 8):
        copies.append(0, cdrs[position : position + 8])
        copies.update_index()
    paths = copies.update_index(idle_s=700)
    paths[1].write_bytes(b"")
    expected = copies.read()
    assert copies.update_index(idle_s=700) == paths
    ranges = sorted([*map(int, path.suffixes[-2][1:].split("-"))] for path in paths)
    assert [start for start, _ in ranges] == [0, *(stop for _, stop in ranges[:-1])]
    assert all(stop - start >= index_part.PART_BYTES for start, stop in ranges[:-1])
    monkeypatch.delattr(query, "build_part")
    assert copies.read() == expected
    copies.store.delete_except(())
    assert copies.update_index() == []


def test_damage_to_an_indexed_segment_is_reported_and_costs_only_its_member(copies):
    for member in range(3):
        copies.append(0, [{"did": f"{member}{n}", "end": START} for n in range(2)])
    copies.update_index(idle_s=700)
    (path,) = copies.store.directory.glob("*.copy")
    path.write_bytes(path.read_bytes()[:20] + b"??" + path.read_bytes()[22:])
    assert [orjson.loads(line)["did"] for _, line in copies.read()] == ["10", "11", "20", "21"]
    assert (copies.repairs, ["damaged" in each.text for each in copies.query.obstacles]) == ([path.name], [True])
