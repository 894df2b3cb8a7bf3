"""The event history ring: lookup by any name, and integrity after writer crashes."""

from __future__ import annotations

import random

import pytest

from proxy.dialog.billing import rejection_sources
from proxy.errors import ShmError
from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.shm.event_ring import EVENT_HEADER_BYTES, EventRing, hash_search_term_to_bucket, normalize_search_term
from proxy.shm.history import CallAndRegistrationHistory, EventCategory, EventKind, HistoryEvent
from tests.support.shm.processes import crash_points
from workers.tables.log_files import LogWriter, open_log

NOON = 1_700_000_000_000
ALICE, BOB = b"4930111@example.com", b"4930222@example.com"


def call(number: int, user: bytes = ALICE, other: bytes = BOB, **more: object) -> HistoryEvent:
    """Return an answered-call event whose time and Call-ID depend on `number`."""
    fields = {"source": b"203.0.113.8:5060", "call_id": b"call-%d@x" % number, "code": 200}
    return HistoryEvent(EventKind.CALL, NOON + number * 1_000, user, other, **{**fields, **more})


def open_writer(directory) -> CallAndRegistrationHistory:
    return CallAndRegistrationHistory(LogWriter(directory, MIN_FILE_BYTES + 5, pytest.fail).log)  # any size must work


@pytest.mark.parametrize("seed", range(30))
def test_accounts_round_trip_through_encoding(seed):
    choices = random.Random(seed)
    names = ("caller_account", "callee_account", "other_accounts", "billed_to", "cost", "forwards", "cause", "reason")
    event = call(1, **{name: choices.choice((b"", b"", ALICE, BOB, b"x" * 129)) for name in names})
    event = event._replace(is_withheld=seed % 3 == 0)
    assert HistoryEvent.decode(event.encode() + bytes(seed)) == event


def test_event_round_trips_through_encoding():
    texts = {"phrase": b"x" * 300, "account": b"a" * 300, "transferred_by": b"t" * 300}
    event = call(1, occurrences=3, repeat_span_s=7, node=2, duration_ms=1 << 40, **texts)
    history_event = HistoryEvent.decode(event.encode() + b"of a later version")
    cut = {name: text[:120] for name, text in texts.items()}
    assert history_event == event._replace(duration_ms=0xFFFF_FFFF, **cut)
    bare = HistoryEvent(EventKind.NODE_LOST, NOON, b"", duration_ms=1_999)
    assert (HistoryEvent.decode(bare.encode()), bare.duration_s) == (bare, 1)
    assert (history_event.caller, history_event.callee) == (b"sip:" + ALICE, b"sip:" + BOB)
    for size in range(len(event.encode())):
        with pytest.raises(ShmError):
            HistoryEvent.decode(event.encode()[:size])


@pytest.mark.parametrize(
    "text", [*(b"4930111", b"+4930111", ALICE, b"4930222", BOB), *(b"203.0.113.8", b"203.0.113.8:5060", b"call-1@x")]
)
def test_event_is_found_by_each_participant(text):
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    assert history.search(text, 9) == []
    history.add(call(1))
    history.add(call(2, b"4940@example.com", b"4950@example.com", source=b"192.0.2.1:5060"))
    assert history.search(text, 9) == [call(1)]
    assert history.search(b"4930111@elsewhere.example", 9) == []
    assert history.search(b"4930111@example.co", 9) == []
    assert history.oldest_event_ms() == NOON + 1_000


def test_name_lookup_ignores_case_and_notation():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    phone = {"source": b"[2001:db8::7]:5060"}
    event = call(1, user=b"AZ@example.com", other=b"+4930222@example.com", **phone)
    history.add(event)
    names = (b"az", b"aZ", b"AZ@example.com", b"4930222", b"+4930222", b"2001:db8::7")
    for name in names:
        assert history.search(name, 9) == [event]
        assert hash_search_term_to_bucket(name) == hash_search_term_to_bucket(normalize_search_term(name))


