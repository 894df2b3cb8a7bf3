"""Tests for routing datagrams to workers while previous workers are draining calls."""

from __future__ import annotations

import os
import time
from types import SimpleNamespace

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits import counters as counter_ids
from proxy.shm import layout
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.process_table import ProcessTable
from proxy.shm.shards import CallIdToWorkerMap
from proxy.shm.worker_table import WorkerCommand
from proxy.sip.address import parse_address
from proxy.sip.scanner import datagram_call_id_hash, hash_call_id
from tests.support.shm.processes import spawn, wait
from workers.runtime.internal_messages import (
    CLUSTERER_PSEUDO_WORKER_INDEX,
    MAX_MESSAGES_AWAITING_RETRY,
    RetryingInboxSender,
    broadcast_to_workers,
    send_internal_message,
    send_to_worker_owning_call,
)
from workers.runtime.mailbox import IpcMailbox
from workers.streams.worker_dispatch import WorkerDispatcher
from workers.tables.shared_files import draining_calls_file_name, inbox_file_name
from workers.udp.dispatch import CallToWorkerDispatcher, DrainingWorker
from workers.udp.draining import DrainingCallRegistry

OUR_WORKER, OTHER_WORKER, DRAINING_WORKER = 0, 1, 5


class DispatchSetup:
    """Dispatcher of worker 0 of two, with a draining worker at position 5."""

    def __init__(self) -> None:
        self.inboxes = [InterProcessQueue.create(None, 65_536), InterProcessQueue.create(None, 65_536), None]
        self.slots = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT)
        shards = CallIdToWorkerMap.create(None, 2)
        self.dispatch = CallToWorkerDispatcher(0, shards, self.inboxes, [-1] * 6, self.slots.counters(0))
        self.draining_calls = CallIdsOfDrainingWorker.create()
        self.before = InterProcessQueue.create(None, 65_536)

    def precede(self, listeners: tuple[int, ...] = (3, 0, -1)) -> None:
        draining = DrainingWorker(DRAINING_WORKER, self.draining_calls, self.before, listeners)
        # has no calls
        oldest = DrainingWorker(DRAINING_WORKER + 1, CallIdsOfDrainingWorker.create(), self.before, ())
        self.dispatch.set_draining_workers([oldest, draining])

    def receiver_of(self, data: bytes, listener: int = 0) -> int:
        """Return the position of the worker that gets a datagram received on `listener`."""
        if not self.dispatch.pass_to_owner_worker(listener, b"address", 9, data):
            return OUR_WORKER
        for index, inbox in ((OTHER_WORKER, self.inboxes[1]), (DRAINING_WORKER, self.before)):
            assert inbox is not None
            if batch := inbox.pop_batch(1):
                assert batch[0][1:] == (b"address", 9, data)
                self.listener = batch[0][0]
                return index
        raise AssertionError("the datagram was lost")


def invite(parity: int) -> tuple[bytes, int]:
    """Return an INVITE that belongs to worker `parity`, and its Call-ID hash."""
    number = next(n for n in range(1_000) if hash_call_id(b"%d" % n) & 1 == parity)
    return b"INVITE sip:a@b SIP/2.0\r\nCall-ID: %d\r\n\r\n" % number, hash_call_id(b"%d" % number)


@pytest.mark.parametrize("owner", [OUR_WORKER, OTHER_WORKER])
def test_draining_call_goes_to_old_worker_with_its_listener_number(owner):
    post = DispatchSetup()
    data, call = invite(owner)
    post.precede()
    assert post.receiver_of(data) == owner
    post.draining_calls.add(call)
    assert post.receiver_of(data) == DRAINING_WORKER
    assert post.listener == 3
    assert post.receiver_of(data, listener=FIRST_STREAM_LISTENER_ID) == DRAINING_WORKER
    assert post.listener == FIRST_STREAM_LISTENER_ID, "stream listeners have the same numbers in all workers"
    assert (post.receiver_of(data, listener=1), post.listener) == (DRAINING_WORKER, 0)
    assert post.receiver_of(data, listener=2) == owner, "the old worker does not have that listener"
    post.draining_calls.remove(call)
    assert post.receiver_of(data) == owner
    post.draining_calls.add(call)
    post.dispatch.set_draining_workers([])
    assert post.dispatch.draining_workers is None
    assert post.receiver_of(data) == owner


