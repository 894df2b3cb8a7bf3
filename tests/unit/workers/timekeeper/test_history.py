"""Tests for the event history that the timekeeper stores and `sipherd ctl history` shows."""

from __future__ import annotations

import time

import pytest

from proxy.constants import TLS
from proxy.dialog.billing import rejection_sources
from proxy.dialog.billing.ended_call import build_call_history_entry, encode_call_event
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.layout import BYE_PENDING_FLAGS, FLAG_CDR_WRITE_STARTED
from proxy.dialog.states import DialogState
from proxy.dialog.view import DialogView
from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.expire import BindingExpiryCutoffs, expiry_cutoffs_without_cluster
from proxy.registrar.layout import PUSH_TOKEN_FIELD
from proxy.registrar.tombstones import make_binding_tombstone
from proxy.shm.event_file import MIN_FILE_BYTES, EventRingFile
from proxy.shm.event_ring import EventRing
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.history import CallAndRegistrationHistory, EventKind, HistoryEvent
from proxy.shm.history_codec import add_answered_call_to_history, split_events
from tests.support.calls.dialog_views import view_of
from tests.support.workers.changed_settings import with_setting
from workers.control.commands import CommandRegistry
from workers.control.commands.command import CommandError
from workers.control.event_text import (
    TEMPLATE_BY_EVENT_KIND,
    format_clock_time,
    format_event_sentence,
    format_rejection_sentence,
)
from workers.control.node_warnings import short_history_warnings
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.metric_samples import load_metric_samples
from workers.tables.history_files import find_history_limit, open_history
from workers.tables.runtime_dir import DAILY_STATS_FILE, EVENT_HISTORY_DIRECTORY, RELEASED_HISTORY_FILE
from workers.tables.streams import StreamListenersAndQueues
from workers.timekeeper.history import EventHistoryWriter, build_events_for_expired_bindings
from workers.timekeeper.process import TableSweeper

NOW = int(time.time())
ALICE, BOB = b"4930111@example.com", b"4930222@example.com"
CALL = HistoryEvent(EventKind.CALL, NOW * 1_000, ALICE, BOB, b"203.0.113.8:5060", b"c1@x")


@pytest.fixture
def timekeeper(context):
    timekeeper = EventHistoryWriter(context)
    timekeeper.tick(0.0, NOW * 1_000)
    return timekeeper


def history_texts(context, subject: str) -> list[str]:
    return [event["event"] for event in CommandRegistry(context).call("history", [subject])["events"]]


def test_history_explains_missed_call_by_expired_registration(context, timekeeper):
    commands, later = CommandRegistry(context), int(time.time()) + 90
    contact = {"contact": "sip:4930222@203.0.113.9:40001", "expires": 60}
    commands.call("ul_add", {"table_name": "location", "aor": BOB.decode(), **contact})
    assert TableSweeper(context, timekeeper).remove_expired_bindings(later) == 1
    missed = CALL._replace(at_ms=later * 1_000, code=404, rejected_by=rejection_sources.REJECTED_NO_REGISTERED_PHONE)
    timekeeper.record_event(missed)
    timekeeper.record_event(missed._replace(callee_aor=b"nobody@example.com", call_id=b"c2@x"))
    timekeeper.record_event(HistoryEvent(EventKind.UNREGISTERED, later * 1_000 + 9, b"nobody@example.com"))
    assert history_texts(context, "4930222")[1].startswith("registration expired, last at 203.0.113.9:40001")
    registered = HistoryEvent(EventKind.REGISTERED, later * 1_000 + 9, b"there@example.com")
    timekeeper.record_event(registered)
    timekeeper.record_event(missed._replace(callee_aor=registered.user, call_id=b"c3@x", at_ms=registered.at_ms))
    first, second, third = sorted(history_texts(context, "+4930111"))
    assert third == "called there@example.com: not reached: no phone is registered"
    assert first.startswith(f"called {BOB.decode()}: not reached: no phone is registered since ")
    assert second.endswith("no phone is registered, and none was recently")


