"""Tests for the UDP worker's event loop with fake sockets: error isolation and wakeups."""

from __future__ import annotations

import errno
import os
import select
import socket
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.constants import TLS
from proxy.limits import counters as counter_ids
from proxy.limits import measures
from proxy.registrar.ping_counts import PingResponses
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.flood_guard import FloodGuard
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.shards import CallIdToWorkerMap
from proxy.sip.address import address_with_transport, parse_address
from proxy.transaction.layer import Transaction, TransactionUser
from proxy.transaction.timers import TimerOwner
from tests.support.calls.world import World
from tests.support.workers.transaction_user import Caller
from workers.system.wakeups import ChangeLogNotifier
from workers.udp.datagrams import DatagramSocket, SystemPoller
from workers.udp.dispatch import CallToWorkerDispatcher
from workers.udp.event_loop import HEARTBEAT_INTERVAL_S, WorkerEventLoop
from workers.udp.loop_io import BatchSocket, Poller

BATCH = 64
MIN_BATCH = 8
SHORT_SLEEP_S = 0.01
OPTIONS_REQUEST = (
    b"OPTIONS sip:192.0.2.100 SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK%d\r\n"
    b"Max-Forwards: 70\r\nFrom: <sip:a@example.com>;tag=1\r\nTo: <sip:192.0.2.100>\r\n"
    b"Call-ID: 1\r\nCSeq: 1 OPTIONS\r\nContent-Length: 0\r\n\r\n"
)
PEER = parse_address(b"192.0.2.1", 5060)


class IdleResolver:
    """Idle resolver stub."""

    def __init__(self) -> None:
        self.active_lookups: dict[object, object] = {}
        self.waiting_lookups_by_dns_query: dict[object, object] = {}


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


@pytest.fixture
def loop(world: World) -> WorkerEventLoop:
    resolver: Any = IdleResolver()
    wake_fd = os.eventfd(0, os.EFD_NONBLOCK)
    inbox = InterProcessQueue.create(size=4096)
    readers = ChangeLogNotifier(ChangeLogRingBuffer.create(None, 64), [])
    dispatch = CallToWorkerDispatcher(0, CallIdToWorkerMap.create(None, 1), [inbox], [wake_fd], world.counters)
    return WorkerEventLoop(world.core, [], dispatch, inbox, wake_fd, readers, resolver, Poller(select.epoll()))


def wait_with(loop: WorkerEventLoop, poll: Any) -> list[tuple[int, int]]:
    """Let the loop sleep in the fake `poll`; return the events that it does not handle."""
    loop.poller.epoll = SimpleNamespace(poll=poll)  # type: ignore[assignment]
    return loop.wait_for_events() or []


def test_failing_periodic_callback_does_not_affect_others(loop, world):
    logged: list[str] = []

    def fail(now: float) -> None:
        raise RuntimeError("late")

    loop.timeout_check_callbacks.extend([float, float, fail])
    loop.once_per_second_tasks.append(lambda: logged.append("second"))
    for now in (10.0, 10.04, 10.06, 11.0):
        loop.run_timers(now)
    assert logged == ["second", "second"]
    assert [event[1] for event in world.log.events] == ["internal error"] * 3


def test_send_failure_is_logged_with_reason(loop, world):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sender = DatagramSocket(sock.fileno(), 0)
        loop.sockets.append(sender)
        loop.socket_by_listener[0] = sender
        broadcast = parse_address(b"127.255.255.255", 5060)
        closed_flow = address_with_transport(PEER, TLS, 7)
        loop.transaction_layer.outbox = [(OPTIONS_REQUEST, broadcast, 0, None)] * 2
        loop.send_queued_messages()
        assert (loop.counters.get(counter_ids.SEND_ERRORS), loop.counters.get(counter_ids.SENT_DATAGRAMS)) == (2, 0)
        del world.log.events[1:]
        loop.on_send_failures([(b"SIP/2.0 200 OK\r\nVia: x", closed_flow, 0, None)])
        assert loop.describe_send_failure(address_with_transport(PEER, TLS), 0) == "no streams process is available"
    assert [(event[1], event[2]) for event in world.log.events] == [
        (
            "send failed",
            {
                "message": b"OPTIONS sip:192.0.2.100 SIP/2.0",
                "address": b"127.255.255.255:5060",
                "transport": b"udp",
                "reason": "Permission denied",
            },
        ),
        (
            "send failed",
            {
                "message": b"SIP/2.0 200 OK",
                "address": b"192.0.2.1:5060",
                "transport": b"tls",
                "reason": "the connection is closed",
            },
        ),
    ]


