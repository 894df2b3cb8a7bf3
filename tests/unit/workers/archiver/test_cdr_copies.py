"""Archivers with real files and sockets, a simulated clock, and a simulated network in place of the clusterers."""

from __future__ import annotations

import errno
import gzip
import json
import os
import random
import re
import shutil
import signal
import time
import zlib
from argparse import ArgumentTypeError
from contextlib import suppress
from itertools import count
from types import SimpleNamespace

import pytest

from proxy.errors import SipherdError
from proxy.limits import counters
from proxy.shm.table_integrity import mark_records_lost, set_intact_since_timestamp_if_unset
from sipherd.cli import cdr_export
from sipherd.cli.cdr_subcommands import parse_month_ms, parse_time_ms
from tests.support.sizes import sized
from tests.support.workers.child_fixtures import close_table_files
from tests.support.workers.control_client import OPERATOR
from workers.archiver.process import Archiver
from workers.cdrs import copies, index_files, store
from workers.cdrs.catalog import DAY_MS, MAX_SEGMENTS
from workers.cdrs.copies import CdrCopies
from workers.cdrs.store import CopyStore
from workers.control.api.routes import ApiExecutor
from workers.control.node_warnings import cdr_copy_warnings
from workers.control.web.exchange import WebRequest
from workers.runtime.archiver_link import NO_CDRS_MESSAGE, READ_COMMAND, THIS_NODE, send_to_archiver
from workers.runtime.cdr_journal import CDR_JOURNAL_FILE, start_journal
from workers.settings.file import load_config
from workers.system.iso_times import find_time_zone_error
from workers.tables.shared_files import open_shared_tables
from workers.timekeeper.cdr_file import CdrFile

pytestmark = pytest.mark.slow

CONFIG = """[node]
id = {number}
domains = ["example.com"]
secret = "the secret of the archiver's tests"
runtime_dir = "var"
[listen]
udp = ["127.0.0.{number}:5060"]
[location]
capacity = 100
{cluster}
[dialog]
enabled = true
capacity = 100
cdr_file = "var/cdr.jsonl"
"""


class Node:
    def __init__(self, cluster, number, directory, log):
        self.cluster, self.number, self.directory, self.log = cluster, number, directory, log
        self.disk, self.archiver, self.context = directory / "var", None, None
        self.copies = self.disk / "copies-of-cdr"
        self.disk.mkdir(parents=True)

    def configure(self, settings="", members=None):
        peers = ", ".join(f'{each} = "tcp://127.0.0.{each}:5555"' for each in members or self.cluster.nodes)
        section = f"[cluster]\ninsecure = true\npeers = {{ {peers} }}" if len(self.cluster.nodes) > 1 else ""
        (self.directory / "sipherd.toml").write_text(CONFIG.format(number=self.number, cluster=section) + settings)
        self.config = load_config(self.directory / "sipherd.toml")
        if self.context is not None:
            self.context.config = self.config

    def start(self):
        self.kill()
        self.disk.mkdir(exist_ok=True)
        self.context = self.context or SimpleNamespace(
            config=self.config,
            log=self.log,
            tables=open_shared_tables(self.config, self.log),
            process_table_row=2,
            clusterer_mailbox=self,
            heartbeat=lambda: None,
            heartbeat_and_yield_cpu=lambda: None,
        )
        self.context.tables.process_table.claim_row(2, os.getpid(), "archiver", 1)
        start_journal(self.disk / CDR_JOURNAL_FILE, self.disk / "cdr.jsonl")
        self.archiver = Archiver(self.context, self.cluster.now_ms / 1_000, self.cluster.now_ms)

    def kill(self):
        if self.archiver is not None:
            self.archiver.socket.close()
            self.archiver._indexer.stop()
        self.archiver = None

    def lose_disk(self):
        self.kill()
        shutil.rmtree(self.disk)

    def take_snapshot(self):
        shutil.copytree(self.disk, self.directory / "snapshot", ignore=shutil.ignore_patterns("*.sock", "*.ring"))

    def roll_back(self):
        self.lose_disk()
        (self.directory / "snapshot").rename(self.disk)

    def put(self, message):
        """Take the clusterer's part."""
        cluster, destination = self.cluster, int.from_bytes(message[1:3], "little")
        cluster.largest_message = max(cluster.largest_message, len(message))
        for peer in cluster.nodes.values():
            is_lost = {self.number, peer.number} in cluster.cut_links or cluster.random.random() < cluster.loss
            if peer is not self and destination in (0, peer.number) and not is_lost:
                with suppress(OSError):
                    send_to_archiver(peer.disk, self.number, message[3:])
        return True

    def write(self, calls=1, age_days=0, filler_bytes=0, **fields):
        """Append CDRs as the timekeeper does, and return their IDs."""
        end = (self.cluster.now_ms - age_days * DAY_MS) / 1_000
        cdrs = [
            {"did": f"{self.number}.1.{next(self.cluster.serials)}", "start": end - 9, "answer": end - 8, "end": end}
            | {"call_id": "c", "filler": self.cluster.random.randbytes(filler_bytes).hex(), **fields}
            for _ in range(calls)
        ]
        file = CdrFile(self.disk / "cdr.jsonl", self.disk / CDR_JOURNAL_FILE)
        assert file.append([json.dumps(cdr).encode() + b"\n" for cdr in cdrs])
        file.close()
        return {cdr["did"] for cdr in cdrs}

    def rotate(self):
        """Rename and compress the CDR file, and return the new path."""
        source, target = self.disk / "cdr.jsonl", self.disk / f"cdr.jsonl-{next(self.cluster.serials):06}.gz"
        if source.exists():
            target.write_bytes(gzip.compress(source.read_bytes()))
            source.unlink()
        return target

    def export(self, from_ms=0, to_ms=None):
        """Return the exported IDs, and why they may be incomplete: "" if they are not."""
        to_ms = to_ms or self.cluster.now_ms - 6_000
        status = cdr_export.export_period(self.config, from_ms, to_ms, 0, cdr_export.Report())
        output, messages = self.cluster.capsys.readouterr()
        self.exported = [json.loads(line) for line in output.splitlines()]
        ids = {cdr["did"] for cdr in self.exported}
        assert len(ids) == len(self.exported)
        assert ("The list is complete" in messages) == (status == 0)
        return ids, messages if status else ""

    def counter(self, column):
        return self.context.tables.process_table.counter_total(column)

    @property
    def warnings(self):
        return " ".join(cdr_copy_warnings(self.context))