def test_later_rejections_do_not_change_time_since_phone_left(context, timekeeper):
    missed = CALL._replace(code=404, rejected_by=rejection_sources.REJECTED_NO_REGISTERED_PHONE)
    expired = HistoryEvent(EventKind.EXPIRED, (NOW - 600) * 1_000, BOB)
    timekeeper.record_event(expired)
    for code in range(400, 420):
        timekeeper.record_event(
            HistoryEvent(EventKind.REFUSED, (NOW - 300) * 1_000, BOB, code=code, rejected_by=b"policy")
        )
    timekeeper.record_event(missed)
    assert history_texts(context, "4930111")[0].endswith(f"registered since {format_clock_time(NOW - 600)}")
    (phone,) = CommandRegistry(context).call("phone_list", [])["Phones"]
    assert (phone["state"], phone["since"]) == ("gone", format_clock_time(NOW - 600))


def test_flapping_phone_is_gone_since_its_last_expiry(context, timekeeper):
    """Repeated events are counted in the entry of their first occurrence."""
    event_kind, went = EventKind.REGISTERED, EventKind.EXPIRED
    for ago, kind in ((1_200, went), (900, event_kind), (600, went), (300, event_kind), (120, went)):
        timekeeper.record_event(HistoryEvent(kind, (NOW - ago) * 1_000, BOB))
    timekeeper.record_event(
        CALL._replace(at_ms=(NOW - 120) * 1_000, code=404, rejected_by=rejection_sources.REJECTED_NO_REGISTERED_PHONE)
    )
    timekeeper.record_event(HistoryEvent(event_kind, (NOW + 60) * 1_000, BOB))
    assert history_texts(context, "4930111")[0].endswith(f"registered since {format_clock_time(NOW - 120)}")


def test_unregistered_phone_is_listed_by_its_latest_event(context, timekeeper):
    for ago, kind in ((900, EventKind.REFUSED), (600, EventKind.EXPIRED), (300, EventKind.REFUSED)):
        event = HistoryEvent(
            kind, (NOW - ago) * 1_000, b"Bob@example.com", rejected_by=rejection_sources.REJECTED_BY_AUTHENTICATION
        )
        timekeeper.record_event(event._replace(at_ms=event.at_ms - 120_000))
        timekeeper.record_event(event)
        (phone,) = CommandRegistry(context).call("phone_list", ["bob"])["Phones"]
        state = "gone" if kind == EventKind.EXPIRED else "wrong password"
        assert (phone["state"], phone["since"]) == (state, format_clock_time(NOW - ago))
    times = {each["time"] for each in CommandRegistry(context).call("history", ["bob"])["events"]}
    assert times == {time.strftime("%F %T", time.localtime(NOW - ago)) for ago in (600, 300)}


def test_push_phone_is_present_while_connected_then_asleep(context):
    flows = FlowTable.create(0, 5)
    flows.reset()
    phone = Binding(b"sip:bob@192.0.2.8")
    flow = flows.add_connection(0, 1, TLS, False, NOW, b"")
    phone.received = b"192.0.2.8:5060;transport=tls;flow=%x" % flow
    phone.optional_fields = {PUSH_TOKEN_FIELD: b"apns x y"}
    context.tables.location.commit(BOB, 0, encode_bindings([phone]), 2**31, 1)
    for context.stream_tables in (None, StreamListenersAndQueues((), (), FlowTables([flows]))):
        assert CommandRegistry(context).call("phone_list", [])["there"] == 1
    context.stream_tables = StreamListenersAndQueues((), (), FlowTables([FlowTable.create(0, 5)]))
    assert CommandRegistry(context).call("phone_list", [])["asleep"] == 1


