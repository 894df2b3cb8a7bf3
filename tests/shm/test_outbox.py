"""The event outbox: each event is stored until it is accepted, whichever process crashes."""

from __future__ import annotations

import os

import pytest

from proxy.shm.event_file import SMALLEST
from proxy.shm.event_ring import bucket_of
from proxy.shm.outbox import Outbox
from tests.shm.shm_family import deaths


def add(outbox: Outbox, number: int, text: bytes = b"{}") -> bool:
    return outbox.add(b"%032x" % number, text)


def numbers(outbox: Outbox, most: int = 100_000) -> list[int]:
    return [event.number for event in outbox.waiting(most)]


def test_events_stay_queued_in_order_until_accepted():
    outbox = Outbox.create(None, SMALLEST)
    assert [add(outbox, each) for each in (55, 68, 55, 9)] == [True, True, False, True]
    assert bucket_of(b"%032x" % 55) == bucket_of(b"%032x" % 68)
    assert [(event.number, int(event.id, 16)) for event in outbox.waiting(2)] == [(1, 55), (2, 68)]
    outbox.accepted = 2
    assert numbers(outbox) == [3]
    outbox.accepted = 3
    assert numbers(outbox) == []
    add(outbox, 10, b'{"a":1}')
    assert outbox.waiting(9)[0].text == b'{"a":1}'


def test_unread_events_are_limited_by_the_file_size(tmp_path):
    path = str(tmp_path / "outbox")
    Outbox.create(path, SMALLEST).close()
    writer, reader = Outbox.own(path), Outbox.join(path)
    for number in range(9_000):
        add(writer, number, b"x" * (number % 300))
        if number == 50:
            assert numbers(reader) == list(range(1, 52))
            reader.accepted = 51
            assert numbers(reader) == []
    kept = numbers(reader)
    assert kept == list(range(9_001 - len(kept), 9_001))
    assert 2_000 < len(kept) < 8_000
    assert kept == numbers(writer), "the reader's place has been overwritten"
    assert os.stat(path).st_size == SMALLEST
    larger = Outbox.create(None, 2 * SMALLEST)
    larger.take_over(writer)
    assert (larger.last, larger.accepted, numbers(larger)) == (9_000, 51, kept)


@pytest.mark.parametrize(("accepted", "is_found_again"), [(2, False), (3, False), (3, True)])
def test_larger_outbox_continues_from_the_old_one(tmp_path, accepted, is_found_again):
    before, path = Outbox.create(None, SMALLEST), str(tmp_path / "outbox")
    for number in range(1, 4):
        add(before, number)
    before.accepted, before.time_ms = accepted, 77
    Outbox.create(path, 2 * SMALLEST).close()
    larger = Outbox.own(path)
    larger.take_over(before)
    for number in range(4, 7):
        if is_found_again:
            larger.close()
            larger = Outbox.own(path)
        assert (larger.accepted, larger.time_ms) == (accepted, 77)
        assert add(larger, number)
        assert numbers(larger) == [*range(accepted + 1, number + 1)]
        assert larger.backlog == number - accepted


def test_outbox_survives_a_crash_at_any_store(tmp_path):
    path = str(tmp_path / "outbox")
    Outbox.create(path, SMALLEST).close()
    for stores, kill in enumerate(deaths(6), 1):
        kill(lambda stores=stores: add(Outbox.own(path), stores))
        outbox = Outbox.own(path)
        known = [int(event.id, 16) for event in outbox.waiting(999)]
        assert add(outbox, stores) == (stores not in known)
        assert [int(event.id, 16) for event in outbox.waiting(999)] == list(range(1, stores + 1))
        assert numbers(outbox) == list(range(1, stores + 1))
        outbox.close()