class Cluster:
    def __init__(self, directory, log, capsys):
        self.directory, self.log, self.capsys = directory, log, capsys
        self.now_ms, self.serials, self.random = round(time.time()) * 1_000, count(1), random.Random(1)
        self.nodes, self.cut_links, self.loss, self.largest_message = {}, [], 0.0, 0

    def create(self, size=2, starts=True):
        self.nodes = {n: Node(self, n, self.directory / str(n), self.log) for n in range(1, size + 1)}
        for node in self.nodes.values():
            node.configure()
            if starts:
                node.start()
        return self.nodes.values()

    def run(self, seconds=12):
        for _ in range(round(seconds * 4)):
            self.now_ms += 250
            for node in [*self.nodes.values()] * 3:  # a message wakes its recipient
                if node.archiver is not None:
                    node.archiver.tick(self.now_ms / 1_000, self.now_ms)


@pytest.fixture
def cluster(tmp_path, log, capsys, monkeypatch):
    cluster = Cluster(tmp_path, log, capsys)
    monkeypatch.setattr(copies, "wall_ms", lambda: cluster.now_ms)
    monkeypatch.setattr(copies, "_wait_for", lambda *_: cluster.run(0.25))
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    yield cluster
    for node in cluster.nodes.values():
        node.kill()
        if node.context is not None:
            close_table_files(node.context.tables)


def test_cdr_is_on_the_peer_without_a_round_trip_and_in_no_cdr_file_there(cluster):
    first, second = cluster.create()
    cluster.run()
    written = first.write(3)
    send_to_archiver(first.disk, THIS_NODE, READ_COMMAND)
    first.archiver.tick(cluster.now_ms / 1_000, cluster.now_ms)
    first.lose_disk()
    cluster.run(20)
    ids, problems = second.export()
    assert (ids, "node 1 is down" in problems) == (written, True)
    assert not list(second.disk.glob("cdr*.jsonl*"))
    assert {path.stat().st_mode & 0o027 for path in (second.copies, *second.copies.iterdir())} == {0}


def test_without_copies_the_peer_has_nothing_and_says_so(cluster):
    first, second = cluster.create()
    first.kill()
    first.write()
    own = second.write()
    cluster.run(40)
    ids, problems = second.export()
    assert (ids, "node 1 has never sent" in problems) == (own, True)
    assert "on this node only" in second.warnings