def test_exact_number_match_excludes_similar_numbers(context, timekeeper):
    names = ("555100@a.example", "4930555100@a.example", "+4930555100@b.example", "4940555100@c")
    for number, name in enumerate(names):
        timekeeper.record_event(CALL._replace(user=name.encode(), call_id=b"%d@x" % number))
    timekeeper.record_event(CALL._replace(user=b"4930777200@a.example"))
    removed = encode_bindings([make_binding_tombstone(Binding(b"sip:a@192.0.2.8"), NOW, 7)])
    context.tables.location.commit(b"4950555100@a.example", 0, removed, 2**31, 0)

    def match_counts(subject: str) -> tuple[int, int]:
        result = CommandRegistry(context).call("history", [subject])
        return len(result["events"]), len(result.get("perhaps", []))

    queries = ("555100", "030 555100", "030 777200", "040 777200", "0555100")
    assert [match_counts(query) for query in queries] == [(1, 0), (1, 0), (1, 0), (0, 0), (0, 3)]


@pytest.mark.parametrize("query", ["+44 20 7946 0100", "020 7946 0100", "02079460100", "442079460100", "+442079460100"])
def test_number_is_found_however_its_callers_have_dialled_it(context, timekeeper, query):
    dialled = ("+442079460100", "02079460100", "00442079460100", "79460100", "+442079460101")
    for number, name in enumerate(dialled):
        timekeeper.record_event(CALL._replace(user=f"{name}@a.example".encode(), call_id=b"%d@x" % number))
    result = CommandRegistry(context).call("history", [query])
    assert (len(result["events"]), result.get("perhaps")) == (3, None)


def test_unregistered_contact_does_not_also_expire():
    phones = [Binding(b"sip:%d@192.0.2.1" % number) for number in range(3)]
    for phone, expires in zip(phones, (NOW, NOW, NOW + 1), strict=True):
        phone.expires_at = expires
    payload = encode_bindings([make_binding_tombstone(phones[0], NOW, 7), *phones[1:]])
    results = [
        build_events_for_expired_bindings(ALICE, data, expiry_cutoffs_without_cluster(7, NOW))
        for data in (payload, b"damaged", None)
    ]
    assert [[event.user for event in events] for events in results] == [[ALICE], [], []]


def test_each_contact_expires_and_peer_contact_after_grace_period(context, timekeeper):
    phones = [Binding(b"sip:%d@192.0.2.%d" % (number, number)) for number in range(3)]
    for phone, origin in zip(phones, (7, 8, 7), strict=True):
        phone.expires_at, phone.origin_node = NOW, origin
    payload = encode_bindings(phones)
    events = [
        build_events_for_expired_bindings(BOB, payload, BindingExpiryCutoffs(7, NOW + late, 5, 0)) for late in (4, 5)
    ]
    assert [*map(len, events)] == [2, 3]
    phones[0].expires_at, phones[1].expires_at = NOW - 2, NOW - 1
    context.tables.location.commit(BOB, 0, encode_bindings(phones), NOW - 2, 3)
    assert TableSweeper(context, timekeeper).remove_expired_bindings(NOW) == len(history_texts(context, "4930222")) == 3


def test_each_rejection_source_has_its_own_message():
    sources = [source + b"x" * source.endswith(b" ") for source in rejection_sources.REJECTION_SOURCES]
    events = [CALL._replace(code=403, rejected_by=source) for source in sources]
    sentences = {format_rejection_sentence(event._replace(phrase=b"No")) for event in events}
    assert len(sentences) == len(sources)
    assert not any("rejected (" in sentence for sentence in sentences)
    slot_taken = CALL._replace(code=486, rejected_by=b"limit parked")
    assert format_rejection_sentence(slot_taken) == "rejected locally: the parking slot is occupied"
    assert format_rejection_sentence(CALL._replace(code=487)) == "the caller cancelled"