def test_sleeping_worker_is_woken_for_handed_over_request():
    post, eventfd = DispatchSetup(), os.eventfd(0, os.EFD_NONBLOCK)
    counters = post.slots.counters(0)
    dispatch = CallToWorkerDispatcher(0, CallIdToWorkerMap.create(None, 2), post.inboxes, [-1, eventfd], counters)
    assert post.inboxes[1].request_wakeup()
    assert not dispatch.pass_stateful_request_to_owner_worker(0, b"address", invite(OUR_WORKER)[0])
    assert dispatch.pass_stateful_request_to_owner_worker(0, b"address", invite(OTHER_WORKER)[0])
    assert os.eventfd_read(eventfd) == 1
    os.close(eventfd)


def test_handoffs_and_inbox_overflows_are_counted():
    post, data = DispatchSetup(), invite(OTHER_WORKER)[0].ljust(6_000, b"x")
    assert all(post.dispatch.pass_to_owner_worker(0, b"address", 9, data) for _ in range(20))
    assert post.inboxes[1] is not None
    delivered = len(post.inboxes[1].pop_batch(20))
    assert 0 < delivered < 20
    assert [
        post.slots.counter_total(counter)
        for counter in (counter_ids.DATAGRAMS_TO_OTHER_WORKERS, counter_ids.IPC_MESSAGES_LOST_TO_FULL_INBOX)
    ] == [delivered, 20 - delivered]


def test_call_mapped_to_unused_worker_position_stays_local():
    post = DispatchSetup()
    post.dispatch.call_id_shard_table.distribute_shards([2])
    assert post.receiver_of(invite(OTHER_WORKER)[0]) == OUR_WORKER
    post.dispatch.call_id_shard_table.distribute_shards([3])
    assert post.receiver_of(invite(OTHER_WORKER)[0]) == OUR_WORKER


# -- Internal messages reach the worker's inbox or are rejected -----------------------------------


def test_internal_message_wakes_sleeping_worker(context):
    context.inbox_eventfds = [os.eventfd(0, os.EFD_NONBLOCK) for _ in context.tables.inboxes]
    assert context.tables.inbox(1).request_wakeup()
    assert send_internal_message(context, 1, 3, b"do it")
    assert os.eventfd_read(context.inbox_eventfds[1]) == 1
    assert context.tables.inbox(1).pop_batch(10) == [(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, b"\x03do it")]
    for fd in context.inbox_eventfds:
        os.close(fd)


def test_internal_message_goes_to_owner_of_call(context):
    for call_id in (b"a@b", b"c", b"d-e-f"):
        owner = context.tables.worker_by_call_id_shard.owning_worker(hash_call_id(call_id))
        assert send_to_worker_owning_call(context, call_id, 1, call_id)
        assert [data for *_, data in context.tables.inbox(owner).pop_batch(10)] == [b"\x01" + call_id]


def test_full_inbox_rejects_message(context):
    sent = 0
    while send_internal_message(context, 0, 1, b"x" * 60_000):
        sent += 1
    assert 60 < sent < 80
    assert context.tables.process_table.counter_total(counter_ids.IPC_MESSAGES_LOST_TO_FULL_INBOX) == 1


def test_broadcast_reaches_all_workers(context):
    for index in (0, 1):
        context.tables.worker_table.init_slot(index, 2, WorkerCommand.DRAIN)
    context.tables.worker_table.increment_command_number()
    broadcast_to_workers(context, 1, b"news")
    assert [context.tables.inbox(index).pop_batch(9)[0][-1] for index in (0, 1)] == [b"\1news"] * 2
    while send_internal_message(context, 0, 1, bytes(60_000)):
        pass
    broadcast_to_workers(context, 1, bytes(60_000))
    assert len(context.tables.inbox(1).pop_batch(9)) == 1, "although the previous worker's inbox is full"