def test_period_before_the_failure_of_a_peer_is_complete(cluster):
    first, second = cluster.create()
    written = first.write()
    cluster.run()
    until_ms = cluster.now_ms - 6_000
    first.lose_disk()
    cluster.run(40)
    assert second.export(0, until_ms) == (written, "")
    assert second.warnings == "", "it has written nothing since"


def test_peer_that_was_away_catches_up_from_rotated_files_without_a_gap(cluster):
    first, second = cluster.create()
    written = first.write()
    cluster.run()
    second.kill()
    for _ in range(6):
        written |= first.write(600)
        first.rotate()
    cluster.run(40)
    assert first.counter(counters.CDR_COPY_LAG_SECONDS) > 30
    second.start()
    cluster.run()
    assert first.export() == second.export() == (written, "")
    assert first.warnings == second.warnings == ""


def test_replaced_node_gets_its_own_cdrs_back_and_the_gap_lasts_until_it_is_accepted(cluster, lines):
    first, second = cluster.create()
    written = first.write(2) | second.write(2)
    cluster.run()
    before_ms = cluster.now_ms - 6_000
    first.lose_disk()
    cluster.run()
    first.start()
    after_ms = cluster.now_ms + 1
    cluster.run()
    for node in (first, second):
        assert "node 1 has lost its disk" in node.export()[1]
        assert (node.export(0, before_ms), node.export(after_ms)) == ((written, ""), (set(), ""))
        assert "have a gap" in node.warnings
    assert sum("gap in the CDR copies" in line for line in lines) == 2
    assert [gap.node for gap in CdrCopies(second.config).forget_gaps()] == [1]
    cluster.run()
    assert (first.export(), first.warnings) == ((written, ""), "")
    second.lose_disk()
    assert first.export()[0] == written


def test_disk_that_is_lost_between_catalog_and_data_leaves_a_gap_that_can_be_accepted(cluster):
    first, second = cluster.create()
    written = first.write()
    cluster.run()
    first.write(20, filler_bytes=5_000)  # too much to be sent without a request
    for _ in range(2):
        first.archiver.tick(cluster.now_ms / 1_000 + 0.25, cluster.now_ms)
    first.lose_disk()
    cluster.run(20)
    assert second.counter(counters.CDR_COPY_GAPS) == 0, "the node may return with its disk"
    first.start()
    cluster.run(20)
    assert "were lost before they were copied" in second.export()[1]
    CdrCopies(second.config).forget_gaps()
    cluster.run()
    assert first.export() == second.export() == (written, "")


def test_file_that_was_removed_before_it_was_read_is_a_gap(cluster):
    first, second = cluster.create()
    written = first.write()
    cluster.run()
    first.rotate().unlink()
    cluster.run()
    assert second.export() == (written, ""), "it had been read"
    first.kill()
    first.write()
    first.rotate().unlink()
    first.start()
    cluster.run()
    assert "a CDR file of node 1 was removed" in second.export()[1]


def test_files_from_before_an_upgrade_are_copied_and_what_precedes_them_is_unknown(cluster):
    first, second = cluster.create(starts=False)
    by_age = {}
    for age_days in (60, 50, 40, 30, 20, 10):
        by_age[age_days] = first.write(age_days=age_days)
        first.rotate()
    (first.disk / CDR_JOURNAL_FILE).unlink()
    first.start()
    second.start()
    cluster.run()
    assert second.export(cluster.now_ms - 55 * DAY_MS) == (set().union(*by_age.values()) - by_age[60], "")
    assert "node 1 may have had CDRs before" in second.export(cluster.now_ms - 61 * DAY_MS)[1]
    assert second.warnings == ""


def test_accepted_gap_does_not_complete_a_period_whose_files_were_too_old_to_copy(cluster):
    first, second = cluster.create(starts=False)
    for age_days in (200, 150, 120, 10):
        recent = first.write(age_days=age_days)
        first.rotate()
    first.start()
    second.start()
    cluster.run()
    CdrCopies(second.config).forget_gaps()
    cluster.run()
    for node in (first, second):
        assert "cdr_copy_days" in node.export(cluster.now_ms - 160 * DAY_MS, cluster.now_ms - 130 * DAY_MS)[1]
        assert node.export(cluster.now_ms - 99 * DAY_MS) == (recent, "")


