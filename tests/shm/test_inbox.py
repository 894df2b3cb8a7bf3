from __future__ import annotations

import os
import random
import select
import shutil
import time

import pytest

from proxy.errors import ShmError
from proxy.shm import inbox as rings
from proxy.shm import layout
from proxy.shm.inbox import InterProcessQueue
from tests.support.shm.processes import crash_points, spawn, wait
from workers.system.wakeups import wake_process_reading_inbox

Message = tuple[int, bytes, int, bytes]


def test_messages_round_trip_in_order():
    inbox = InterProcessQueue.create(size=65_536)
    sent: list[Message] = [
        (0, b"", 0, b""),
        (1, b"sockaddr-in-16by", 12_345_678_901_234, b"REGISTER sip:example.com SIP/2.0"),
        (65_535, b"x" * 28, (1 << 64) - 1, b"d" * 40_000),
    ]
    for message in sent:
        assert inbox.push(*message)
    assert inbox.pop_batch(2) == sent[:2]
    assert inbox.pop_batch(2) == sent[2:]
    assert inbox.pop_batch(2) == []
    assert (inbox.is_empty, inbox.used_bytes) == (True, 0)


def test_the_ring_wraps_at_every_offset():
    inbox = InterProcessQueue.create(size=4096)
    source = random.Random(1)
    queue: list[Message] = []
    for number in range(20_000):
        message = (number & 0xFFFF, bytes(source.choice((16, 28))), number, bytes(source.randrange(700)))
        if inbox.push(*message):
            queue.append(message)
        else:
            batch = inbox.pop_batch(source.randrange(1, 9))
            assert batch == queue[: len(batch)]
            assert batch
            del queue[: len(batch)]
    assert inbox.pop_batch(1000) == queue


def test_full_ring_rejects_messages_and_keeps_its_contents():
    inbox = InterProcessQueue.create(size=4096)
    count = 0
    while inbox.push(1, b"a", count, b"x" * 100):
        count += 1
    assert count == 4096 // 128
    assert not inbox.push(1, b"a", 0, b"x" * 100)
    assert [message[2] for message in inbox.pop_batch(1000)] == list(range(count))
    for size, outcome in ((4096 - 23, False), (4096 - 24, True)):
        assert inbox.push(1, b"", 0, bytes(size)) == outcome, "a message larger than the ring is rejected"


def test_push_waits_for_a_preempted_producer(monkeypatch):
    monkeypatch.setattr(rings, "NORMAL_LOCK_TIMEOUT_NS", 30_000_000_000)
    inbox = InterProcessQueue.create(size=4096)
    locked_read, locked_write = os.pipe()

    def hold() -> None:
        inbox.arena.lock(layout.HEADER_BYTES)
        os.write(locked_write, b".")
        time.sleep(0.02)
        inbox.arena.unlock(layout.HEADER_BYTES)

    child = spawn(hold)
    os.read(locked_read, 1)
    assert inbox.push(1, b"a", 0, b"ACK")
    assert wait(child) == 0
    os.close(locked_read)
    os.close(locked_write)


def test_consumer_that_keeps_up_uses_only_the_start_of_the_ring():
    inbox = InterProcessQueue.create(size=1 << 20)
    for number in range(400):
        messages = [(1, b"a", number, bytes([number & 255]) * 2_000) for _ in range(3)]
        for message in messages:
            assert inbox.push(*message)
        assert inbox.pop_batch(9) == messages
        assert inbox.is_empty
    assert inbox.arena.is_zero(2 * layout.HEADER_BYTES + (1 << 18), 1 << 19)


def test_stalled_consumer_has_the_full_ring_capacity():
    inbox, data = InterProcessQueue.create(size=1 << 20), bytes(2_000)
    for _ in range(100):  # enough messages that the next one restarts at the beginning of the ring
        assert inbox.push(1, b"a", 0, data)
    assert len(inbox.pop_batch(101)) == 100
    count = 0
    while inbox.push(1, b"a", count, data):
        count += 1
    assert count * len(data) > (1 << 20) * 9 // 10
    assert [number for _, _, number, _ in inbox.pop_batch(count + 1)] == list(range(count))


@pytest.mark.parametrize("crashing", ["the consumer", "a producer"])
def test_crash_while_rewinding_leaves_a_consistent_ring(crashing):
    data = bytes(2_000)
    for kill in crash_points(4):
        inbox = InterProcessQueue.create(size=1 << 20)
        for _ in range(100):
            assert inbox.push(1, b"a", 0, data)
        assert len(inbox.pop_batch(100)) == 100
        if crashing == "the consumer":
            kill(inbox.pop_batch, 1)
        else:
            kill(inbox.push, 1, b"a", 0, data)
            inbox.pop_batch(1)
        assert inbox.push(1, b"a", 7, data)
        assert inbox.pop_batch(2) == [(1, b"a", 7, data)]
        assert inbox.is_empty