def test_rest_returns_only_events_of_other_descriptors(loop):
    own_event, *others = ((loop.wake_fd + n, select.EPOLLIN) for n in range(3))
    assert wait_with(loop, lambda timeout, limit: [own_event, *others]) == others
    assert loop.counters.get(counter_ids.WORKER_WAKEUPS_BY_IPC_MESSAGE) == 1


def test_only_readable_sockets_are_read(loop):
    first, second = DelayedSocket(1_000, 1), DelayedSocket(1_000, 1)
    one, other = loop.wake_fd + 1, loop.wake_fd + 2
    loop.sockets_being_read.extend([first, second])  # type: ignore[list-item]
    first.fd, second.fd = one, other
    loop.run_iteration()
    assert (first.reads, second.reads) == (1, 1)  # epoll has not been polled yet
    assert wait_with(loop, lambda timeout, limit: [(other, select.EPOLLIN)]) == []
    loop.run_iteration()
    assert (first.reads, second.reads) == (1, 2)
    assert wait_with(loop, lambda timeout, limit: [(loop.wake_fd, select.EPOLLIN)]) == []
    loop.run_iteration()
    assert (first.reads, second.reads) == (1, 2)
    loop.run_iteration()
    assert (first.reads, second.reads) == (2, 3), "without a poll, every socket is read"
    wait_with(loop, lambda timeout, limit: [(one, select.EPOLLIN), (other, select.EPOLLIN)])
    loop.run_iteration()
    assert (first.reads, second.reads, loop.counters.get(counter_ids.RECEIVED_DATAGRAMS)) == (3, 4, 7)


def test_replacement_worker_detects_stall_since_predecessor_last_read(loop, world):
    loop.sockets_being_read.append(BackloggedSocket())  # type: ignore[arg-type]
    loop.last_iteration_at = time.monotonic() - 10
    loop.run_iteration()
    assert loop.sockets_being_read[0].waits == 0
    loop.run_iteration()
    assert [event[1] for event in world.log.events] == ["stood still"]


class BackloggedSocket(BatchSocket):
    """Fake socket with queued datagrams."""

    def __init__(self) -> None:
        self.fd, self.listener, self.flood_guard, self.last_batch_queue_delay_ns = 5, 0, None, 0
        self.waits = 3

    def receive(self, dispatch: object, now_ns: int, most_ns: int, batch: list[object], limit: int) -> int:
        return 0

    def discard_queued(self) -> int:
        count, self.waits = self.waits, 0
        return count


def test_datagrams_queued_during_stall_are_dropped(loop, world):
    loop.sockets_being_read.append(BackloggedSocket())  # type: ignore[arg-type]
    loop.run_iteration()
    loop.run_iteration()
    assert loop.sockets_being_read[0].waits == 3
    counters = loop.counters
    with pytest.MonkeyPatch.context() as patch:
        later = time.monotonic() + 2.5
        patch.setattr(time, "monotonic", lambda: later)
        loop.run_iteration()
    assert loop.sockets_being_read[0].waits == 0
    assert counters.get(counter_ids.DATAGRAMS_DROPPED_AFTER_WORKER_STALL) == 3
    _, event, logged = world.log.events[-1]
    assert (event, logged["dropped"], logged["seconds"] >= 2.5) == ("stood still", 3, True)


class DelayedSocket(BackloggedSocket):
    """Fake socket that returns batches of datagrams with a given queue delay."""

    def __init__(self, last_batch_queue_delay_ns: int, count: int = BATCH) -> None:
        super().__init__()
        self.last_batch_queue_delay_ns = last_batch_queue_delay_ns
        self.count = count
        self.reads = 0
        self.fill = 0.0

    def receive_buffer_fill(self) -> float:
        return self.fill

    def receive(self, dispatch: object, now_ns: int, most_ns: int, batch: list[object], limit: int = BATCH) -> int:
        self.reads += 1
        self.max_delay_ns = most_ns
        count = min(self.count, limit)
        batch += [(0, PEER.sockaddr, now_ns - self.last_batch_queue_delay_ns, b"\r\n")] * count
        return count