def test_deleted_directory_of_a_running_node_is_filled_again(cluster):
    first, second = cluster.create()
    written = first.write()
    cluster.run()
    shutil.rmtree(second.copies)
    assert "cannot be read" in second.export()[1]
    cluster.run()
    assert second.export() == (written, "")


def test_disk_that_was_rolled_back_neither_loses_nor_overwrites_copies(cluster):
    first, second = cluster.create()
    written = first.write()
    cluster.run()
    first.take_snapshot()
    written |= first.write(5)
    cluster.run()
    first.roll_back()
    first.start()
    written |= first.write(2)
    cluster.run()
    assert first.export()[0] == second.export()[0] == written


@pytest.mark.parametrize("is_rolled_back", [True, False], ids=["rollback", "crash"])
@pytest.mark.parametrize("is_snapshot_of_stopped_node", [True, False], ids=["stopped", "running"])
@pytest.mark.parametrize("peer_fault", ["crash", "cut link", "one-way link"])
@pytest.mark.parametrize("starts_alone", [1, 3])
def test_rollback_while_the_peer_was_away_is_a_gap_and_a_crash_is_none(
    cluster, is_rolled_back, is_snapshot_of_stopped_node, peer_fault, starts_alone
):
    first, second = cluster.create()
    cluster.run()
    if is_snapshot_of_stopped_node:
        first.archiver.stop()
    first.take_snapshot()
    if is_snapshot_of_stopped_node:
        first.start()
    copied = first.write()
    cluster.run(7)
    before_ms = cluster.now_ms - 6_500
    if peer_fault == "crash":
        second.kill()
    cluster.cut_links.append({1, 2})
    cluster.run(2)
    uncopied = first.write()
    cluster.run(40)
    if is_rolled_back:
        first.roll_back()
    for _ in range(starts_alone):
        first.start()
        cluster.run(40)
    cluster.cut_links.clear()
    if peer_fault == "crash":
        second.start()
    elif peer_fault == "one-way link":  # the restored node's record replaces the evidence before it gets any
        first.archiver._exchange.send_catalog()
    cluster.run(20)
    for node in (first, second):
        ids, problems = node.export()
        assert ids == (copied if is_rolled_back else copied | uncopied)
        assert problems.count("earlier state of its disk") == bool(problems) == is_rolled_back
        assert node.export(to_ms=before_ms) == (copied, "")
    CdrCopies(second.config).forget_gaps()
    cluster.run()
    assert first.export()[1] == second.export()[1] == ""


def test_files_that_a_restored_backup_lacks_are_no_gap(cluster):
    first, second = cluster.create()
    written = set()
    for _ in range(3):
        written |= first.write()
        cluster.run(2)
        first.rotate()
    written |= first.write()
    cluster.run()
    until_ms = cluster.now_ms - 6_000
    backup = {name: (first.disk / name).read_bytes() for name in ("cdr.jsonl", CDR_JOURNAL_FILE)}
    first.lose_disk()
    first.disk.mkdir()
    for name, content in backup.items():
        (first.disk / name).write_bytes(content)
    first.start()
    cluster.run()
    assert first.export(0, until_ms) == second.export(0, until_ms) == (written, "")
    assert second.counter(counters.CDR_COPY_GAPS) == 1, "that of the lost disk"


def test_third_node_passes_copies_on_and_a_node_that_has_left_is_a_gap(cluster):
    first, second, third = cluster.create(3)
    cluster.cut_links.append({1, 3})
    written = first.write()
    cluster.run()
    assert third.export() == (written, "")
    first.kill()
    for node in (second, third):
        node.configure(members=(2, 3))
    cluster.run(20)
    assert "node 1 has left" in third.export()[1]
    CdrCopies(third.config).forget_gaps()
    cluster.run()
    assert second.export() == (written, "")


def test_node_without_a_cdr_file_is_not_waited_for(cluster):
    first, _, third = cluster.create(3)
    third.kill()
    send_to_archiver(first.disk, 3, NO_CDRS_MESSAGE)
    cluster.run()
    assert first.export() == (set(), "")


def test_call_belongs_to_the_period_of_its_best_cdr(cluster):
    first, second = cluster.create()
    start = cluster.now_ms / 1_000 - 100
    first.write(did="1.1.7", start=start, answer=start, end=start + 10, inferred=["end"])
    second.write(did="2.1.7", start=start, answer=start, end=start + 60)
    cluster.run()
    boundary_ms = round((start + 60) * 1_000)
    assert (first.export(0, boundary_ms), first.export(boundary_ms)) == ((set(), ""), ({"2.1.7"}, ""))
    assert "has not ended" in first.export(0, cluster.now_ms + 60_000)[1]