def test_each_event_message_includes_its_details():
    facts = {"source": b"203.0.113.8:5060", "phrase": b"Snom", "duration_ms": 3_660_000, "node": 3}
    event = HistoryEvent(EventKind.REGISTERED, NOW * 1_000, ALICE, **facts)
    sentences = {kind: format_event_sentence(event._replace(kind=kind), ALICE) for kind in TEMPLATE_BY_EVENT_KIND}
    assert len({*sentences.values()}) == len(TEMPLATE_BY_EVENT_KIND)
    for kind in (EventKind.REGISTERED, EventKind.MOVED, EventKind.UNREGISTERED, EventKind.EXPIRED):
        assert sentences[kind].endswith(" 203.0.113.8:5060 (Snom)")
    assert "1 h 1 min" in sentences[EventKind.BANNED]
    assert sentences[EventKind.GATEWAY_DOWN].endswith(" (Snom)"), "includes the reason"
    assert "node 3" in sentences[EventKind.NODE_LOST]
    plain = f"{ALICE.decode()}: registered from 203.0.113.8:5060"
    assert format_event_sentence(event._replace(phrase=b""), BOB) == plain
    assert format_event_sentence(event._replace(source=b"", phrase=b""), ALICE) == "registered from here"
    often = event._replace(at_ms=86_400_000, occurrences=2, repeat_span_s=NOW)
    assert format_event_sentence(often, ALICE).endswith(f", 2 times since {format_clock_time(86_400)}")


def test_unknown_event_kind_is_shown_by_number(context, timekeeper):
    timekeeper.record_event(CALL._replace(kind=99))
    (event,) = CommandRegistry(context).call("history", [ALICE.decode(), 9, True])["events"]
    assert (event["event"], event["kind"]) == ("event 99", "")


def test_calls_are_described_from_view_of_queried_party():
    event = CALL._replace(code=200, duration_ms=252_000, gateways=b"north south")
    alice, bob = ALICE.decode(), BOB.decode()
    talked = "talked for 4 min 12 s, via south"
    assert format_event_sentence(event, b"4930111") == f"called {bob}, {talked}"
    assert format_event_sentence(event, b"4930222") == f"{alice} called, {talked}"
    assert format_event_sentence(event, b"c1@x") == f"{alice} called {bob}, {talked}"
    assert format_event_sentence(event._replace(user=b"@a", callee_aor=b"@b"), b"") == f"@a called @b, {talked}"


def test_transferred_call_names_transferor(timekeeper, context):
    record = DialogRecord(b"c1@x\0a", from_uri=b"sip:" + ALICE, to_uri=b"sip:" + BOB, end_code=486)
    record.created_ms, record.rejected_by, record.transferred_by = (NOW * 1_000, b"phone", b"carl@x.org")
    record.rejection_phrase = b"Busy Here"
    timekeeper.record_event(build_call_history_entry(decode_dialog_record(record.key, encode_dialog_record(record))))
    expected = ', transferred by carl@x.org: the callee responded 486 "Busy Here"'
    assert history_texts(context, "4930111") == [f"called {BOB.decode()}{expected}"]
    assert history_texts(context, "4930222") == [f"{ALICE.decode()} called{expected}"]
    moved = CALL._replace(code=200, duration_ms=5_000, transferred_by=b"b2b_bridge")
    assert format_event_sentence(moved, BOB).endswith(" called, by the command b2b_bridge, talked for 5 s")


def test_transferor_history_shows_transfer_result(timekeeper, context):
    timekeeper.record_event(CALL._replace(code=486, rejected_by=b"phone", transferred_by=b"+4930333@example.com"))
    expected = f"transferred {ALICE.decode()} to {BOB.decode()}: the callee responded 486"
    for subject in ("4930333", "+4930333@example.com", "030 333"):
        assert history_texts(context, subject) == [expected]
    assert len(history_texts(context, "203.0.113.8")) == 1