def test_corrupt_ring_is_emptied_and_counted():
    inbox = InterProcessQueue.create(size=4096)
    for word in (7, 0, 12, 1 << 20, 8, 36):
        inbox.push(1, b"a", 1, b"x")
        tail = inbox.arena.u64(4096 + 64)
        inbox.arena.put_u32(8192 + tail % 4096, word)
        inbox.pop_batch(10)
        assert inbox.is_empty
    assert inbox.corruption_count == 6
    assert inbox.push(1, b"a", 1, b"x")
    assert len(inbox.pop_batch(10)) == 1


def test_consumer_is_woken_only_once_per_sleep():
    inbox = InterProcessQueue.create(size=4096)
    assert inbox.pending_wakeup_id() == 0
    assert inbox.request_wakeup()
    dead = inbox.pending_wakeup_id()
    assert inbox.request_wakeup(), "a restarted consumer requests a wakeup again"
    inbox.mark_reader_as_woken(dead)
    first = inbox.pending_wakeup_id()
    assert inbox.push(1, b"a", 1, b"x")
    assert inbox.pending_wakeup_id()
    inbox.mark_reader_as_woken(first)
    assert inbox.pending_wakeup_id() == 0
    assert inbox.push(1, b"a", 2, b"x")
    assert inbox.pending_wakeup_id() == 0, "the consumer will find both messages"
    inbox.cancel_wakeup_request()
    assert (inbox.request_wakeup(), inbox.pending_wakeup_id()) == (False, 0)
    inbox.pop_batch(2)
    assert inbox.request_wakeup()
    assert inbox.pending_wakeup_id() not in (0, dead, first)
    inbox.mark_reader_as_woken(first)  # from a delayed producer; refers to an earlier sleep
    assert inbox.push(1, b"a", 3, b"x")
    assert inbox.pending_wakeup_id()


def test_sleep_sequence_number_wraps_around():
    inbox = InterProcessQueue.create(size=4096)
    inbox.arena.put_u32(4096 + 64 + 8, 0xFFFFFFFE)
    assert inbox.request_wakeup()
    assert inbox.pending_wakeup_id() == 0xFFFFFFFF
    inbox.mark_reader_as_woken(0xFFFFFFFF)
    assert inbox.pending_wakeup_id() == 0
    assert inbox.request_wakeup()
    assert inbox.pending_wakeup_id() == 1
    inbox.cancel_wakeup_request()
    assert inbox.pending_wakeup_id() == 0


@pytest.mark.parametrize("size", [0, 1024, 5000, 4097])
def test_invalid_size_is_rejected(size):
    with pytest.raises(ShmError, match="power of two"):
        InterProcessQueue.create(size=size)


def test_file_backed_ring_can_be_reattached(tmp_path):
    path = str(tmp_path / "inbox")
    inbox = InterProcessQueue.create(path, 4096)
    inbox.push(1, b"a", 1, b"x")
    with pytest.raises(ShmError, match="in use"):
        InterProcessQueue.attach(path)
    inbox.arena.lock(layout.HEADER_BYTES)
    cut = shutil.copy(path, tmp_path / "cut")  # as a power cut leaves it
    inbox.arena.unlock(layout.HEADER_BYTES)
    again = InterProcessQueue.attach(str(cut))
    assert (again.pop_batch(5), again.push(1, b"a", 2, b"y")) == ([(1, b"a", 1, b"x")], True)


def test_no_wake_up_is_lost_between_processes():
    """Producers write the eventfd only on request, so a lost wake-up would hang the poll."""
    inbox = InterProcessQueue.create(size=65_536)
    wake = os.eventfd(0, os.EFD_NONBLOCK)
    producers, each = 3, 3000

    def produce(producer: int) -> None:
        for number in range(each):
            while not inbox.push(producer, b"address", number, b"x" * (number % 500)):
                os.sched_yield()
            wake_process_reading_inbox(inbox, wake)

    pids = [spawn(lambda producer=producer: produce(producer)) for producer in range(producers)]
    poll = select.poll()
    poll.register(wake, select.POLLIN)
    expected = [0] * producers
    received = 0
    while received < producers * each:
        for producer, address, number, data in inbox.pop_batch(64):
            assert (number, address, len(data)) == (expected[producer], b"address", number % 500)
            expected[producer] += 1
            received += 1
        if inbox.request_wakeup():
            # The consumer polls with a timeout in case a producer dies before its eventfd_write. No
            # producer dies here, so reaching the timeout is a failure.
            if received < producers * each:
                assert poll.poll(10_000), "a wake-up was lost"
                os.eventfd_read(wake)
            inbox.cancel_wakeup_request()
    assert [wait(pid) for pid in pids] == [0] * producers
    os.close(wake)