def test_copies_expire_and_a_period_before_that_fails(cluster):
    first, second = cluster.create()
    first.write(age_days=50)
    cluster.run()
    recent = first.write(age_days=5)
    cluster.run()
    second.configure("cdr_copy_days = 30\n")
    cluster.run()
    assert len(list(second.copies.glob("*.copy"))) == 1
    assert second.export(cluster.now_ms - 29 * DAY_MS) == (recent, "")
    assert "were deleted" in second.export()[1]
    assert (len(first.export()[0]), first.warnings, second.counter(counters.CDR_COPIES_DELETED_EARLY)) == (2, "", 0)


def test_oldest_copies_are_deleted_at_the_size_limit(cluster):
    first, second = cluster.create()
    for node in (first, second):
        node.configure("cdr_copy_bytes = 1_048_576\n")
    for _ in range(20):
        from_ms, last = cluster.now_ms, first.write(20, filler_bytes=5_000)
        cluster.run(2)
    cluster.run()
    size = sum(path.stat().st_size for path in second.copies.glob("*.copy"))
    assert 800_000 < size == second.counter(counters.CDR_COPY_BYTES) <= 1_048_576
    assert second.counter(counters.CDR_COPIES_DELETED_EARLY) > 5
    assert (second.export(from_ms), "were deleted" in second.export()[1]) == ((last, ""), True)
    assert "cdr_copy_bytes is full" in CdrCopies(second.config).read_status()["problems"][0]
    assert len(first.export()[0]) == 400, "its own CDR file fills in for the deleted copies"


def test_single_node_exports_its_cdrs_and_warns_of_nothing(cluster):
    (node,) = cluster.create(1)
    node.context.clusterer_mailbox = None
    written = node.write(3)
    node.rotate()
    written |= node.write(2)
    cluster.run(45)
    assert (node.export(), node.warnings, CdrCopies(node.config).read_status()["problems"]) == ((written, ""), "", [])
    node.archiver.stop()
    node.kill()
    written |= node.write()
    cluster.run(20)
    ids, problems = node.export()
    assert (ids, "node 1 is down" in problems) == (written, True)


def test_single_node_that_joins_a_cluster_under_another_id_leaves_no_gap(cluster):
    first, second = cluster.create(starts=False)
    first.start()
    cluster.run()
    alone = CopyStore(second.copies, 1, cluster.now_ms)
    alone.save()
    second.start()
    written = first.write() | second.write()
    cluster.run(20)
    assert first.export() == second.export() == (written, "")


def test_copies_of_a_single_node_are_rebuilt_from_its_files(cluster):
    (node,) = cluster.create(1)
    written = node.write(3, age_days=40)
    node.rotate()
    written |= node.write(2)
    cluster.run()
    node.kill()
    shutil.rmtree(node.copies)
    node.start()
    cluster.run()
    assert node.export() == (written, "")


def test_disk_that_will_not_last_is_reported_days_ahead_and_a_larger_one_is_not(cluster, monkeypatch):
    (node,) = cluster.create(1)
    node.write(100, filler_bytes=1_000)
    cluster.run()
    daily_bytes = 9 * node.counter(counters.CDR_COPY_BYTES)  # with the index and the uncompressed file
    for days, problems in ((5.5, ["will be full within 6 days"]), (14.5, [])):
        disk = SimpleNamespace(f_bavail=(1 << 30) + int(days * daily_bytes), f_blocks=1 << 40, f_frsize=1)
        monkeypatch.setattr(os, "statvfs", lambda _, disk=disk: disk)
        cluster.run(31)
        reported = CdrCopies(node.config).read_status()["problems"]
        assert [re.search("will be .* days", each)[0] for each in reported] == problems
        assert ("space for CDRs" in node.warnings) == bool(problems)