def test_an_ended_call_is_counted_once_however_long_it_stays(timekeeper, context):
    # BYES_PENDING: not finished yet; CDR_STARTED: already recorded
    for number, flags in enumerate((0, 0, 0, BYE_PENDING_FLAGS, FLAG_CDR_WRITE_STARTED)):
        record = DialogRecord(b"c%d\0a" % number, from_uri=b"sip:" + ALICE, to_uri=b"sip:" + BOB)
        record.flags = flags
        record.created_ms, record.end_code = NOW * 1_000 + number, 486
        record.state = DialogState.DELETED
        for _ in range(4):  # as when a media relay does not respond
            timekeeper.record_ended_call(view_of(record))
    (one,) = history_texts(context, ALICE.decode())
    assert ", 3 times since " in one


def test_ended_calls_are_sent_to_peers_and_dedup_set_is_limited(timekeeper, context, monkeypatch):
    monkeypatch.setattr("workers.timekeeper.history.MAX_CALLS_IN_DUPLICATE_FILTER", 2)
    mailbox = context.clusterer_mailbox = IpcMailbox.open(4_096)
    record = DialogRecord(b"", from_uri=b"sip:" + ALICE, to_uri=b"sip:" + BOB, state=5)
    record.created_ms = record.ended_ms = NOW * 1_000
    for name in b"abacbcadde":
        record.answered_ms = NOW * 1_000 * (name in b"de")
        timekeeper.record_ended_call(DialogView(b"%c\0a" % name, encode_dialog_record(record)))
    history_events = [HistoryEvent.decode(message[1:]) for message in mailbox.pop_messages(9)]
    timekeeper.replicate_answered_call_events()
    (answered,) = mailbox.pop_messages(9)
    history_events += map(HistoryEvent.decode, split_events(answered[1:]))
    assert [(event.call_id, event.node) for event in history_events] == [(b"%c" % name, 7) for name in b"abcade"]
    record.created_ms, record.answered_ms = record.created_ms + 1, 0  # the same phone tries again
    timekeeper.record_ended_call(DialogView(b"a\0a", encode_dialog_record(record)))
    assert len(mailbox.pop_messages(9)) == 1


def test_queued_events_wait_for_history_file_while_space_remains(context, timekeeper, pauses, lines):
    """An undecodable event does not block the queue."""
    events, later = context.tables.history_event_inbox, EventHistoryWriter(context)
    events.push(0, b"", 0, b"of another version")
    for number in range(200):
        context.log.add_to_event_history(CALL._replace(code=200, call_id=b"c%d@x" % number))
    later.tick(0.0, NOW * 1_000)
    assert "cannot write history reason=" in lines[-1]
    timekeeper.tick(1.0, NOW * 1_000)
    assert (events.is_empty, len(history_texts(context, "c199@x")), len(pauses) > 2) == (True, 1, True)
    while events.used_bytes < events.capacity_bytes // 2:
        events.push(0, b"", 0, CALL._replace(kind=99).encode().ljust(9_000))
    later.tick(1.0, NOW * 1_000)
    assert (events.is_empty, len(lines)) == (True, 1)


def test_repeated_events_are_merged_into_one_entry(context, timekeeper):
    wrong = HistoryEvent(EventKind.REFUSED, NOW * 1_000, ALICE, source=b"203.0.113.8:1", code=401)
    for number in range(212):
        again = wrong._replace(
            at_ms=wrong.at_ms + number * 30_000, rejected_by=rejection_sources.REJECTED_BY_AUTHENTICATION
        )
        timekeeper.record_event(again)
    (one,) = history_texts(context, "203.0.113.8")
    assert ", 212 times since " in one
    assert one.startswith("4930111@example.com: registration rejected locally: wrong password")
    for number in range(2):
        timekeeper.record_event(wrong._replace(user=BOB, source=b"203.0.113.9:1", at_ms=wrong.at_ms + number))
    assert ", 2 times since " in history_texts(context, "203.0.113.9")[0]


