"""The timekeeper's part in calls: whose record is written, which worker is told, and when."""

from __future__ import annotations

import os
from collections import Counter
from copy import copy
from dataclasses import replace
from operator import itemgetter
from pathlib import Path
from types import SimpleNamespace

import orjson
import pytest

from proxy.constants import INTERNAL_LISTENER
from proxy.dialog.call_detail import call_detail
from proxy.dialog.deadlines import BYE_PATIENCE_S, MEDIA_PATIENCE_S
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import AS_OPENSIPS, BYES_OPEN, MEDIA
from proxy.dialog.states import DialogEvent, EndReason
from proxy.limits import counters
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.history import Event
from proxy.shm.script_records import ScriptRecords
from proxy.shm.table_ids import DIALOGS
from proxy.storage.status import SETTLED
from proxy.versions.hlc import HybridClock
from tests.shm.shm_family import run
from tests.unit.dialog.calling import invite, response
from tests.unit.workers.test_live_settings import with_one
from tests.unit.workers.test_timekeeper import put
from workers.control.commands import Commands
from workers.runtime.child import Child
from workers.runtime.day_samples import samples_in
from workers.runtime.dialogs import tracker_of
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.mailbox import Mailbox
from workers.settings.cluster import ClusterSettings
from workers.settings.node import NodeSettings
from workers.settings.sections import Config
from workers.tables.runtime_dir import DAY
from workers.timekeeper.day import DayKeeper
from workers.timekeeper.dialogs import CdrFile, DialogKeeper, Lifetimes, dids_at_end
from workers.timekeeper.history import HistoryKeeper
from workers.timekeeper.process import Sweeper

NOW = 1_700_000_000


def configured(folder: Path, **dialog: object) -> Config:
    """Calls are tracked, and each has its line in a file."""
    given = {"enabled": True, "capacity": 100, "cdr_file": folder / "cdr", **dialog}
    node = NodeSettings(id=7, runtime_dir=folder)
    return Config.model_validate({"node": node, "location": {"capacity": 100}, "dialog": given})


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return configured(tmp_path, cdr_variables=["price"], profiles_no_value=["all"])


class Node:
    """A timekeeper, and a worker that has calls."""

    def __init__(self, child: Child) -> None:
        self.child = child
        tracker = tracker_of(child, HybridClock())
        self.tracker, self.table = tracker, tracker.store.table
        self.tracker.store.set_time(NOW * 1_000)
        self.keeper = DialogKeeper(child)

    def call(self, number: int = 1, tag: bytes = b"") -> Dialog:
        made = self.tracker.create(invite(number), b"s:1", tag=tag)
        made.answered(response(200, number=number), b"s:2", b"192.0.2.2:5060")
        return made

    def ended(self, flags: int = 0, tag: bytes = b"") -> Dialog:
        dialog = self.call(tag=tag)
        assert dialog.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0, flags)
        return dialog

    def tick(self, seconds: int) -> int:
        """How many calls there are some seconds later."""
        self.keeper.tick(float(seconds), (NOW + seconds) * 1_000)
        return self.table.count

    def told(self) -> list[bytes]:
        """What the workers hear."""
        tables = self.child.tables
        rows = [row for each in tables.places.at_work() for row in tables.inbox(each).pop(100)]
        return [data for listener, _, _, data in rows if listener == INTERNAL_LISTENER]


@pytest.fixture
def node(child: Child) -> Node:
    return Node(child)