def test_index_is_built_at_low_priority_and_again_after_a_crash_or_a_deletion(cluster, monkeypatch, lines):
    def run_indexer():
        cluster.run(11)
        while pid := node.archiver._indexer._pid:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            cluster.run(0.25)
        return sorted((node.copies / "index").iterdir())

    def crash(staged, _):
        staged.write_text(str(os.getpriority(os.PRIO_PROCESS, 0)))
        os.kill(os.getpid(), signal.SIGKILL)

    (node,) = cluster.create(1)
    written = node.write(300, filler_bytes=1_000)
    with monkeypatch.context() as patch:
        patch.setattr(index_files, "install_durably", crash)
        assert [path.read_text() for path in run_indexer()] == ["19"]
    assert any("cannot index CDRs" in line for line in lines)
    cluster.now_ms += 300_000
    (path,) = run_indexer()
    assert (path.suffix, path.stat().st_mode & 0o027, node.export()) == (".v2", 0, (written, ""))
    cluster.run(11)
    shutil.rmtree(path.parent)
    assert node.export() == (written, "")
    assert run_indexer() == [path]


def test_rest_api_pages_through_calls_with_equal_ends_and_sums_them(cluster):
    def get(query, path="/api/v1/cdrs"):
        config = node.config.model_copy(update={"storage": node.config.storage.model_copy(update={"urls": ()})})
        executor = ApiExecutor(SimpleNamespace(config=config), None, None, -1)
        status, body, *_ = executor.execute(WebRequest("GET", path, query, {}, b"", OPERATOR))
        return int(status), json.loads(body)

    (node,) = cluster.create(1)
    written = set()
    for calls in (1, 7, 2):
        written |= node.write(calls, billed_to="+4930555100@example.com", duration=0.1, cost="0.10")
        node.write(billed_to="other@example.com")
        cluster.run(1)
    cluster.run()
    filters, ids, after = f"user=+4930555100&to={cluster.now_ms // 1_000 - 6}", [], ""
    while after is not None:
        _, page = get(f"{filters}&limit=3&after={after}")
        ids, after = ids + [cdr["did"] for cdr in page["items"]], page["next"]
        assert page["problems"] == []
    assert sorted(ids) == sorted(written)
    totals = {"calls": 10, "answered": 10, "duration": "1.000", "priced": 10, "cost": "1.00"}
    summary = {"totals": totals, "groups": {"example.com": totals}, "problems": []}
    assert get(f"{filters}&by=tenant&internal=true", "/api/v1/cdrs/totals") == (200, summary)
    assert get("to=2999-01-01Z")[1]["problems"] == ["the period has not ended"]
    for query in ("user=", "from=soon", "from=2999-01-01Z", "after=x", "direction=up", "answered=1", "by=day"):
        assert get(query)[0] == 422, query


def test_nearly_full_disk_gets_no_copies_until_there_is_room(cluster, monkeypatch, lines):
    first, second = cluster.create()
    statvfs, full = os.statvfs, SimpleNamespace(f_bavail=50, f_blocks=1_000, f_frsize=4_096)
    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", lambda path: full if path == second.copies else statvfs(path))
        written = first.write()
        cluster.run(40)
        assert not list(second.copies.glob("*.copy"))
        assert "have not arrived" in second.export()[1]
        assert "on this node only" in first.warnings
        assert CdrCopies(first.config).read_status()["problems"] == ["node 2 cannot copy CDRs: No space left on device"]
    assert sum("cannot copy CDRs" in line for line in lines) == 1
    cluster.run()
    assert (second.export(), first.warnings) == ((written, ""), "")
    assert CdrCopies(first.config).read_status()["problems"] == []


def test_node_that_cannot_save_its_catalog_names_its_disk_and_calls_no_node_down(cluster, monkeypatch):
    def install_unless_full(staged, target):
        if target.parent == second.copies:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        staged.replace(target)

    first, second = cluster.create()
    written = first.write()
    cluster.run(40)
    before_ms = cluster.now_ms - 35_000
    statvfs, full = os.statvfs, SimpleNamespace(f_bavail=0, f_blocks=1_000, f_frsize=4_096)
    monkeypatch.setattr(os, "statvfs", lambda path: full if path == second.copies else statvfs(path))
    monkeypatch.setattr(store, "install_durably", install_unless_full)
    cluster.run(40)
    (problem,) = CdrCopies(second.config).read_status()["problems"]
    assert re.fullmatch(f"node 2 is running, .*{second.copies}.*: its disk is full", problem)
    assert second.export()[1].endswith(f"incomplete:\n  {problem}\n")
    assert second.export(to_ms=before_ms) == (written, "")
    second.kill()
    assert "node 2 is down" in second.export()[1]


