"""Tests for `DatagramSocket`: each datagram is sent once, intact and in order per call."""

from __future__ import annotations

import errno
import os
import random
import socket
import time
from collections import defaultdict
from collections.abc import Iterator
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from proxy.limits import counters as counter_ids
from proxy.limits.source_keys import parse_source_key, source_key_from_sockaddr
from proxy.registrar.ping_counts import PingResponses
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.flood_guard import FloodGuard
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.process_table import ProcessTable
from proxy.shm.shards import CallIdToWorkerMap
from proxy.sip.address import Address, parse_address
from proxy.sip.scanner import datagram_call_id_hash, hash_call_id
from proxy.transaction.layer import Transaction
from tests.support.workers.child_fixtures import is_readable
from workers.udp.datagrams import DatagramSocket
from workers.udp.dispatch import DrainingWorker

if TYPE_CHECKING:
    from workers.udp.dispatch import CallToWorkerDispatcher

Outgoing = tuple[bytes, Address, int, Transaction | None]
PEERS = 3
HOUR_NS = 3_600_000_000_000
SO_NO_CHECK = 11  # asm-generic/socket.h


def datagram(call: int, number: int, size: int) -> bytes:
    """Return message `number` of a call, padded to `size` bytes."""
    head = b"ACK sip:a SIP/2.0\r\nCall-ID: %d@host\r\nCSeq: %d ACK\r\n\r\n" % (call, number)
    return head.ljust(size, b"x")


def call_and_number(data: bytes) -> tuple[int, int]:
    """Return the call and message number that `datagram` encoded."""
    lines = data.split(b"\r\n")
    return int(lines[1][9:].partition(b"@")[0]), int(lines[2].split()[1])


@pytest.fixture
def worker_socket() -> Iterator[DatagramSocket]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.setblocking(False)
        yield DatagramSocket(sock.fileno(), 0)


@pytest.fixture
def peers() -> Iterator[list[socket.socket]]:
    socks = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(PEERS)]
    for peer in socks:
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        peer.bind(("127.0.0.1", 0))
        peer.settimeout(20)
    yield socks
    for peer in socks:
        peer.close()


def to(peer: socket.socket) -> Address:
    return parse_address(b"127.0.0.1", peer.getsockname()[1])


def arrived(peer: socket.socket, count: int) -> list[bytes]:
    return [peer.recv(65536) for _ in range(count)]


@pytest.mark.parametrize("plain", [0, 10_000])
@pytest.mark.parametrize("count", [1, 2, 3, 40, 256, 257, 600])
def test_datagrams_arrive_intact_and_in_order_per_call(worker_socket, peers, plain, count):
    worker_socket.unsegmented_count = plain
    rng = random.Random(count)
    numbers: dict[int, int] = defaultdict(int)
    outbox: list[Outgoing] = []
    expected: dict[Address, list[bytes]] = {to(peer): [] for peer in peers}
    for _ in range(count):
        call = rng.randrange(1 + count // 3)
        numbers[call] += 1
        data = datagram(call, numbers[call], rng.choice([100, 100, 100, 101, 300, 1400, 1500]))
        address = to(rng.choice(peers))
        expected[address].append(data)
        outbox.append((data, address, 0, None))
    failed: list[Outgoing] = []
    worker_socket.send(outbox, failed)
    assert failed == []
    for peer in peers:
        datagrams = arrived(peer, len(expected[to(peer)]))
        assert sorted(datagrams) == sorted(expected[to(peer)])
        last: dict[int, int] = defaultdict(int)
        for call, number in map(call_and_number, datagrams):
            assert last[call] < number
            last[call] = number


def test_rejected_gso_batch_is_sent_singly_and_gso_resumes(worker_socket, peers):
    """UDP segmentation needs checksums, so disabling them makes the kernel reject a batch."""
    with socket.socket(fileno=os.dup(worker_socket.fd)) as same:

        def send(has_checksums: bool) -> int:
            same.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, not has_checksums)
            outbox = [(datagram(call, 1, 200), to(peers[0]), 0, None) for call in range(20)]
            failed: list[Outgoing] = []
            worker_socket.send(outbox, failed)
            assert failed == []
            assert sorted(arrived(peers[0], 20)) == sorted(data for data, *_ in outbox)
            return worker_socket.unsegmented_count

        assert send(has_checksums=True) == 0
        assert send(has_checksums=False) == 0, "only this batch was sent without GSO"
        assert send(has_checksums=False) == 20, "repeated failures make GSO attempts rarer"
        assert send(has_checksums=True) == 0
        assert send(has_checksums=True) == 0
        assert send(has_checksums=False) == 0, "a successful GSO send resets the backoff"


