"""The event outbox: each event is stored until it is accepted, whichever process crashes."""

from __future__ import annotations

import os

import pytest

from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.shm.event_ring import hash_search_term_to_bucket
from proxy.shm.outbox import EventOutbox
from tests.support.shm.processes import crash_points


def add(outbox: EventOutbox, number: int, text: bytes = b"{}") -> bool:
    return outbox.add(b"%032x" % number, text)


def numbers(outbox: EventOutbox, limit: int = 100_000) -> list[int]:
    return [event.sequence_number for event in outbox.pending_events(limit)]


def test_events_stay_queued_in_order_until_accepted():
    outbox = EventOutbox.create(None, MIN_FILE_BYTES)
    assert [add(outbox, number) for number in (55, 68, 55, 9)] == [True, True, False, True]
    assert hash_search_term_to_bucket(b"%032x" % 55) == hash_search_term_to_bucket(b"%032x" % 68)
    assert [(event.sequence_number, int(event.id, 16)) for event in outbox.pending_events(2)] == [(1, 55), (2, 68)]
    outbox.last_delivered_sequence = 2
    assert numbers(outbox) == [3]
    outbox.last_delivered_sequence = 3
    assert numbers(outbox) == []
    add(outbox, 10, b'{"a":1}')
    assert outbox.pending_events(9)[0].text == b'{"a":1}'


def test_unread_events_are_limited_by_the_file_size(tmp_path):
    path = str(tmp_path / "outbox")
    EventOutbox.create(path, MIN_FILE_BYTES).close()
    writer, reader = EventOutbox.open_exclusive(path), EventOutbox.open_shared(path)
    for number in range(9_000):
        add(writer, number, b"x" * (number % 300))
        if number == 50:
            assert numbers(reader) == list(range(1, 52))
            reader.last_delivered_sequence = 51
            assert numbers(reader) == []
    remaining = numbers(reader)
    assert remaining == list(range(9_001 - len(remaining), 9_001))
    assert 2_000 < len(remaining) < 8_000
    assert remaining == numbers(writer), "the reader's position has been overwritten"
    assert os.stat(path).st_size == MIN_FILE_BYTES
    larger = EventOutbox.create(None, 2 * MIN_FILE_BYTES)
    larger.copy_events_from(writer)
    assert (larger.newest_sequence_number, larger.last_delivered_sequence, numbers(larger)) == (9_000, 51, remaining)


@pytest.mark.parametrize(("accepted", "is_found_again"), [(2, False), (3, False), (3, True)])
def test_larger_outbox_continues_from_the_old_one(tmp_path, accepted, is_found_again):
    before, path = EventOutbox.create(None, MIN_FILE_BYTES), str(tmp_path / "outbox")
    for number in range(1, 4):
        add(before, number)
    before.last_delivered_sequence, before.queueing_watermark_ms = accepted, 77
    EventOutbox.create(path, 2 * MIN_FILE_BYTES).close()
    larger = EventOutbox.open_exclusive(path)
    larger.copy_events_from(before)
    for number in range(4, 7):
        if is_found_again:
            larger.close()
            larger = EventOutbox.open_exclusive(path)
        assert (larger.last_delivered_sequence, larger.queueing_watermark_ms) == (accepted, 77)
        assert add(larger, number)
        assert numbers(larger) == [*range(accepted + 1, number + 1)]
        assert larger.pending_event_count == number - accepted


def test_outbox_survives_a_crash_at_any_store(tmp_path):
    path = str(tmp_path / "outbox")
    EventOutbox.create(path, MIN_FILE_BYTES).close()
    for stores, kill in enumerate(crash_points(6), 1):
        kill(lambda stores=stores: add(EventOutbox.open_exclusive(path), stores))
        outbox = EventOutbox.open_exclusive(path)
        pending_ids = [int(event.id, 16) for event in outbox.pending_events(999)]
        assert add(outbox, stores) == (stores not in pending_ids)
        assert [int(event.id, 16) for event in outbox.pending_events(999)] == list(range(1, stores + 1))
        assert numbers(outbox) == list(range(1, stores + 1))
        outbox.close()