@pytest.mark.parametrize(("before", "first"), [(0.0, 0), (0.75, 750)])
def test_queue_delay_is_capped_at_time_since_queue_was_empty(loop, monkeypatch, before, first):
    """Kernel timestamps are not trusted beyond that, even by a replacement worker."""
    sock, now = DelayedSocket(1_000), time.monotonic()
    loop.sockets_being_read.append(sock)  # type: ignore[arg-type]
    loop.last_iteration_at = now - before if before else 0.0
    believed_ms = []
    for later, sock.count in ((0.0, BATCH), (0.5, BATCH), (1.0, 1), (1.25, 1)):
        monkeypatch.setattr(time, "monotonic", lambda later=later: now + later)
        loop.run_iteration()
        believed_ms.append(round(sock.max_delay_ns / 1e6))
    assert believed_ms == [first, first + 500, first + 1_000, 250]


class RequestSocket(DelayedSocket):
    """Fake socket that delivers `count` requests and records the size of each sent batch."""

    def __init__(self, count: int) -> None:
        super().__init__(1_000, count)
        self.sent: list[int] = []

    def receive(self, dispatch: object, now_ns: int, most_ns: int, batch: list[object], limit: int) -> int:
        batch += [(0, PEER.sockaddr, now_ns, OPTIONS_REQUEST % n) for n in range(self.count)]
        return self.count

    def send(self, outbox: list[object], failed_entries: list[object]) -> None:
        self.sent.append(len(outbox))


def test_requests_of_one_batch_are_answered_in_one_batch(loop):
    sock: Any = RequestSocket(17)
    loop.sockets.append(sock)
    loop.socket_by_listener[0] = sock
    loop.sockets_being_read.append(sock)
    loop.run_iteration()
    assert sock.sent == [17]


def test_batch_size_halves_after_slow_iteration_and_doubles_after_fast(loop, monkeypatch):
    """CPU time used before the queue built up does not count."""
    worked, results = [5.0], []
    monkeypatch.setattr(time, "thread_time", lambda: worked[0])
    loop.sockets_being_read.append(DelayedSocket(1_000))  # type: ignore[arg-type]
    for took_ms in (9, 3, 3, 1, 0.4, 3, 3, 3):
        worked[0] += took_ms / 1_000
        assert loop.run_iteration()
        results.append(loop.batch_size)
    assert results == [BATCH, 32, 16, 16, 32, 16, MIN_BATCH, MIN_BATCH]
    loop.sockets_being_read.clear()
    for _ in range(MIN_BATCH + 1):
        loop.ipc_inbox.push(0, PEER.sockaddr, time.time_ns(), b"\r\n")
    loop.run_iteration()
    assert (loop.counters.get(counter_ids.DATAGRAMS_FROM_OTHER_WORKERS), loop.oldest_backlog_wait_ns > 0) == (
        MIN_BATCH,
        True,
    )
    for limit in (32, BATCH, BATCH):
        worked[0] += 1.0
        assert (loop.run_iteration(), loop.batch_size) == (False, limit)


def test_backlog_drops_requests_at_once_only_if_a_queue_is_nearly_full(loop, world):
    shedder = world.worker.load_shedder
    loop.sockets_being_read.append(DelayedSocket(40_000_000, BATCH - 1))  # type: ignore[arg-type]
    assert not loop.run_iteration()
    assert (loop.queue_delay_ns, loop.oldest_backlog_wait_ns) == (40_000_000, 0)
    assert not shedder.is_shedding
    loop.sockets_being_read += [DelayedSocket(30_000_000), DelayedSocket(20_000_000)]  # type: ignore[list-item]
    assert loop.run_iteration()
    assert (loop.queue_delay_ns, loop.oldest_backlog_wait_ns) == (40_000_000, 30_000_000)
    for loop.sockets_being_read[-1].fill, drops in ((0.7, False), (0.8, True), (0.7, False)):
        loop.run_iteration()
        assert shedder.is_shedding == shedder.is_message_too_old_for_503 == drops