@pytest.mark.parametrize("is_exported", [True, False], ids=["found by an export", "found by the hourly check"])
def test_damaged_copy_is_fetched_again(cluster, is_exported):
    first, second = cluster.create()
    written = first.write(10)
    cluster.run()
    (path,) = second.copies.glob("*.copy")
    path.write_bytes(path.read_bytes()[:30] + b"??" + path.read_bytes()[32:])
    if is_exported:
        assert f"{path} is damaged" in second.export()[1]
    else:
        cluster.now_ms += 3_600_000
    cluster.run(15)
    assert second.export() == (written, "")


@pytest.mark.parametrize(
    ("first_fault", "second_fault", "has_gap"),
    [
        ("power cut", "power cut", True),
        ("power cut", "crash", True),
        ("power cut", "", False),
        ("crash", "crash", False),
        ("reboot", "reboot", False),
    ],
)
def test_lost_dialog_table_is_a_gap_unless_a_peer_ran(cluster, lines, first_fault, second_fault, has_gap):
    first, second = cluster.create()
    written = first.write()
    cluster.run(40)
    before_ms = cluster.now_ms - 35_000
    faults = {node: fault for node, fault in ((first, first_fault), (second, second_fault)) if fault}
    for node, fault in faults.items():
        if fault == "reboot":  # with `runtime_dir` in memory, and without calls
            node.archiver.stop()
        node.kill()
    cluster.run(20)
    for node, fault in faults.items():
        if fault != "crash":
            mark_records_lost(node.context.tables.dialogs)
            set_intact_since_timestamp_if_unset(node.context.tables.dialogs, cluster.now_ms / 1_000)
        node.start()
    cluster.run(10)
    assert bool(second.export()[1]) == has_gap
    cluster.run(30)
    assert ("has lost power or its dialog table" in second.export()[1]) == has_gap
    assert any("gap in the CDR copies" in line for line in lines) == has_gap
    assert second.export(to_ms=before_ms) == (written, "")
    CdrCopies(second.config).forget_gaps()
    assert second.export() == (written, "")


@pytest.mark.parametrize("is_same_node", [True, False], ids=["the same node", "its peer"])
@pytest.mark.parametrize("uptime_s", [3, 12])
def test_second_power_cut_soon_after_a_boot_is_no_gap_while_a_node_runs(cluster, lines, is_same_node, uptime_s):
    first, second = cluster.create()
    written = first.write()
    cluster.run(40)
    for node, seconds in ((first, uptime_s), (first if is_same_node else second, 40)):
        node.kill()
        cluster.run(8)
        mark_records_lost(node.context.tables.dialogs)
        set_intact_since_timestamp_if_unset(node.context.tables.dialogs, cluster.now_ms / 1_000)
        node.start()
        cluster.run(seconds)
    assert first.export() == second.export() == (written, "")
    assert not any("gap in the CDR copies" in line for line in lines)


def test_earlier_disk_that_returns_leaves_a_gap_that_can_be_accepted(cluster):
    first, second = cluster.create()
    written = first.write()
    cluster.run()
    first.kill()
    original = first.disk.rename(first.directory / "original")
    for is_original in (False, True):
        if is_original:
            first.lose_disk()
            original.rename(first.disk)
        cluster.run()
        first.start()
        written |= first.write()
        cluster.run()
        assert "has lost its disk" in second.export()[1]
        CdrCopies(second.config).forget_gaps()
        cluster.run()
        assert first.export() == second.export() == (written, "")


def test_date_in_the_future_deletes_no_copy(cluster):
    first, second = cluster.create()
    written = first.write()
    cluster.run()
    for _ in range(10):
        cluster.now_ms += 1_000
        for node, ahead_ms in ((second, 365 * DAY_MS), (first, 0)):
            node.archiver.tick(cluster.now_ms / 1_000, cluster.now_ms + ahead_ms)
    second.start()  # it has not saved its last versions
    cluster.run(40)
    assert first.export() == second.export() == (written, "")
    second.kill()
    cluster.run(30)
    assert "node 2 is down" in first.export()[1]


def test_user_who_may_not_reach_the_server_is_told_so(cluster, monkeypatch):
    def deny(*_):
        raise PermissionError

    first, _ = cluster.create()
    cluster.run()
    monkeypatch.setattr(copies, "send_to_archiver", deny)
    with pytest.raises(SipherdError, match="as the server's user"):
        first.export()