def test_newest_event_evicts_the_oldest(tmp_path):
    history = open_writer(tmp_path)
    random.seed(7)
    added = [
        call(n, *(b"%d@x" % random.randrange(50) for _ in "ab"), phrase=b"x" * (n % 99))._replace(
            call_id=b"call-%d" % (n // 2)
        )
        for n in range(9_000)
    ]
    for event in added:
        assert history.add(event)
    since = history.oldest_event_ms()
    history_events = [event for event in added if event.at_ms >= since]
    assert 2_000 < len(history_events) < 8_000
    assert list(history.events()) == history_events
    for user in range(50):
        name = b"%d@x" % user
        expected = [
            history_event for history_event in history_events if name in (history_event.user, history_event.callee_aor)
        ]
        assert history.search(name, 9_000) == expected[::-1]
    assert history.search(b"call-4499", 9) == history_events[:-3:-1]


@pytest.mark.parametrize(("size", "expected_count"), [(0, 4), (1, 3)])
def test_ring_capacity_does_not_depend_on_previous_contents(size, expected_count):
    ring = EventRing.create(None, MIN_FILE_BYTES)
    ring.append(b"\x08\0\0\0" * (ring.capacity_bytes // 4 - EVENT_HEADER_BYTES // 4), 0, 0, 0, 0)
    bodies = [bytes([number]) * (ring.capacity_bytes // 4 - EVENT_HEADER_BYTES + 8 * size) for number in range(1, 6)]
    for body in bodies:
        ring.append(body, 0, 0, 0, 0)
    results, position = [], ring.oldest_position()
    while position:
        results.append(ring.read_event_body(position)[0])
        position = ring.position_of_next_event(position)
    assert results == [*range(6 - expected_count, 6)]
    assert ring.read_event_body(ring.oldest_position() - ring.capacity_bytes) == b"", (
        "overwritten on the previous lap of the ring"
    )


def test_wrapping_event_evicts_all_events_it_overlaps():
    ring = EventRing.create(None, MIN_FILE_BYTES)
    for number, eighths in enumerate((1, 1, 5, 2)):
        ring.append(bytes([number]) * (ring.capacity_bytes // 64 * 8 * eighths - EVENT_HEADER_BYTES), 0, 0, 0, 0)
    third = ring.oldest_position()
    assert [set(ring.read_event_body(position)) for position in (third, ring.position_of_next_event(third))] == [
        {2},
        {3},
    ]


def test_repeated_event_is_counted_in_the_first_entry():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    wrong = HistoryEvent(EventKind.REFUSED, NOON, ALICE, source=b"203.0.113.8:5060", code=401)
    for number in range(500):
        again = wrong._replace(at_ms=NOON + 30_000 * number, source=b"203.0.113.8:%d" % number)
        assert history.add(again) == (number in (0, 480))
        history.add(call(number, ALICE, b"%d@x" % number) if number % 99 == 0 else again)
    match = history.search(ALICE, 99)
    assert [entry.last_occurrence_ms for entry in match] == sorted((e.last_occurrence_ms for e in match), reverse=True)
    first = min(match, key=lambda event: event.at_ms)
    assert (first.at_ms, first.repeat_span_s) == (NOON, 30 * 479)
    assert first.occurrences >= 480


def test_a_number_is_found_by_its_last_digits(tmp_path):
    history = open_writer(tmp_path)
    for number in range(20_000):  # more than the history holds
        history.add(call(number, b"%d@192.0.2.1" % (4930_000_000 + number), b"+1%d@x" % number))
    numbers = set(history.phone_numbers_ending_with(b"19876"))
    assert numbers == {b"4930019876@192.0.2.1", b"+119876@x"}
    assert set(history.phone_numbers_ending_with(b"77777")) == set()
    short, long = b"77777@x", b"123456789077777@x"
    history.add(call(20_000, short, long))
    assert set(history.phone_numbers_ending_with(b"77777")) == {short, long}
    assert set(history.phone_numbers_ending_with(b"077777")) == {long}


def test_event_chains_find_events_by_category(tmp_path):
    history = open_writer(tmp_path)
    kinds = {
        EventCategory.FAILURES: {"code": 403, "rejected_by": b"gateway north"},
        EventCategory.GATEWAY_CALLS: {"code": 200, "gateways": b"north south"},
        EventCategory.LOST_REGISTRATIONS: {"kind": EventKind.EXPIRED},
        EventCategory.NONE: {"code": 486, "rejected_by": b"phone"},
    }
    for number in range(20_000):
        for fields in kinds.values():
            event = call(number, b"%d@x" % number, code=0, call_id=b"%d%r" % (number, fields))
            history.add(event._replace(**fields))
    since = history.oldest_event_ms()
    for thread, fields in kinds.items():
        history_events = list(history.newest_events_in_category(thread))
        if thread == EventCategory.NONE:
            assert history_events == []
            continue
        times = [entry.at_ms for entry in history_events]
        assert times == list(range(NOON + 19_999_000, times[-1] - 1, -1_000))
        assert since <= times[-1] <= since + 1_000
        assert {entry.category for entry in history_events} == {thread}
        assert history_events[0]._replace(**fields) == history_events[0]


def test_classification_of_events_as_failures():
    """Busy callees and callers that give up do not count as failures."""
    codes = (0, 200, 403, 404, 408, 480, 486, 487, 500, 503, 600, 603, 604)
    assert [code for code in codes if call(1, code=code).category == EventCategory.FAILURES] == [
        *(403, 404, 480, 500, 503, 604)
    ]
    kinds = {kind: call(1, code=0)._replace(kind=kind).category for kind in EventKind}
    assert {kind for kind, thread in kinds.items() if thread == EventCategory.FAILURES} == {
        *(EventKind.REFUSED, EventKind.BANNED, EventKind.GATEWAY_DOWN, EventKind.NODE_LOST)
    }
    assert {kind for kind, thread in kinds.items() if thread == EventCategory.LOST_REGISTRATIONS} == {
        *(EventKind.EXPIRED, EventKind.UNREGISTERED)
    }


def test_events_are_merged_only_if_all_relevant_fields_match():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    wrong = HistoryEvent(EventKind.REFUSED, NOON, ALICE, code=403, rejected_by=b"policy", phrase=b"no")
    assert history.add(wrong)
    # as reported by another node
    assert not history.add(wrong._replace(at_ms=NOON + 2_000, occurrences=5))
    assert history.search(ALICE, 9) == [wrong._replace(occurrences=6, repeat_span_s=2)]
    for other in ({"phrase": b"not now"}, {"rejected_by": b"limit x"}, {"code": 404}, {"callee_aor": BOB}):
        assert history.add(wrong._replace(at_ms=NOON + 3_000, **other))
    assert history.add(wrong._replace(at_ms=NOON + 3_000, source=b"192.0.2.1:5060"))
    assert history.add(wrong._replace(at_ms=NOON + 3_000, kind=EventKind.CALL))
    for code in range(500, 510):
        assert history.add(wrong._replace(code=code))
    assert not history.add(wrong), "a duplicate is detected after sixteen other events"
    assert history.add(wrong._replace(at_ms=NOON - 5_000)), "an event from a clock that is behind is stored"
    answered = call(1)
    assert history.add(answered)
    assert history.add(answered._replace(at_ms=answered.at_ms + 1, call_id=b"another@x"))


def test_same_username_in_two_domains_is_two_phones():
    """This holds even with one source address, as for two tenants behind an edge proxy."""
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    for domain in (b"one.example", b"two.example"):
        phone = HistoryEvent(EventKind.REGISTERED, NOON, b"100@" + domain, source=b"192.0.2.1:5060")
        busy = call(len(history.search(ALICE, 9)), other=b"200@" + domain, code=486)
        assert [history.add(phone), history.add(busy)] == [True, True]
        assert history.search(phone.user, 9) + history.search(busy.callee_aor, 9) == [phone, busy]
        assert [*history.events_for_user(phone.user)] == [phone]


def test_late_reported_repeat_does_not_move_the_last_time_back():
    """Calls are reported when they end, with their start time."""
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    newest = call(0, code=487, call_id=b"call-50@x")
    for number in (0, 50, 20):
        history.add(call(number, code=487))
    assert history.search(ALICE, 9) == [newest._replace(occurrences=3, repeat_span_s=50)]
    history.add(call(30, code=487, occurrences=2, repeat_span_s=40))
    assert history.search(ALICE, 9) == [newest._replace(occurrences=5, repeat_span_s=70)]


def test_truncated_fields_are_still_found_and_deduplicated():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    long = call(1, call_id=b"c" * 130 + b"@x", code=403, phrase=b"p" * 130)
    again = long._replace(at_ms=NOON + 3_000, call_id=b"another@x")
    assert [history.add(item) for item in (long, long, again)] == [True, False, True]
    assert [event.occurrences for event in history.search(ALICE, 9)] == [2]
    assert [event.occurrences for event in history.search(long.call_id, 9)] == [1]
    assert long.matches_search(long.call_id), "a call in progress matches too"


def test_event_is_found_by_account_and_by_transferor():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    event = call(1, user=b"4930333@example.com", account=ALICE, transferred_by=b"carol@example.com")
    history.add(event)
    history_event = call(2, transferred_by=b"call_transfer")  # transferred by a control command
    history.add(history_event)
    assert history.search(b"203.0.113.8", 9) == [history_event, event]
    assert history.search(b"carol", 9) == [event]
    assert event.matches_search(ALICE)
    assert event.matches_search(b"4930111")
    assert not event.matches_search(BOB.replace(b"222", b"444"))


def test_rejections_by_local_limits_are_failures():
    for source in (rejection_sources.REJECTED_BY_CALL_LIMIT, rejection_sources.REJECTED_BY_RATE_LIMIT):
        event = call(1, ALICE, BOB)._replace(code=486, rejected_by=source + b"x")
        assert event.category == EventCategory.FAILURES
        assert event._replace(rejected_by=rejection_sources.REJECTED_BY_PHONE).category == EventCategory.NONE


def test_duplicate_event_is_not_added():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    assert [history.add(call(1)), history.add(call(1)), history.add(call(2))] == [1, 0, 1]
    assert history.search(ALICE, 9) == [call(2), call(1)], "the duplicate is not counted"
    assert history.add(call(2, call_id=b"another@x")), "two different calls at the same time"
    assert history.add(call(2, other=b"carol@x")), "the same call forked to two callees"
    assert not history.add(call(1, source=b"")), "a call is identified by its Call-ID"


def test_bindings_expiring_in_the_same_second_are_separate_events():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    desk = HistoryEvent(EventKind.EXPIRED, NOON, ALICE, source=b"192.0.2.1:5060", phrase=b"desk")
    other_host = desk._replace(source=b"192.0.2.2:5060")
    other_port = desk._replace(source=b"192.0.2.1:5062", phrase=b"app")
    assert [history.add(binding) for binding in (desk, other_host, other_port)] == [True] * 3
    for binding in (desk, other_host, other_port):
        assert not history.add(binding._replace(node=2)), "the same event from another node is a duplicate"
    assert [*history.events()] == [desk, other_host, other_port]
    assert history.search(b"192.0.2.2", 9) == [other_host]


def test_old_events_are_purged():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    for number in range(10):
        history.add(call(number))
    history.delete_older_than(NOON + 4_000, 3)
    assert len(history.search(ALICE, 99)) == 7
    history.delete_older_than(NOON + 4_000, 99)
    assert history.search(ALICE, 99) == [call(n) for n in range(9, 3, -1)]
    history.delete_older_than(NOON + 99_000, 99)
    assert history.search(ALICE, 99) == []
    left = history.log.segments[0].arena.copy(0, MIN_FILE_BYTES)
    assert (ALICE in left, b"@x" in left) == (False, False), "the data is erased from the file"
    assert history.oldest_event_ms() == 0
    history.add(call(11))
    assert history.search(ALICE, 99) == [call(11)]


def test_recently_repeated_event_is_not_purged():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    wrong = HistoryEvent(EventKind.REFUSED, NOON, ALICE, code=403)
    history.add(wrong), history.add(wrong._replace(at_ms=NOON + 3_600_000))
    history.delete_older_than(NOON + 3_600_000, 9)
    assert [event.last_occurrence_ms for event in history.search(ALICE, 9)] == [NOON + 3_600_000]
    assert history.oldest_event_ms() == NOON
    history.delete_older_than(NOON + 3_600_001, 9)
    assert history.search(ALICE, 9) == []


def test_history_survives_a_writer_crash_at_any_store(tmp_path):
    """The next writer may or may not find the interrupted event, but finds all earlier ones."""
    open_writer(tmp_path).close()
    earlier_events: list[HistoryEvent] = []
    for number, kill in enumerate(crash_points(5)):
        kill(lambda number=number: open_writer(tmp_path).add(call(number)))
        history = open_writer(tmp_path)
        history_events = history.search(ALICE, 999)[::-1]
        assert history_events[: len(earlier_events)] == earlier_events
        assert len(history_events) - len(earlier_events) < 2
        earlier_events = history_events
        assert [*history.events()] == history_events
        for name in (BOB, b"203.0.113.8"):
            assert history.search(name, 999)[::-1] == history_events
        history.close()
    assert call(number) in earlier_events


def test_reader_sees_what_the_writer_has_added(tmp_path):
    writer = open_writer(tmp_path)
    reader = CallAndRegistrationHistory(open_log(tmp_path))
    writer.add(call(1))
    assert reader.search(ALICE, 9) == [call(1)]


def test_repeated_failure_has_the_newest_call_id_and_earlier_calls_stay_findable():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    for number in (1, 2, 3):
        history.add(call(number, code=403, details=b"Reason: Q.850;cause=21"))
    merged = call(1, code=403, details=b"Reason: Q.850;cause=21")
    merged = merged._replace(call_id=b"call-3@x", occurrences=3, repeat_span_s=2)
    assert history.search(ALICE, 9) == [*history.events()] == [merged]
    assert [*history.newest_events_in_category(EventCategory.FAILURES)] == [merged]
    assert [history_event.call_id for history_event in history.search(b"call-1@x", 9)] == [b"call-1@x"]


def test_flood_of_failed_calls_stores_few_events():
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    stored = sum(history.add(call(n, code=403)._replace(at_ms=NOON + n)) for n in range(500))
    assert (stored, [event.occurrences for event in history.events()]) == (10, [500])