def test_worker_started_after_sender_receives_messages(context):
    """The worker's files are mapped on demand."""
    index, directory, tables = 5, context.config.node.runtime_dir, context.tables
    inbox = InterProcessQueue.create(str(directory / inbox_file_name(index)), 65_536)
    draining_calls = CallIdsOfDrainingWorker.create(str(directory / draining_calls_file_name(index)))
    for slot in (0, index):  # the first has no draining calls
        tables.worker_table.init_slot(slot, 2, WorkerCommand.DRAIN)
    tables.worker_table.increment_command_number()
    draining_calls.add(hash_call_id(b"old"))
    assert [tables.inboxes[index], tables.calls_of_draining_workers[index]] == [None, None]
    for number in (1, 2):
        assert send_internal_message(context, index, number, b"errand")
        assert send_to_worker_owning_call(context, b"old", number, b"call")
    messages = [data for *_, data in inbox.pop_batch(9)]
    assert messages == [b"\1errand", b"\1call", b"\2errand", b"\2call"]
    assert None not in (tables.inboxes[index], tables.calls_of_draining_workers[index]), "each is mapped once"
    assert not send_internal_message(context, CLUSTERER_PSEUDO_WORKER_INDEX, 1, b"there is none")
    streams = WorkerDispatcher(context)
    streams.refresh_draining_workers()
    phone = parse_address(b"192.0.2.1", 5060)
    streams.dispatch(hash_call_id(b"old"), FIRST_STREAM_LISTENER_ID, phone, 9, b"BYE")
    assert inbox.pop_batch(9) == [(FIRST_STREAM_LISTENER_ID, phone.sockaddr, 9, b"BYE")]
    assert tables.process_table.counter_total(counter_ids.DATAGRAMS_TO_OTHER_WORKERS) == 1
    for _ in range(9):
        streams.dispatch(hash_call_id(b"old"), FIRST_STREAM_LISTENER_ID, phone, 9, bytes(20_000))
    lost = 9 - len(inbox.pop_batch(9))
    assert lost
    counted = [
        tables.process_table.counter_total(counter)
        for counter in (counter_ids.DATAGRAMS_TO_OTHER_WORKERS, counter_ids.IPC_MESSAGES_LOST_TO_FULL_INBOX)
    ]
    assert counted == [10 - lost, lost]


def test_streams_process_notices_a_reload_with_the_first_message(context):
    """A response over TCP is not retransmitted, so it must not go to the new worker while the old one awaits it."""
    tables, streams = context.tables, WorkerDispatcher(context)
    streams.refresh_draining_workers()
    tables.prepare_worker_slot(5, context.config.node.runtime_dir, 65_536)
    tables.worker_table.init_slot(5, 2, WorkerCommand.SERVE)
    tables.worker_table.set_command(0, WorkerCommand.DRAIN)
    tables.worker_table.increment_command_number()
    tables.calls_of_draining_workers[0].add(hash_call_id(b"old"))
    tables.worker_by_call_id_shard.distribute_shards([5])
    for call_id in (b"old", b"new"):
        streams.dispatch(hash_call_id(call_id), FIRST_STREAM_LISTENER_ID, parse_address(b"192.0.2.1", 5060), 9, call_id)
    assert [[data for *_, data in tables.inbox(slot).pop_batch(9)] for slot in (0, 5)] == [[b"old"], [b"new"]]


def test_messages_rejected_by_full_inbox_are_retried_in_order(context):
    deliveries = RetryingInboxSender(context)
    inbox = context.tables.inbox(0)
    while send_internal_message(context, 0, 1, b"x" * 60_000):
        pass
    for number in range(3):
        deliveries.send(0, 2, b"%d" % number + b"x" * 60_000)
    deliveries.send(1, 2, b"for another worker")
    deliveries.send(0, 2, b"3")  # this one would fit
    now = time.monotonic()
    deliveries.retry_pending(now)
    assert [data for *_, data in context.tables.inbox(1).pop_batch(10)] == [b"\x02for another worker"]
    assert len(deliveries.pending_messages) == 4
    inbox.pop_batch(1_000)
    deliveries.retry_pending(now)
    assert [data[1:2] for *_, data in inbox.pop_batch(10)] == [b"0", b"1", b"2", b"3"]
    assert not deliveries.pending_messages