def test_timers_wait_after_a_stall_but_not_for_ever(loop, monkeypatch):
    checked_at: list[float] = []
    loop.timeout_check_callbacks.append(checked_at.append)
    for now in (10.0, 12.0, 12.1, 12.3, 14.0, 16.0):
        monkeypatch.setattr(time, "monotonic", lambda now=now: now)
        loop.run_iteration()
    assert checked_at == [10.0, 12.3, 16.0]


def test_lateness_is_judged_by_receive_timestamp(loop, world, monkeypatch):
    shedder = world.worker.load_shedder
    loop.sockets_being_read.append(DelayedSocket(600_000_000))  # type: ignore[arg-type]
    loop.run_iteration()
    assert not shedder.is_shedding
    later = time.monotonic() + 0.6
    monkeypatch.setattr(time, "monotonic", lambda: later)
    loop.run_iteration()
    assert shedder.is_shedding
    assert shedder.is_message_too_old_for_503
    loop.ipc_inbox.push(0, PEER.sockaddr, came_ns := time.time_ns() - 900_000_000, b"\r\n")
    loop.ipc_inbox.push(0, PEER.sockaddr, came_ns + 200_000_000, b"\r\n")
    loop.sockets_being_read.clear()
    loop.run_iteration()
    assert loop.counters.get(counter_ids.DATAGRAMS_FROM_OTHER_WORKERS) == 2
    assert 900_000_000 <= loop.queue_delay_ns <= time.time_ns() - came_ns
    assert (shedder.is_message_too_old_for_503, loop.oldest_backlog_wait_ns) == (False, 0)
    for _ in range(BATCH):
        loop.ipc_inbox.push(0, PEER.sockaddr, time.time_ns() - 900_000_000, b"\r\n")
    loop.run_iteration()
    assert loop.oldest_backlog_wait_ns >= 900_000_000, "more messages may be waiting"
    loop.ipc_inbox.push(0xFFFF, b"", 0, b"\0")  # internal messages have no timestamp
    loop.run_iteration()
    assert loop.queue_delay_ns == 0
    assert not shedder.is_shedding
    assert not shedder.is_message_too_old_for_503


def test_message_latency_is_queue_delay_plus_iteration_time(loop, monkeypatch):
    now = [1_000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[-1])
    loop.sockets_being_read.append(DelayedSocket(3_000_000, 1))  # type: ignore[arg-type]
    loop.once_per_second_tasks.append(lambda: now.append(1_000.25))
    loop.run_iteration()
    column = (
        measures.BASE_COLUMN_OF_PROCESSING_TIMES
        + measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM.index("other request") * measures.SHM_COLUMNS_PER_HISTOGRAM
    )
    sums_us = [
        loop.counters.get(first_column + measures.HISTOGRAM_BUCKET_COUNT)
        for first_column in (measures.BASE_COLUMN_OF_QUEUE_TIMES, column)
    ]
    assert sums_us == [3_000, 253_000]


class PongSocket(DelayedSocket):
    """Fake socket with `pongs` NAT ping responses and `count` datagrams handled elsewhere."""

    keepalive_responses = 0

    def receive(self, dispatch: Any, now_ns: int, most_ns: int, batch: list[object], limit: int = BATCH) -> int:
        for _ in range(self.keepalive_responses):
            dispatch.received_keepalive_responses.append(200 << 32)
        return self.keepalive_responses + self.count


def test_nat_ping_responses_are_batched_while_otherwise_idle(loop, monkeypatch):
    """Inbox messages and timers are not delayed by this."""
    sock, now, naps, results = PongSocket(1_000, 0), [1_000.0], [], []
    monkeypatch.setattr(time, "monotonic", lambda: now[-1])
    monkeypatch.setattr(time, "sleep", naps.append)
    loop.call_dispatcher.received_keepalive_responses, loop.sockets_being_read = PingResponses(), [sock]
    for sock.keepalive_responses, sock.count in ((0, 0), (2, 0), (0, 0), (3, 0), (2, 1), (BATCH, 0)):
        more = loop.run_iteration()
        wait_with(loop, lambda timeout, limit: [(5, select.EPOLLIN)])
        results.append((more, len(naps)))
    assert results == [(False, 0), (False, 1), (False, 1), (False, 2), (False, 2), (True, 2)]
    loop.proxy_core.worker.internal_message_handlers[9] = (received := []).append
    loop.ipc_inbox.push(0xFFFF, b"", 0, b"\x09news")
    loop.run_iteration()
    loop.timeout_check_callbacks.append(received.append), now.append(1_000.25)
    loop.run_iteration()
    assert received == [b"news", 1_000.25]