def test_non_sip_datagrams_are_sent_too(worker_socket, peers):
    """A STUN response has no Call-ID, and an empty datagram cannot end a segmented batch."""
    sent = [b"\x01\x01stun", b"four", b"", b"five!", b"four"]
    worker_socket.send([(data, to(peers[0]), 0, None) for data in sent], [])
    assert sorted(arrived(peers[0], len(sent))) == sorted(sent)


def test_send_failure_is_reported_and_rest_of_batch_arrives(worker_socket, peers):
    nowhere = parse_address(b"127.0.0.1", 0)
    good: list[Outgoing] = [(datagram(n, 1, 200), to(peers[0]), 0, None) for n in range(20)]
    bad: Outgoing = (datagram(99, 1, 200), nowhere, 0, None)
    failed: list[Outgoing] = []
    worker_socket.send([*good[:10], bad, *good[10:]], failed)
    assert failed == [bad]
    assert sorted(arrived(peers[0], 20)) == sorted(entry[0] for entry in good)


def test_full_send_buffer_is_waited_for_until_timeout(peers):
    """A UDP send buffer never fills on loopback, so use a TCP connection that is not accepted."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as deaf,
        socket.create_connection(deaf.getsockname()),
        socket.socket() as full,
    ):
        assert is_readable(deaf, 20_000)
        full.setblocking(False)
        full.connect_ex(deaf.getsockname())
        worker_socket, started_at, failed = DatagramSocket(full.fileno(), 0), time.monotonic(), []
        outbox = [(datagram(1, 1, 200), to(peers[0]), 0, None)]
        worker_socket.send(outbox, failed)
        assert time.monotonic() - started_at >= 0.019
        assert (failed, worker_socket.last_send_errno) == (outbox, errno.EAGAIN)


def test_alternating_sizes_are_sent_grouped_by_size(worker_socket, peers):
    """The peer sees the sorting: all datagrams of one size arrive first."""
    sizes = [300, 200] * 8
    outbox: list[Outgoing] = [(datagram(n, 1, size), to(peers[0]), 0, None) for n, size in enumerate(sizes)]
    worker_socket.send(outbox, [])
    assert [len(data) for data in arrived(peers[0], 16)] == [300] * 8 + [200] * 8


@pytest.fixture
def inboxes() -> list[InterProcessQueue]:
    return [InterProcessQueue.create(None, 65536) for _ in range(2)]


@pytest.fixture
def dispatch(inboxes: list[InterProcessQueue]) -> CallToWorkerDispatcher:
    """Return the dispatcher of worker 0 of two. Worker 1 never sleeps, so it needs no eventfd."""
    from workers.udp.dispatch import CallToWorkerDispatcher

    counters = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT).counters(0)
    shards = CallIdToWorkerMap.create(None, 2)
    return CallToWorkerDispatcher(0, shards, list(inboxes), [-1, -1], counters)


def message_for_other_worker(start: bytes) -> bytes:
    """Return a message whose Call-ID belongs to worker 1."""
    number = next(n for n in range(1000) if hash_call_id(b"%d" % n) & 1)
    return start + b" SIP/2.0\r\nCall-ID: %d\r\n\r\n" % number


def received(
    worker_socket: DatagramSocket, dispatch: CallToWorkerDispatcher, inboxes: list[InterProcessQueue]
) -> tuple[list[bytes], list[bytes]]:
    """Call `receive` once; return the datagrams kept here and those handed to worker 1."""
    batch: list[tuple[int, bytes, int, bytes]] = []
    worker_socket.receive(dispatch, 0, 0, batch, 64)
    handed_over = inboxes[1].pop_batch(1000)
    return [entry[3] for entry in batch], [entry[3] for entry in handed_over]


def port_of(worker_socket: DatagramSocket) -> tuple[str, int]:
    with socket.socket(fileno=os.dup(worker_socket.fd)) as sock:
        name: tuple[str, int] = sock.getsockname()
    return name


def test_register_stays_local_and_invite_goes_to_owner(worker_socket, peers, dispatch, inboxes):
    register, invite = (message_for_other_worker(b"REGISTER sip:a"), message_for_other_worker(b"INVITE sip:b@a"))
    for data in (register, invite):
        peers[0].sendto(data, port_of(worker_socket))
    assert received(worker_socket, dispatch, inboxes) == ([register], [invite])


def test_redirected_or_banned_datagram_does_not_block_later_ones(worker_socket, peers, dispatch):
    sources, banned_ip = (
        FloodSourceTable.create(None, 64, sampling_interval_ms=1_000, max_datagrams_per_interval=99, seed=7),
        "127.0.0.9",
    )
    sources.insert_and_ban(parse_source_key(banned_ip), 9_000, 0)
    worker_socket.flood_guard = FloodGuard(
        sources,
        dispatch.counters,
        counter_ids.DATAGRAMS_FROM_BANNED_SOURCES,
        counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE,
        int,
    )
    worker_socket.anycast_router = SimpleNamespace(
        forward_if_owned_by_other_node=lambda listener, sockaddr, data: b"theirs" in data
    )
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as banned:
        banned.bind((banned_ip, 0))
        banned.sendto(b"REGISTER banned", port_of(worker_socket))
    draining_calls, before = (CallIdsOfDrainingWorker.create(None), message_for_other_worker(b"REGISTER sip:a"))
    draining_calls.add(datagram_call_id_hash(before))
    dispatch.set_draining_workers([DrainingWorker(1, draining_calls, dispatch.inboxes[1], (0,))])
    for data in (b"REGISTER theirs", before, b"REGISTER ours"):
        peers[0].sendto(data, port_of(worker_socket))
    assert received(worker_socket, dispatch, dispatch.inboxes) == ([b"REGISTER ours"], [before])


def test_only_few_banned_datagrams_are_checked_for_emergency_calls(peers, dispatch):
    sources, searched = (
        FloodSourceTable.create(None, 64, sampling_interval_ms=1_000, max_datagrams_per_interval=99, seed=7),
        [],
    )
    sources.insert_and_ban(parse_source_key("127.0.0.1"), 9_000, 0)
    columns = (counter_ids.DATAGRAMS_FROM_BANNED_SOURCES, counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE)
    guard = FloodGuard(sources, dispatch.counters, *columns, int, searched.append)
    assert all(guard.drops_message(source_key_from_sockaddr(to(peers[0]).sockaddr), bytes(3_000)) for _ in range(9))
    assert searched == [bytes(2_048)] * 4


def test_receive_honours_batch_limit_and_reports_listener(worker_socket, peers, dispatch):
    third, calls = DatagramSocket(worker_socket.fd, 2), []
    third.anycast_router = SimpleNamespace(forward_if_owned_by_other_node=lambda listener, *_: calls.append(listener))
    for _ in range(3):
        peers[0].sendto(b"REGISTER", port_of(worker_socket))
    assert (third.receive(dispatch, 0, 0, [], 2), calls) == (2, [2, 2])
    del third
    assert worker_socket.discard_queued() == 1, "it does not own the descriptor, so it does not close it"


def test_register_backlog_is_spread_across_workers(worker_socket, peers, dispatch, inboxes):
    register = message_for_other_worker(b"REGISTER sip:a")
    for _ in range(4 * 64):
        peers[0].sendto(register, port_of(worker_socket))
    batches = [received(worker_socket, dispatch, inboxes) for _ in range(5)]
    assert [(len(local), len(handed_over)) for local, handed_over in batches] == [
        (64, 0),
        (64, 0),
        (0, 64),
        (0, 64),
        (0, 0),
    ]


def test_backlog_means_consecutive_full_batches_of_any_size(worker_socket, peers, dispatch, inboxes):
    for count in (8, 8, 7, 8, 8, 8):
        assert inboxes[1].is_empty
        for _ in range(count):
            peers[0].sendto(message_for_other_worker(b"REGISTER sip:a"), port_of(worker_socket))
        worker_socket.receive(dispatch, 0, 0, [], 8)
    assert len(inboxes[1].pop_batch(99)) == 8


def test_register_that_needs_state_is_handed_to_owner(worker_socket, peers, dispatch, inboxes):
    sockaddr = to(peers[0]).sockaddr
    register = message_for_other_worker(b"REGISTER sip:a")
    assert dispatch.pass_stateful_request_to_owner_worker(3, sockaddr, register)
    assert inboxes[1].pop_batch(9) == [(3, sockaddr, 0, register)]
    own = next(n for n in range(1000) if not hash_call_id(b"%d" % n) & 1)
    assert not dispatch.pass_stateful_request_to_owner_worker(3, sockaddr, b"REGISTER a\r\nCall-ID: %d\r\n\r\n" % own)


def test_discard_drops_queued_datagrams(worker_socket, peers, dispatch):
    with socket.socket(fileno=os.dup(worker_socket.fd)) as same:
        address = same.getsockname()
    for number in range(100):
        peers[0].sendto(datagram(1, number, 200), address)
    assert worker_socket.discard_queued() == 100
    assert worker_socket.discard_queued() == 0
    peers[0].sendto(datagram(1, 100, 200), address)
    batch: list[tuple[int, bytes, int, bytes]] = []
    assert worker_socket.receive(dispatch, 0, 0, batch, 64) == 1


def test_queue_delay_is_that_of_oldest_datagram(worker_socket, peers, dispatch, inboxes):
    batch: list[tuple[int, bytes, int, bytes]] = []
    worker_socket.receive(dispatch, time.time_ns(), HOUR_NS, batch, 64)
    assert worker_socket.last_batch_queue_delay_ns == 0
    before_ns = time.time_ns()
    peers[0].sendto(b"REGISTER first", port_of(worker_socket))
    after_ns = time.time_ns()
    for number in range(2):
        peers[0].sendto(b"REGISTER %d" % number, port_of(worker_socket))
    later_ns = after_ns + 7_000_000_000
    assert worker_socket.receive(dispatch, later_ns, HOUR_NS, batch, 64) == 3
    assert later_ns - after_ns <= worker_socket.last_batch_queue_delay_ns <= later_ns - before_ns
    assert {received_ns for _, _, received_ns, _ in batch} == {later_ns - worker_socket.last_batch_queue_delay_ns}


def test_queue_delay_is_clamped_after_clock_step(worker_socket, peers, dispatch):
    for now_ns, waited_ns in ((time.time_ns() + HOUR_NS, 5_000), (time.time_ns() - HOUR_NS, 0)):
        peers[0].sendto(b"REGISTER", port_of(worker_socket))
        worker_socket.receive(dispatch, now_ns, 5_000, [], 64)
        assert worker_socket.last_batch_queue_delay_ns == waited_ns


def test_receive_timestamp_is_passed_to_owner(worker_socket, peers, dispatch, inboxes):
    peers[0].sendto(message_for_other_worker(b"INVITE sip:b@a"), port_of(worker_socket))
    now_ns = time.time_ns() + 3_000_000
    worker_socket.receive(dispatch, now_ns, HOUR_NS, [], 64)
    assert [entry[2] for entry in inboxes[1].pop_batch(9)] == [now_ns - worker_socket.last_batch_queue_delay_ns]
    assert worker_socket.last_batch_queue_delay_ns >= 3_000_000


def test_nat_ping_responses_are_collected_separately(worker_socket, peers, dispatch, inboxes):
    head = b"SIP/2.0 404 Not Found\r\nVia: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK"
    tail = b";rport=5060\r\nCall-ID: a@b\r\nCSeq: 1 OPTIONS\r\n\r\n"
    pong, other = head + b"nat0000cafe" + tail, head + b"nat0000cafe1" + tail
    for expected in (None, PingResponses()):
        dispatch.received_keepalive_responses = expected
        for data in (pong, other, pong[:79]):
            peers[0].sendto(data, port_of(worker_socket))
        local, handed_over = received(worker_socket, dispatch, inboxes)
        assert len(local + handed_over) == (3 if expected is None else 2)
    assert (expected.count, expected.response_at(0)) == (1, 404 << 32 | 0xCAFE)
    worker_socket.anycast_router = SimpleNamespace(forward_if_owned_by_other_node=lambda *_: True)
    peers[0].sendto(pong, port_of(worker_socket))
    received(worker_socket, dispatch, inboxes)
    assert expected.count == 1, "it is for another node"