def test_expired_messages_are_not_retried(context):
    deliveries, big = RetryingInboxSender(context), b"x" * 60_000
    while send_internal_message(context, 0, 1, b"x" * 60_000):
        pass
    for _ in range(MAX_MESSAGES_AWAITING_RETRY + 1):
        deliveries.send(0, 2, big)
    assert len(deliveries.pending_messages) == MAX_MESSAGES_AWAITING_RETRY
    # a retry does not extend the deadline
    deliveries.retry_pending(deliveries.pending_messages[0][0] - 0.001)
    context.tables.inbox(0).pop_batch(1_000)
    deliveries.pending_messages.append((time.monotonic() + 60, 0, 3, b"later"))
    deliveries.retry_pending(time.monotonic() + 3)
    assert not deliveries.pending_messages
    assert [data for *_, data in context.tables.inbox(0).pop_batch(9)] == [b"\3later"]
    lost = context.tables.process_table.counter_total(counter_ids.IPC_MESSAGES_LOST_TO_FULL_INBOX)
    assert lost == 1 + MAX_MESSAGES_AWAITING_RETRY + 1


def test_draining_worker_keeps_calls_it_sent_requests_in(monkeypatch):
    draining_calls, live = CallIdsOfDrainingWorker.create(), {5, 6}
    monkeypatch.setattr("workers.udp.draining.TransactionCensus", lambda _, calls: [*map(calls.add, live)])
    publisher = DrainingCallRegistry(draining_calls, None)
    texts = [b"BYE sip:a SIP/2.0\r\nCall-ID: %b\r\n\r\n" % name for name in (b"x", b"y")]
    sent = [(texts[0], 7), (texts[0], 0)]
    publisher.publish_call_ids_of_outgoing_messages(
        [(text, None, 0, SimpleNamespace(call_id_hash=call)) for text, call in sent]
    )
    publisher.publish_call_ids_of_outgoing_messages([(texts[1], None, 0, None)])
    calls = 5, 7, *map(datagram_call_id_hash, texts)
    assert [draining_calls.contains_call(call) for call in (6, *calls)] == [True, True, True, True, False]
    live.symmetric_difference_update({5, 7})
    publisher.remove_finished_calls()
    assert [draining_calls.contains_call(call) for call in calls] == [False, True, False, False]
    publisher.publish_call_ids_of_outgoing_messages([(texts[0], None, 0, SimpleNamespace(call_id_hash=5))])
    assert draining_calls.contains_call(5), "a new call with the same Call-ID"
    monkeypatch.setattr("workers.udp.draining.MAX_DRAINING_CALLS", len(live))
    publisher.remove_finished_calls()
    assert draining_calls.contains_call(5), "an incomplete census removes nothing"


@pytest.mark.parametrize("message_kind", ["lookup", "internal message", "datagram"])
def test_message_survives_a_descheduled_lock_holder(context, monkeypatch, message_kind):
    def hold_lock() -> None:
        inbox.arena.lock(layout.HEADER_BYTES)
        os.eventfd_write(is_held, 1)
        time.sleep(0.02)
        inbox.arena.unlock(layout.HEADER_BYTES)

    monkeypatch.setattr("proxy.shm.inbox.NORMAL_LOCK_TIMEOUT_NS", 30_000_000_000)
    inbox = context.tables.inboxes[1] = InterProcessQueue.create(None, 4_096)
    is_held = os.eventfd(0)
    holder = spawn(hold_lock)
    os.eventfd_read(is_held)
    if message_kind == "lookup":
        IpcMailbox(inbox, is_held).put(b"query")
    elif message_kind == "internal message":
        send_internal_message(context, 1, 3, b"result")
    else:
        counters = context.tables.process_table.counters(0)
        dispatcher = CallToWorkerDispatcher(0, CallIdToWorkerMap.create(None, 2), [None, inbox], [], counters)
        for number in range(20):
            if dispatcher.pass_to_owner_worker(0, b"", 0, b"ACK x SIP/2.0\r\nCall-ID: %d\r\n" % number):
                break
    assert (wait(holder), len(inbox.pop_batch(9))) == (0, 1)
    os.close(is_held)