def test_loop_does_not_sleep_while_inbox_has_messages(loop):
    slept: list[float] = []

    def sleep(poll_timeout: float, limit: int) -> list[tuple[int, int]]:
        slept.append(poll_timeout)
        return []

    loop.ipc_inbox.push(0, b"", 0, b"a message")
    assert wait_with(loop, sleep) == []
    assert slept == []
    loop.ipc_inbox.pop_batch(64)
    wait_with(loop, sleep)
    assert slept == [HEARTBEAT_INTERVAL_S]
    assert not loop.ipc_inbox.pending_wakeup_id(), "no wakeup is needed now"


def test_all_sockets_use_current_flood_guard(loop):
    own, others = BackloggedSocket(), BackloggedSocket()
    loop.sockets.extend([own, others])  # type: ignore[list-item]
    sources = FloodSourceTable.create(None, 64, sampling_interval_ms=1_000, max_datagrams_per_interval=5, seed=7)
    columns = (counter_ids.DATAGRAMS_FROM_BANNED_SOURCES, counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE)
    for guard in (FloodGuard(sources, loop.counters, *columns, lambda *_: None), None):
        loop.set_flood_guard(guard)
        loop.run_iteration()
        assert own.flood_guard is others.flood_guard is guard
        assert guard is None or guard.now_ms == int(loop.worker.now * 1_000)


class Sender(BackloggedSocket):
    """Fake socket on which sending to 192.0.2.9 fails."""

    def __init__(self) -> None:
        super().__init__()
        self.sent: list[bytes] = []
        self.last_send_errno = 1

    def send(self, outbox: list[Any], failed_entries: list[Any]) -> None:
        for entry in outbox:
            failed_entries.append(entry) if entry[1].host == b"192.0.2.9" else self.sent.append(entry[0])


class RaisingUser(TransactionUser):
    """Transaction user whose callback raises an exception."""

    def on_transport_error(self, transaction: Transaction, now: float) -> None:
        raise RuntimeError("a bug")


def test_messages_are_sent_from_their_listeners_socket(loop, world):
    """A send failure reaches its transaction user at once, even if another user's callback fails."""
    senders: Any = {0: Sender(), 3: Sender()}
    loop.socket_by_listener.update(senders)
    loop.sockets.extend(senders.values())
    caller, nobody = Caller(), parse_address(b"192.0.2.9", 5060)
    loop.transaction_layer.outbox = [(b"to 0", PEER, 0, None), (b"to 3", PEER, 3, None)]
    senders[3].last_send_errno = errno.EMSGSIZE
    loop.transaction_layer.send_stateless(b"x" * 999, nobody, 3)
    loop.transaction_layer.send_request(b"z9hG4bKw", "OPTIONS", OPTIONS_REQUEST % 2, nobody, 0, RaisingUser(), 0.0)
    loop.transaction_layer.send_request(b"z9hG4bKx", "OPTIONS", OPTIONS_REQUEST % 1, nobody, 3, caller, 0.0)
    loop.send_queued_messages()
    assert [sender.sent for sender in senders.values()] == [[b"to 0"], [b"to 3"]]
    assert (caller.failures, loop.counters.get(counter_ids.INTERNAL_ERRORS)) == (1, 1)
    assert loop.counters.get(counter_ids.SENT_DATAGRAMS) == 2
    logged = [event[2] for event in world.log.events if event[1] == "send failed"]
    assert (logged[1]["message"], logged[1]["reason"]) == (b"x" * 80, "Message too long")


@pytest.mark.parametrize("has_departed", [False, True])
def test_send_from_a_departed_address_fails_no_transaction_of_a_cold_standby(loop, monkeypatch, has_departed):
    monkeypatch.setattr("workers.udp.event_loop.has_address_departed", lambda *_: has_departed)
    sender: Any = Sender()
    loop.socket_by_listener[0] = sender
    loop.sockets.append(sender)
    caller, nobody = Caller(), parse_address(b"192.0.2.9", 5060)
    loop.transaction_layer.send_request(b"z9hG4bKx", "OPTIONS", OPTIONS_REQUEST % 1, nobody, 0, caller, 0.0)
    loop.send_queued_messages()
    assert caller.failures == (0 if has_departed else 1)