def test_time_on_another_day_includes_date():
    year, month, day = time.localtime()[:3]
    before = int(time.mktime((year - 4, month, day, 12, 0, 0, 0, 0, -1)))
    assert format_clock_time(before).startswith(f"{year - 4}-")
    assert "-" in format_clock_time(int(time.mktime((year, month, 1 + (day == 1), 12, 0, 0, 0, 0, -1))))
    assert len(format_clock_time(int(time.time()))) == len("12:00")


def test_default_limit_holds_a_day_of_the_dialog_capacity(context):
    config = with_setting(context.config, "dialog", "enabled", True)
    config = with_setting(config, "dialog", "capacity", 9_000)  # 50 calls of three minutes a second
    assert 50 * 86_400 * 500 < find_history_limit(config) < 50 * 86_400 * 550
    assert find_history_limit(with_setting(config, "control", "history_bytes", 3 << 20)) == 3 << 20


def test_warning_says_that_the_history_holds_less_than_its_hours(context):
    context.config = with_setting(context.config, "control", "history_bytes", MIN_FILE_BYTES)
    timekeeper, warnings = EventHistoryWriter(context), []
    timekeeper.tick(0.0, NOW * 1_000)
    for number in range(4_000):
        timekeeper.record_event(CALL._replace(code=200, call_id=b"c%d" % number, details=bytes(200)))
        if number in (2_000, 3_999):
            warnings.append(len([*short_history_warnings(context, NOW + 3_600)]))
    assert (warnings, [*short_history_warnings(context, NOW + 86_400)]) == ([0, 1], [])


def test_events_expire_after_history_hours(context):
    control = context.config.control.model_copy(update={"history_hours": 2})
    context.config = context.config.model_copy(update={"control": control})
    timekeeper, ends_ms = EventHistoryWriter(context), (NOW + 2 * 3_600) * 1_000
    timekeeper.tick(0.0, NOW * 1_000)
    timekeeper.record_event(CALL._replace(user=BOB, call_id=b"c0@x")), timekeeper.record_event(CALL)
    timekeeper.tick(1.0, ends_ms - 1)
    assert history_texts(context, "c1@x")
    timekeeper.tick(2.0, ends_ms + 1)
    assert not history_texts(context, "c1@x")


def test_ring_of_the_last_release_is_taken_over_once_and_stays_for_a_rollback(context):
    path = context.config.node.runtime_dir / RELEASED_HISTORY_FILE
    events = [HistoryEvent(EventKind.REFUSED, NOW * 1_000, ALICE, code=401), CALL._replace(code=200, reason=b"BYE")]
    for count, event in enumerate(events, 1):  # the second is written after a rollback
        ring = (
            EventRing.create(str(path), MIN_FILE_BYTES)
            if count == 1
            else EventRingFile.open_exclusive(str(path)).ring_buffer
        )
        ring.append(event.encode(), 0, 0, 0, 0)
        timekeeper = EventHistoryWriter(context)
        timekeeper.tick(0.0, NOW * 1_000)  # the old timekeeper still runs
        assert len([*open_history(context.config).events()]) == count - 1
        ring.arena.close()
        timekeeper.tick(5.0, NOW * 1_000)
        assert open_history(context.config).search(ALICE, 9)[::-1] == events[:count]
        if count == 1:
            timekeeper.close()
    assert path.exists()
    timekeeper.tick(606.0, NOW * 1_000)
    assert not path.exists()


def test_damaged_ring_of_the_last_release_is_dropped(context, lines):
    (path := context.config.node.runtime_dir / RELEASED_HISTORY_FILE).write_bytes(b"no history")
    timekeeper = EventHistoryWriter(context)
    timekeeper.tick(0.0, NOW * 1_000)
    timekeeper.record_event(CALL)
    assert ("damaged" in lines[-1], path.exists(), len(history_texts(context, "c1@x"))) == (True, False, 1)