def test_ended_calls_are_written_and_then_forgotten(node, lines, monkeypatch):
    monkeypatch.setattr("workers.timekeeper.sweep_schedule.BUCKETS", 1)  # as in a table of many
    synced: list[tuple[int, int]] = []  # bytes, and calls in the table
    monkeypatch.setattr(
        os, "fdatasync", lambda fd: synced.append((os.fstat(fd).st_size, node.table.count))
    )
    dialog, other = node.call(1), node.call(3)
    assert other.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    assert dialog.set_variable(b"price", b"3")
    assert dialog.set_variable(b"secret", b"4")
    assert dialog.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    assert [node.tick(seconds) for seconds in (4, 5)] == [2, 0]
    written = (node.child.config.node.runtime_dir / "cdr").read_bytes().splitlines()
    assert synced == [(sum(len(line) + 1 for line in written), 2)], "on the disk before they go"
    details = [call_detail(each.record(), [b"price"]) for each in (dialog, other)]
    assert sorted(map(orjson.loads, written), key=itemgetter("call_id")) == details
    assert node.child.tables.slots.total(counters.CDR_WRITTEN) == 2
    (said,) = (line for line in lines if "call ended" in line and details[0]["did"] in line)
    assert ("price" in said, "secret" in said, node.told()) == (True, False, [])


def test_a_call_that_a_dead_timekeeper_has_written_is_not_written_again(node):
    first, second, file = node.ended(), node.call(3), CdrFile(node.child.config.dialog.cdr_file)
    assert second.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    assert file.append([call_detail(first.record(), [])])
    assert node.tick(5) == 0
    assert dids_at_end(file.path) == [each.record().whole_did for each in (first, second)]
    assert node.child.tables.slots.total(counters.CDR_WRITTEN) == 1
    adopted = replace(first.record(), counter=AS_OPENSIPS | 7)  # whose did is written otherwise
    assert all(node.keeper._lifetimes._write(file, [adopted]) for _ in range(2))
    assert dids_at_end(file.path)[2:] == [adopted.whole_did]


def test_many_calls_are_seen_to_in_stretches_with_signs_of_life_between(node, pauses, monkeypatch):
    """Also by who looks for those that have begun."""
    monkeypatch.setattr("workers.timekeeper.webhook.RECORDS", 1)
    for number in range(90):
        assert node.call(number).end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    node.child.config = with_one(node.child.config, "webhook", "url", "http://127.0.0.1:1/")
    history = HistoryKeeper(node.child)
    history.tick(0.0, NOW * 1_000)
    DialogKeeper(node.child, history).follow(0.0, NOW * 1_000)
    assert len(pauses) > 40
    pauses.clear()
    node.tracker.store.set_time((NOW + 5) * 1_000)
    Lifetimes(node.child, node.tracker, None).sweep()
    assert (node.table.count, len(pauses)) == (0, 2)


@pytest.mark.parametrize(("is_crowded", "graves"), [(False, [10, 1]), (True, [100, 100])])
def test_long_walks_go_on_in_stretches_and_fast_where_room_is_wanted(
    child, pauses, is_crowded, graves, monkeypatch
):
    """While nothing changes, one stretch a second."""
    monkeypatch.setattr(Config, "replicates", lambda self, content: True)
    child.tables.cluster = ClusterPage.create(None, 7)
    node, done = Node(child), Counter()
    node.call()
    node.keeper._lifetimes = SimpleNamespace(
        **dict.fromkeys(("grave_cursor", "member_cursor"), 1),
        is_crowded=is_crowded,
        sweep=int,
        sweep_graves=lambda before: done.update(["graves"]),
        sweep_profiles=lambda: done.update(["members"]) or 0,
    )
    for second, wanted in enumerate(zip(graves, (10, 1), strict=True), 1):
        done.clear(), pauses.clear(), node.tick(second)
        assert ((done["graves"], done["members"]), len(pauses) > sum(wanted)) == (wanted, True)
    node.keeper._lifetimes.grave_cursor = node.keeper._lifetimes.member_cursor = 0
    node.call(3), done.clear(), node.tick(3)
    assert done == {"graves": 1, "members": 1}, "a walk that has ended does not begin again"


def test_a_call_that_somebody_changes_meanwhile_is_not_written(node):
    """A late 2xx may bring it back to life."""
    dialog, lifetimes = node.ended(), node.keeper._lifetimes
    lifetimes.tracker.store.set_time((NOW + 5) * 1_000)
    lifetimes.due_ended(lifetimes.tracker.open(dialog.key))
    assert dialog.set_variable(b"price", b"3")
    lifetimes.take_breath()
    assert node.table.count == 1
    assert node.child.tables.slots.total(counters.CDR_WRITTEN) == 0


