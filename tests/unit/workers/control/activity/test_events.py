"""Pages of an account's events, their erasure, and the search for an account by its names and numbers."""

from __future__ import annotations

import time

import pytest

from proxy.features.auth.directory_records import ALIAS_RECORD, USER_RECORD, DirectoryRecords
from proxy.shm.directory_table import DirectoryTable
from proxy.shm.history import EventKind, HistoryEvent
from proxy.tracing.message_store import TracedMessage, TracedMessageStore
from tests.support.workers.changed_settings import with_setting
from workers.control.activity.events import list_account_events, list_call_events
from workers.control.activity.messages import read_call_messages
from workers.control.commands import CommandRegistry
from workers.control.commands.command import CommandError
from workers.storage.directory_writes import try_write_record
from workers.tables.runtime_dir import TRACED_MESSAGES_FILE
from workers.timekeeper.history import EventHistoryWriter

NOW_MS = int(time.time() * 1_000) - 600_000
ANN, BEN = "100@acme.example", "200@acme.example"


def call(number: int, callee: str = ANN, **more) -> HistoryEvent:
    texts = b"+4940123456@carrier.example", b"030555100@192.0.2.10", b"203.0.113.1:5060", b"c%d" % number
    fields = {"code": 200, "callee_account": callee.encode(), **more}
    return HistoryEvent(EventKind.CALL, NOW_MS + number * 100, *texts, **fields)


@pytest.fixture
def writer(context):
    writer = EventHistoryWriter(context)
    writer.tick(0.0, NOW_MS)
    return writer


def list_ids(context, account: str, since_ms: int = 0, limit: int = 700) -> list[int]:
    numbers, cursor = [], ""
    while cursor is not None:
        events, cursor = list_account_events(context, account, since_ms, cursor, limit)
        assert len(events) == limit or cursor is None
        numbers += [int(event.call_id[1:]) for event in events]
    return numbers


def test_pages_have_each_event_once_across_segments(context, writer):
    for number in range(2_800):
        writer.record_event(call(number, BEN if number % 2 else ANN))
    assert len([*context.config.node.runtime_dir.glob("history/*")]) > 2
    assert list_ids(context, ANN) == [*range(2_798, -1, -2)]
    assert list_ids(context, "ACME.example") == [*range(2_799, -1, -1)]
    assert list_ids(context, ANN, call(2_796).at_ms, 1) == [2_798, 2_796]
    assert [list_ids(context, other) for other in ("100", "example", "", "00@acme.example", "\udc80")] == [[]] * 5
    for cursor in ("-1", "x", "9" * 30):
        with pytest.raises(ValueError, match="cursor"):
            list_account_events(context, ANN, 0, cursor, 9)


def test_next_owner_of_a_name_sees_only_the_repeats_since_then(context, writer):
    for number in (0, 10, 20):
        writer.record_event(call(number, code=486))
    ((event,), _) = list_account_events(context, ANN, call(15).at_ms, "", 9)
    assert (event.at_ms, event.occurrences, event.call_id) == (call(20).at_ms, 1, b"c20")
    assert [each.call_id for each in list_call_events(context, "c10")] == [b"c10"]


def test_header_cannot_add_an_account(context, writer):
    forged = call(0).encode()[len(call(0, "").encode()) :]
    writer.record_event(call(1, "", hangup_reason=forged, reason=b"x", details=forged))
    assert (len(list_call_events(context, "c1")), list_ids(context, ANN)) == (1, [])


def test_history_command_finds_the_same_events_by_each_name_of_a_user(context, writer, monkeypatch, tmp_path):
    context.config = with_setting(context.config, "service", "country", "DE")
    context.config = with_setting(context.config, "node", "domains", ("example.com", "acme.example"))
    records = DirectoryRecords(DirectoryTable.create(str(tmp_path / "users"), 64), True, 60)
    monkeypatch.setattr("workers.control.activity.account_search.open_directory_records", lambda _: records)

    def store(kind, name, value):
        try_write_record(records.table, records.build_key(kind, name, "acme.example"), {"acme.example": value})

    store(USER_RECORD, "100", ""), store(ALIAS_RECORD, "21", ANN), store(ALIAS_RECORD, "+4930555100", ANN)
    writer.record_event(call(1)), writer.record_event(HistoryEvent(EventKind.REGISTERED, NOW_MS, ANN.encode()))
    for host in (b"typo.example", b"example.com"):  # the second is another tenant's
        writer.record_event(HistoryEvent(EventKind.REFUSED, NOW_MS, b"100@" + host, code=403))
    history = CommandRegistry(context).call
    expected = history("history", [ANN])
    assert len(expected["events"]) == 3
    for term in (
        "100",
        "21",
        "21@acme.example",
        "+4930555100",
        "030 555100",
        "004930555100",
        "4930555100",
        f"sip:{ANN}",
    ):
        assert history("history", [term]) == expected, term
    store(ALIAS_RECORD, "+4930555100", BEN)
    assert history("history", ["030 555100"])["events"] == []


def test_erasure_covers_queues_traces_and_late_events_but_not_the_next_owner(context, writer):
    directory = context.config.node.runtime_dir
    traces = TracedMessageStore.create(str(directory / TRACED_MESSAGES_FILE), 0)
    for call_id, user in ((b"c1", "anonymous"), (b"register", ANN), (b"other", "1" + ANN)):
        traces.store(TracedMessage(NOW_MS * 1_000, b"a:1", b"b:1", call_id, f"To: <sip:{user}>".encode()))
    context.log.add_to_event_history(call(1))
    writer.tick(1.0, NOW_MS)
    assert CommandRegistry(context).call("history_erase", [ANN]) == {"events": 1}
    assert [len(read_call_messages(context, each)) for each in ("c1", "register", "other")] == [0, 0, 1]
    writer.record_event(call(2))  # a call that was still in progress
    for now in (2.0, 9.0):
        writer.tick(now, NOW_MS)
    files = [directory / "events.ring", *directory.glob("history/*")]
    assert [path.name for path in files if ANN.encode() in path.read_bytes()] == []
    writer.record_event(call(99_999))
    writer.tick(99.0, NOW_MS)
    assert list_ids(context, ANN) == [99_999]


def test_event_that_was_queued_before_an_erasure_is_erased_in_the_tick_that_stores_it(context, writer):
    context.log.add_to_event_history(call(1))
    assert CommandRegistry(context).call("history_erase", [ANN]) == {"events": 0}
    writer.tick(1.0, NOW_MS)
    assert list_ids(context, ANN) == []


@pytest.mark.parametrize("account", ["", " ", "@", "100@", "a b@c", "x" * 200])
def test_erasure_rejects_what_is_no_account(context, account):
    with pytest.raises(CommandError, match="user@domain"):
        CommandRegistry(context).call("history_erase", [account])