def test_listen_handles_internal_messages_and_returns_sip_messages(loop):
    received: list[bytes] = []
    loop.proxy_core.worker.internal_message_handlers[9] = received.append
    loop.ipc_inbox.push(0xFFFF, b"", 0, b"\x09news")
    loop.ipc_inbox.push(0, PEER.sockaddr, 0, OPTIONS_REQUEST % 1)
    loop.once_per_second_tasks.append(lambda: received.append(b"a second"))
    before = time.monotonic()
    assert [data for *_, data in loop.process_ipc_messages_at_startup()] == [OPTIONS_REQUEST % 1]
    assert (received, loop.transaction_layer.outbox) == ([b"news", b"a second"], [])
    assert before <= loop.worker.now <= time.monotonic()


def test_loop_sleeps_until_next_timer(loop, monkeypatch):
    now, slept = time.monotonic(), []
    monkeypatch.setattr(time, "monotonic", lambda: now)

    def sleep(timeout: float, limit: int) -> list[tuple[int, int]]:
        slept.append(round(timeout, 3))
        return []

    loop.run_timers(now - 0.7)
    for loop.max_next_sleep_s in (0.5, 0.2):
        wait_with(loop, sleep)
    for seconds in (9.0, 0.05, 0.001):
        loop.transaction_layer.timers.start(now, seconds, TimerOwner(), 0)
        wait_with(loop, sleep)
    loop.transaction_layer.outbox = [(b"", PEER, 0, None)]
    wait_with(loop, sleep)
    assert slept == [0.3, 0.2, HEARTBEAT_INTERVAL_S, 0.05, SHORT_SLEEP_S, 0], "a periodic check runs every second"
    loop.transaction_layer.outbox, loop.max_next_sleep_s, now = [], 0.5, now + 0.4
    assert loop.poll_timeout_s() == 0.0, "epoll would treat a negative timeout as infinite"


def test_dns_queries_are_expired_only_while_any_is_pending(loop):
    expired: list[float] = []
    loop.resolver.process_timeouts = lambda: expired.append(1)
    loop.run_timers(1.0)
    for waits in (loop.resolver.active_lookups, loop.resolver.waiting_lookups_by_dns_query):
        waits[b"gw"] = 1
        loop.run_timers(2.0)
        waits.clear()
    assert len(expired) == 2


def test_handler_runs_once_after_its_descriptor_was_readable(loop, world):
    calls: list[float] = []
    good, bad, other = (loop.wake_fd + n for n in (1, 2, 3))
    loop.read_handler_by_fd.update({good: lambda: calls.append(loop.worker.now), bad: lambda: 1 / 0})
    events = [(fd, select.EPOLLIN) for fd in (good, bad, other)]
    assert wait_with(loop, lambda timeout, limit: events) == events[2:]
    loop.run_iteration()
    assert calls == [loop.worker.now]
    loop.run_iteration()
    assert len(calls) == loop.counters.get(counter_ids.INTERNAL_ERRORS) == 1


def test_system_poller_agrees_with_python_and_lets_other_threads_run():
    with select.epoll() as epoll:
        poller, eventfd = SystemPoller(epoll), os.eventfd(0)
        epoll.register(eventfd, select.EPOLLIN)
        assert time.monotonic() <= poller.monotonic() <= time.monotonic()
        assert time.time_ns() <= poller.wall_ns() <= time.time_ns()
        assert poller.wait(0.001) == 0
        writer = threading.Timer(0.01, os.eventfd_write, (eventfd, 1))
        writer.start()
        assert poller.wait(20) == 1
        writer.join()
        os.close(eventfd)


def test_background_work_gets_one_step_per_iteration_without_sleep(loop):
    remaining, states = [False, True], []
    loop.background_steps["owner"] = remaining.pop
    for _ in range(3):
        loop.run_iteration()
        states.append((len(remaining), loop.poll_timeout_s() > 0))
    assert states == [(1, False), (0, True), (0, True)]