def test_a_call_whose_record_cannot_be_written_waits_and_stays_ended(child, tmp_path, lines):
    child.config = configured(tmp_path, cdr_file=tmp_path)
    node = Node(child)
    dialog, failures = node.ended(), []
    assert node.call(3).end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    for seconds in (5, 9, 10):
        assert node.tick(seconds) == 2
        failures.append(child.tables.slots.total(counters.CDR_FAILURES))
    assert failures == [1, 1, 2]
    assert f'records wait file={tmp_path} reason="Is a directory" calls=2' in lines[-1]
    dialog.answered(response(200, b"late"), b"s:2", b"192.0.2.2:5060")
    assert not dialog.is_live


def test_without_a_file_the_log_tells_of_ended_calls(child, tmp_path, lines):
    child.config = configured(tmp_path, cdr_file=None)
    node = Node(child)
    did = node.ended().record().whole_did
    assert node.tick(5) == 0
    assert [line for line in lines if "call ended" in line and did in line]


@pytest.mark.parametrize("acts", [True, False])
def test_ended_calls_are_in_the_history_of_all_nodes_by_the_one_that_acts(child, acts):
    page = child.tables.cluster = ClusterPage.create(None, 7, ("east",))
    page.set_tag(b"east", 1, acts)
    child.clusterer = Mailbox.open(4_096)
    node, history = Node(child), HistoryKeeper(child)
    history.tick(0.0, NOW * 1_000)
    node.keeper = DialogKeeper(child, history)
    missed = node.tracker.create(invite(3), b"s:1", tag=b"east")
    assert missed.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    calls = [node.ended(tag=b"east").call_id, missed.call_id]
    assert node.call(5, tag=b"east").is_live
    node.tick(5), node.tick(60)  # then somebody has to look at that one
    found = [Commands(child).call("history", [each.decode()])["events"] for each in calls]
    assert ["talked for" in events[0]["event"] for events in found if events] == [
        True,
        False,
    ] * acts
    told = [Event.decode(message[1:]) for message in child.clusterer.take(9)]
    assert {(each.call_id, each.node) for each in told} == {(each, 7) for each in calls * acts}


def test_its_worker_sees_to_a_call_and_to_its_byes(node):
    up = node.call(2)
    assert node.tick(59) == 1
    assert node.told() == []
    assert node.tick(60) == 1, "its ACK never came"
    assert node.told() == [bytes([InternalMessage.DIALOG]) + up.key]


@pytest.mark.parametrize(
    ("flag", "patience_s"), [(BYES_OPEN, BYE_PATIENCE_S), (MEDIA, MEDIA_PATIENCE_S)]
)
def test_a_call_waits_for_the_answers_to_its_byes_and_of_its_engine(node, flag, patience_s):
    dialog = node.ended(flag)
    assert [node.tick(seconds) for seconds in (3, patience_s - 1)] == [1, 1]
    assert node.told() == [bytes([InternalMessage.DIALOG]) + dialog.key] * 2
    assert node.tick(patience_s) == 0


def test_what_dead_writers_have_left_is_taken_back_and_counted(node, tmp_path):
    """Locks, and room that they had just taken."""
    tables = node.child.tables
    tables.scripts = {"a": ScriptRecords.create(str(tmp_path / "a.table"), 100, seed=7)}
    written = (tables.location, tables.dialogs, tables.scripts["a"])
    for table in written:
        assert run(lambda table=table: [table.acquire(3), table.slabs.take(200, 3, 0)]) == 0
    node.tick(1), Sweeper(node.child).tick(1.0, NOW)
    assert [(table.leaks_recovered, table.repairs) for table in written] == [(1, 1)] * 3
    columns = (counters.SLOTS_SCAVENGED, counters.REPAIRS)
    assert [tables.slots.total(column) for column in columns] == [2, 2]