def test_zero_history_hours_disables_history(context):
    control = context.config.control.model_copy(update={"history_hours": 0})
    context.config = context.config.model_copy(update={"control": control})
    path = context.config.node.runtime_dir / EVENT_HISTORY_DIRECTORY
    path.mkdir()
    (path / "1.segment").write_bytes(b"of before")
    timekeeper = EventHistoryWriter(context)
    (context.log.add_to_event_history(CALL), context.log.add_to_event_history(CALL._replace(code=503, occurrences=3)))
    timekeeper.tick(0.0, NOW * 1_000)
    assert timekeeper.daily_metrics_sampler.failure_events_since_update == 3
    assert [since for since, *_ in load_metric_samples(path.with_name(DAILY_STATS_FILE))] == [NOW]
    assert not path.exists()
    with pytest.raises(CommandError, match="history_hours is 0"):
        history_texts(context, "4930111")
    assert CommandRegistry(context).call("phone_list", [])["Phones"] == []


@pytest.mark.parametrize("host", [b"203.0.113.8", b"2001:db8::8"])
def test_fast_path_for_answered_calls_stores_same_event(host):
    record = DialogRecord(b"C1@x\0tag", created_ms=NOW * 1_000, owner_node=7)
    record.answered_ms, record.ended_ms = NOW * 1_000 + 5_000, NOW * 1_000 + 65_000
    record.from_uri = b"sip:4930111@example.com;user=phone"
    record.to_uri = b"sip:4930222@example.com"
    record.source, record.state = (b"[%b]:5060" if b":" in host else b"%b:5060") % host, 5
    history, body = (
        CallAndRegistrationHistory.create(None, MIN_FILE_BYTES),
        encode_call_event(view_of(record), 7),
    )
    # repeated after a crash before the dialog was removed
    assert [add_answered_call_to_history(history.log, body) for _ in range(2)] == [True, False]
    for subject in (b"4930111", BOB, host, b"C1@x", b"c1"):
        assert history.search(subject, 9) == [build_call_history_entry(record)._replace(node=7)]


def test_flood_of_invented_names_evicts_no_real_events(context):
    context.config = with_setting(context.config, "control", "history_bytes", MIN_FILE_BYTES)
    timekeeper = EventHistoryWriter(context)
    timekeeper.tick(1e6, NOW * 1_000)  # idle days do not increase the budget for rejections
    wrong = HistoryEvent(EventKind.REFUSED, CALL.at_ms, b"dave@x", code=401)
    for number in range(2_000):  # successful calls and repeats use none of the budget
        timekeeper.record_event(CALL._replace(code=200, user=b"carol@x", call_id=b"c%d" % number))
        timekeeper.record_event(wrong._replace(at_ms=wrong.at_ms + number))
    timekeeper.record_event(CALL._replace(code=200))
    for number in range(20_000):
        name = b"%d@example.com" % number
        timekeeper.record_event(CALL._replace(at_ms=CALL.at_ms + number, user=name, code=403, call_id=name))
    timekeeper.record_event(CALL._replace(code=200, call_id=b"c2@x"))
    timekeeper.record_event(HistoryEvent(EventKind.MOVED, CALL.at_ms, ALICE))
    assert len(history_texts(context, "4930111")) == 3
    assert history_texts(context, "7") != []
    assert history_texts(context, "19999") == []
    timekeeper.record_event(CALL._replace(code=486, call_id=b"customer", caller_account=ALICE))
    timekeeper.record_event(wrong._replace(user=b"erik@x", callee_account=b"erik@x"))
    assert (len(history_texts(context, "customer")), len(history_texts(context, "erik"))) == (1, 1)
    timekeeper.tick(1e6 + 600, NOW * 1_000)  # ten minutes' worth of budget is available again
    late = [CALL._replace(user=b"late%d@x" % number, code=403) for number in range(30)]
    for event in late:
        timekeeper.record_event(event)
    assert 0 < sum(history_texts(context, f"late{number}") != [] for number in range(30)) < 20