@pytest.mark.parametrize("seed", range(sized(3, full=40)))
def test_crashes_rotations_and_lost_messages_lose_nothing(cluster, seed):
    nodes, written = list(cluster.create(3)), set()
    cluster.random.seed(seed)
    cluster.loss = 0.3
    for _ in range(60):
        node, event = cluster.random.choice(nodes), cluster.random.randrange(8)
        written |= node.write(cluster.random.choice((1, 30)), filler_bytes=cluster.random.choice((0, 2_000)))
        if event == 0:
            node.rotate()
        elif event == 1:
            node.kill()
            for path in node.copies.glob("*.copy"):  # an interrupted write
                with path.open("ab") as file:
                    file.write(b"\x1f\x8b" * cluster.random.randrange(2))
        elif event < 4:
            node.start()
        cluster.run(cluster.random.choice((0.25, 1)))
    cluster.loss = 0
    for node in nodes:
        node.start()
    cluster.run(30)
    assert [node.export() for node in nodes] == [(written, "")] * 3


def test_malformed_messages_are_counted_and_touch_no_file(cluster):
    first, _ = cluster.create()
    cluster.run()
    name = b"../cdr.jsonl"
    request = bytes(8) + bytes([len(name)]) + name
    catalog = {"source_id": "x", "segments": {name.decode(): {"size": 1}}}
    bad = (b"\1", b"\1junk", b"\2\0", b"\1" + zlib.compress(json.dumps(catalog).encode()))
    for message in (*bad, b"\2" + request, b"\3" + request + b"data", b"\x63 of a later version"):
        send_to_archiver(first.disk, 2, message)
    cluster.run()
    assert first.counter(counters.CLUSTER_BAD_FRAMES) == len(bad)
    assert not (first.disk / "cdr.jsonl").exists()


def test_largest_catalog_fits_into_the_mailbox_of_the_clusterer(cluster):
    first, _ = cluster.create()
    first.write()
    cluster.run(1)
    catalog = first.archiver._store.catalog
    (template,) = catalog.segments.values()
    for number in range(2 * MAX_SEGMENTS):
        name = f"1-2027{number:04}T{cluster.random.randrange(10**6):06}Z-{cluster.random.randbytes(4).hex()}.copy"
        size, last_ms = cluster.random.randrange(10**6), cluster.now_ms - cluster.random.randrange(90 * DAY_MS)
        catalog.segments[name] = template.model_copy(
            update={"size": size, "first_ms": last_ms - size, "last_ms": last_ms}
        )
        catalog.stored_bytes[name] = size
    cluster.run(2)
    assert len(catalog.segments) == MAX_SEGMENTS
    assert 50_000 < cluster.largest_message < 128_000


@pytest.mark.usefixtures("tokyo")
def test_times_are_local_unless_they_have_an_offset():
    utc_ms = 1_796_083_200_000
    texts = ("2026-12-01T09:00", "2026-12-01 09:00:00", "2026-12-01T00:00Z", "2026-12-01T01:00+01:00", "1796083200")
    assert {parse_time_ms(text) for text in texts} == {utc_ms}
    dates = ("2026-12-01Z", "2026-12-01+01:00", "2026-12-01 +01:00", "20261201+0100", "2026-12-01-05:00")
    assert [(parse_time_ms(text) - utc_ms) / 3_600_000 for text in dates] == [0, -1, -1, -1, 5]
    assert parse_month_ms("2026-12") == (utc_ms - 9 * 3_600_000, parse_time_ms("2027-01-01"))


@pytest.mark.parametrize("zone", ["Europe/Berlni", "Europe", "Berlin", ":/etc/localtime.missing", "+01:00"])
def test_local_time_in_an_unknown_zone_is_rejected(zone, monkeypatch):
    monkeypatch.setenv("TZ", zone)
    for parse, text in ((parse_month_ms, "2026-12"), (parse_time_ms, "2026-12-01")):
        with pytest.raises(ArgumentTypeError, match="unknown time zone"):
            parse(text)
    assert parse_time_ms("2026-12-01Z") == parse_time_ms("1796083200")


@pytest.mark.parametrize("zone", ["", "UTC", "Area/City", ":Area/City", "{}/Area/City", "CET-1CEST", "<+03>-3"])
def test_every_form_of_a_known_zone_is_accepted(zone, tmp_path):
    (tmp_path / "Area").mkdir()
    (tmp_path / "Area/City").touch()
    assert find_time_zone_error({"TZ": zone.format(tmp_path), "TZDIR": str(tmp_path)}) == ""