def test_a_sample_of_the_day_has_all_calls_and_each_phone_s_user_once(node, lines):
    ringing = node.tracker.create(invite(3), b"s:1")
    ringing.provisional(response(180, number=3), b"s:2", b"192.0.2.2:5060")
    node.call(1)
    put(node.child, b"alice@x", NOW + 60, NOW + 90)
    day = DayKeeper(node.child)
    for begun, failed in ((NOW, 4), (NOW - 3_600, 0)):  # the clock was set back
        day.failures = failed
        day.tick(begun), day.tick(begun + 60)
        assert day._samples == [[begun, 2, 1, failed]]
    (node.child.config.node.runtime_dir / DAY).with_suffix(".new").mkdir()
    day.tick(NOW)
    assert 'curves not written reason="Is a directory"' in lines[-1]


def test_the_day_is_looked_at_every_ten_seconds_and_written_when_it_is_different(child):
    day, path, found = DayKeeper(child), child.config.node.runtime_dir / DAY, []
    for seconds, failed in ((0, 0), (9, 2), (10, 1), (20, 0)):
        day.failures += failed
        day.tick(NOW + seconds)
        found.append(samples_in(path))
        path.unlink(missing_ok=True)
    assert found == [[[NOW, 0, 0, 0]], [], [[NOW, 0, 0, 3]], []]


def test_a_sample_is_of_five_minutes_and_stays_for_a_day_whoever_dies(child):
    for seconds in (0, 299, 300, 86_400):
        DayKeeper(child).tick(NOW + seconds)
    kept = samples_in(child.config.node.runtime_dir / DAY)
    assert [begun - NOW for begun, *_ in kept] == [300, 86_400]


def test_a_new_revision_holds_from_its_commit_on(node, tmp_path):
    node.ended()
    later = copy(node.child)
    later.config = configured(tmp_path, delete_delay=30)
    commit = node.keeper.prepare(later)
    commit()
    assert [node.tick(seconds) for seconds in (29, 30)] == [1, 0]


def test_who_has_left_without_a_word_is_in_no_profile(node, lines):
    dialog = node.call()
    assert dialog.join(b"all", b"", 0)
    node.tracker.store.remove(dialog.key, dialog.stamp)
    for seconds, size in ((4, 1), (5, 0)):
        node.tick(seconds)
        assert node.tracker.store.profiles.size(b"all", None, NOW) == size
    assert any("members of profiles removed" in line for line in lines)


def test_another_node_s_calls_are_looked_at_soon_after_its_end(child):
    """By then it is known here what it had begun."""
    page = child.tables.cluster = ClusterPage.create(None, 7, ("east",))
    node = Node(child)
    node.ended(tag=b"east")
    assert node.tick(10) == 1
    page.set_tag(b"east", 1, True)
    assert [node.tick(seconds) for seconds in (11, 12)] == [1, 0]


@pytest.mark.parametrize("mode", ["realtime", "delayed"])
def test_a_call_is_forgotten_once_every_node_and_the_database_know_its_end(child, tmp_path, mode):
    pair = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}, "contents": ["dialogs"]}
    cluster = {"cluster": ClusterSettings.model_validate(pair)}
    child.config = configured(tmp_path, db_mode=mode).model_copy(update=cluster)
    page = child.tables.cluster = ClusterPage.create(None, 7)
    node, late, left = Node(child), 1 << 62, []
    node.ended()
    assert node.tick(5) == 1
    for seconds, (nodes, database) in enumerate([(late, 0), (0, late), (late, late)], 6):
        page.set_horizon(*((nodes, 0) if mode == "realtime" else (0, nodes)), 0)
        child.tables.storage.write(orjson.dumps({SETTLED: {str(DIALOGS): database}}))
        left.append(node.tick(seconds))
    assert left == [1, 1, 0]
