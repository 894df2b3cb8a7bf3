"""Tests for the cluster bus on real sockets, with unknown, spoofing and stalled peers."""

from __future__ import annotations

import os
import resource
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial

import pytest
import zmq
from zmq.utils import z85

from proxy.cluster.cluster_outbox import DATA_SOCKET_ID, HEARTBEAT_SOCKET_ID
from proxy.cluster.frames import ClusterFrame, encode_frame
from proxy.cluster.messages import FrameKind
from proxy.errors import SipherdError
from proxy.limits import bounds
from workers.clusterer.bus import (
    CLOSE_LINGER_MS,
    MAX_LOGGED_REJECTED_ADDRESSES,
    REOPEN_FAILED_CONNECTION_AFTER_MS,
    ClusterBus,
    ZapAuthenticator,
)
from workers.clusterer.keys import derive_public_key, generate_key_pair
from workers.clusterer.poller import ZmqEpollPoller, has_message
from workers.settings.value_types import Endpoint

GREETING = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
READY_BACK = b"READY\x0bSocket-Type"
READY = b"\x04\x1c\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER"


def free_port(host: str = "127.0.0.1") -> int:
    """Return a free port whose successor is also free."""
    for _ in range(50):
        with socket.socket() as first, socket.socket() as second:
            first.bind((host, 0))
            port = int(first.getsockname()[1])
            with suppress(OSError, OverflowError):
                second.bind((host, port + 1))
                return port
    raise AssertionError("no two consecutive ports are free")


def frame(sender: int, text: bytes = b"x", hops: int = 0) -> bytes:
    return encode_frame(ClusterFrame(FrameKind.DATA, 1, sender, 2, 5, 1, text, hops))


class Nodes:
    """Three bus endpoints and their keys, to be connected as peers."""

    def __init__(self, secure: bool) -> None:
        pairs = [zmq.curve_keypair() for _ in range(3)]
        self.secret = {node: pair[1].decode() for node, pair in enumerate(pairs, 1)}
        self.public = {node: pair[0].decode() for node, pair in enumerate(pairs, 1)}
        self.secure = secure
        port = free_port()
        self.urls = {node: Endpoint(f"127.0.0.{node}", port) for node in (1, 2, 3)}
        self.opened: list[ClusterBus] = []

    def open(self, node: int, secret: str | None = None) -> ClusterBus:
        bus = ClusterBus(node, self.urls[node], (secret or self.secret[node]) if self.secure else None)
        self.opened.append(bus)
        return bus

    def connect_all(self, bus: ClusterBus, *others: int) -> None:
        keys = {node: self.public[node] for node in others} if self.secure else {}
        bus.set_peers({node: self.urls[node] for node in others}, keys)

    def pair(self) -> tuple[ClusterBus, ClusterBus]:
        one, two = self.open(1), self.open(2)
        self.connect_all(one, 2)
        self.connect_all(two, 1)
        assert deliver(one, two, 2, frame(1)) == frame(1)
        return one, two


def opened(secure: bool) -> Iterator[Nodes]:
    nodes = Nodes(secure)
    yield nodes
    for bus in nodes.opened:
        bus.close()


@pytest.fixture(params=["keys", "insecure"])
def nodes(request: pytest.FixtureRequest) -> Iterator[Nodes]:
    yield from opened(request.param == "keys")


@pytest.fixture
def plain() -> Iterator[Nodes]:
    yield from opened(secure=False)


@pytest.fixture
def secured() -> Iterator[Nodes]:
    yield from opened(secure=True)


def wait_for(check: Callable[[], object], *buses: ClusterBus, timeout_s: float = 20.0) -> object:
    """Return the first true value of `check`, while the buses accept connections."""
    deadline = time.monotonic() + timeout_s
    while not (value := check()):
        assert time.monotonic() < deadline
        for bus in buses:
            bus.authenticate_peers(bus.poller.poll(2))
    return value


def received_frames(bus: ClusterBus) -> list[bytes]:
    """Return the frames received so far."""
    return bus.receive(100, bus.poller.poll(0))


def deliver(one: ClusterBus, two: ClusterBus, node: int, data: bytes, channel: int = DATA_SOCKET_ID) -> bytes:
    """Send `data` once connected, and return the first frame that the peer receives."""
    wait_for(lambda: one.send(node, channel, data), one, two)
    frames: list[bytes] = []
    wait_for(lambda: frames.extend(received_frames(two)) or frames, one, two)
    return frames[0]


def test_close_lingers_to_flush_last_frames(plain: Nodes, monkeypatch) -> None:
    one, _ = plain.pair()
    close, times = zmq.Socket.close, []

    def closing(closed: zmq.Socket, linger: int | None = None) -> None:
        if not closed.closed and closed.type == zmq.DEALER:
            times.append(linger)
        close(closed, linger)

    monkeypatch.setattr(zmq.Socket, "close", closing)
    plain.opened.remove(one)
    one.close()
    assert times == [CLOSE_LINGER_MS] * 2


def test_frames_are_delivered_and_counted(nodes: Nodes) -> None:
    one, two = nodes.pair()
    assert deliver(two, one, 1, frame(2, b"")) == frame(2, b"")
    nodes.connect_all(one, 2)
    assert one.send(2, DATA_SOCKET_ID, frame(1)), "setting the same peers again keeps the connection"
    wait_for(lambda: received_frames(two), two)
    assert deliver(one, two, 2, frame(1, b"beat"), HEARTBEAT_SOCKET_ID) == frame(1, b"beat")
    assert one.traffic_counters["sent"] == two.traffic_counters["received"] == 3
    assert one.traffic_counters["sent_bytes"] == two.traffic_counters["received_bytes"]
    assert two.traffic_counters["received_bytes"] == len(2 * frame(1) + frame(1, b"beat"))
    assert not one.is_sending_to_any_peer_failing, "the failure from before the connection is cleared"
    assert [one.send(node, DATA_SOCKET_ID, frame(1)) for node in (3, 2)] == [False, True]
    assert one.is_sending_to_any_peer_failing, "tracked separately for each peer"
    assert not two.traffic_counters["impostors"]


def test_poll_reports_socket_with_unread_frames_again(nodes: Nodes) -> None:
    one, two = nodes.pair()
    assert all(one.send(2, DATA_SOCKET_ID, frame(1)) for _ in range(5))
    for _ in range(5):
        wait_for(lambda: two.poller.poll(2) and has_message(two._router_sockets[DATA_SOCKET_ID]))
        ready = two.poller.poll(60_000)  # no new frame arrives to wake the poller
        assert two.receive(1, ready) == [frame(1)]


def test_frame_with_foreign_sender_is_accepted_only_if_relayed(nodes: Nodes) -> None:
    one, two = nodes.pair()
    assert deliver(one, two, 2, frame(3, hops=1)) == frame(3, hops=1)
    one.send(2, DATA_SOCKET_ID, frame(3))
    wait_for(lambda: received_frames(two) or two.traffic_counters["impostors"], two)
    assert two.traffic_counters["impostors"] == 1
    assert received_frames(two) == []


def test_node_id_comparison_uses_both_bytes(nodes: Nodes) -> None:
    one, two = nodes.pair()
    two.set_peers({0x301: nodes.urls[1]}, {0x301: nodes.public[1]})
    assert one.send(2, DATA_SOCKET_ID, frame(1))
    assert deliver(one, two, 2, frame(0x301)) == frame(0x301)


def test_heartbeat_is_read_before_queued_data(plain: Nodes) -> None:
    one, two = plain.pair()
    for channel in (DATA_SOCKET_ID, HEARTBEAT_SOCKET_ID):
        wait_for(partial(one.send, 2, channel, frame(1, b"%d" % channel)), one, two)
    wait_for(lambda: all(map(has_message, two._router_sockets.values())), one, two)
    assert two.receive(9, {*two._router_sockets.values()}) == [
        frame(1, b"%d" % c) for c in (HEARTBEAT_SOCKET_ID, DATA_SOCKET_ID)
    ]


def test_sockets_use_shorter_timeouts_than_tcp_defaults(plain: Nodes) -> None:
    one = plain.open(1)
    plain.connect_all(one, 2)
    dealer = one._dealer_sockets[2, HEARTBEAT_SOCKET_ID]
    for sock in (dealer, one._router_sockets[DATA_SOCKET_ID]):
        keepalive = sock.tcp_keepalive_idle, sock.tcp_keepalive_intvl, sock.tcp_keepalive_cnt
        assert (sock.tcp_keepalive, *keepalive) == (1, 10, 3, 3)
        assert (sock.tcp_maxrt, sock.handshake_ivl) == (3_000, 3_000)
        assert (sock.maxmsgsize, sock.ipv6) == (bounds.MAX_CLUSTER_FRAME_BYTES, 1)
    tries = dealer.connect_timeout, dealer.reconnect_ivl, dealer.reconnect_ivl_max
    assert (*tries, dealer.sndhwm) == (1_000, 100, 200, 4)
    assert (dealer.routing_id, one._router_sockets[DATA_SOCKET_ID].backlog) == (b"1", 128)


def test_frames_from_removed_peer_are_rejected(nodes: Nodes) -> None:
    one, two = nodes.pair()
    nodes.connect_all(two)
    for hops in (0, 1):  # relayed frames are rejected too
        one.send(2, DATA_SOCKET_ID, frame(1, b"late", hops))
    wait_for(lambda: not received_frames(two) and two.traffic_counters["impostors"] == 2, two)
    nodes.connect_all(two, 1)
    assert deliver(one, two, 2, frame(1, b"again")) == frame(1, b"again")


def test_a_node_that_has_moved_is_found_at_its_new_address(nodes: Nodes) -> None:
    one, _ = nodes.pair()
    nodes.urls[2] = nodes.urls[3]
    moved = nodes.open(2)
    nodes.connect_all(moved, 1)
    nodes.connect_all(one, 2)
    assert deliver(one, moved, 2, frame(1, b"here")) == frame(1, b"here")


@pytest.mark.parametrize("is_missed", [True, False])
def test_frames_from_restarted_node_are_received(nodes: Nodes, is_missed: bool) -> None:
    """After a power failure the node's old connection may stay open for a long time."""
    one, _ = nodes.pair()
    if is_missed:
        one.close()
        nodes.opened.remove(one)
    else:
        nodes.urls[1] = Endpoint("127.0.0.1", free_port())
    again = nodes.open(1)
    nodes.connect_all(again, 2)
    two, new_frame = nodes.opened[-2], frame(1, b"anew")
    wait_for(lambda: again.send(2, DATA_SOCKET_ID, new_frame), again, two)
    assert wait_for(lambda: received_frames(two), again, two, timeout_s=10) == [new_frame]


def test_nothing_goes_to_a_node_without_a_key(secured: Nodes) -> None:
    one, two = secured.open(1), secured.open(2)
    unknown_node = ClusterBus(3, secured.urls[3], None)
    secured.opened.append(unknown_node)
    unknown_node.set_peers({1: secured.urls[1]}, {})
    one.set_peers({2: secured.urls[2], 3: secured.urls[3]}, {2: secured.public[2]})
    secured.connect_all(two, 1)
    wait_for(lambda: one.send(2, DATA_SOCKET_ID, frame(1)), one, two, unknown_node)
    assert not one.send(3, DATA_SOCKET_ID, frame(1))


def test_peer_with_wrong_key_is_not_trusted(secured: Nodes) -> None:
    one, impostor = secured.open(1), secured.open(2, secret=secured.secret[3])
    secured.connect_all(one, 2)
    impostor.set_peers({1: secured.urls[1]}, {1: secured.public[1]})
    wait_for(lambda: impostor.traffic_counters["refused_connections"], one, impostor)
    assert not one.send(2, DATA_SOCKET_ID, frame(1))


def test_unlisted_node_is_rejected_and_notified(nodes: Nodes) -> None:
    one, two = nodes.pair()
    unknown_node = nodes.open(3)  # in secure mode it has a valid key pair
    nodes.connect_all(unknown_node, 1, 2)
    wait_for(lambda: len(unknown_node._peers_rejecting_our_auth) == 2, unknown_node, one, two)
    wait_for(lambda: two.traffic_counters["refused_connections"], two)
    assert unknown_node.pop_peers_that_rejected_our_auth() == {1, 2}
    assert {*two.pop_rejected_client_addresses()} == {"127.0.0.3"}
    assert (unknown_node.pop_peers_that_rejected_our_auth(), two.pop_rejected_client_addresses()) == (set(), []), (
        "each rejection is reported once"
    )
    assert not unknown_node.send(2, DATA_SOCKET_ID, frame(1))
    assert received_frames(two) == []


def test_all_rejections_are_counted_but_few_addresses_kept(plain: Nodes) -> None:
    two = plain.open(2)
    with ExitStack() as opened:
        for _ in range(MAX_LOGGED_REJECTED_ADDRESSES + 2):
            opened.enter_context(intruder(plain, "127.0.0.3")).sendall(GREETING + READY)
        wait_for(lambda: two.traffic_counters["refused_connections"] >= MAX_LOGGED_REJECTED_ADDRESSES + 2, two)
    assert two.pop_rejected_client_addresses() == ["127.0.0.3"] * MAX_LOGGED_REJECTED_ADDRESSES


def test_rejected_node_connects_once_listed(nodes: Nodes) -> None:
    one, two = nodes.open(1), nodes.open(2)
    nodes.connect_all(one, 2)
    wait_for(lambda: one.send(2, DATA_SOCKET_ID, frame(1)) or two.traffic_counters["refused_connections"], one, two)
    nodes.connect_all(two, 1)
    one.send(2, DATA_SOCKET_ID, frame(1))
    one.reopen_failed_connections(0)
    one.reopen_failed_connections(REOPEN_FAILED_CONNECTION_AFTER_MS)
    assert deliver(one, two, 2, frame(1)) == frame(1)


def test_abandoned_connection_is_reestablished(secured: Nodes) -> None:
    one, plain = secured.open(1), ClusterBus(2, secured.urls[2], None)
    secured.connect_all(one, 2)
    wait_for(lambda: one.send(2, DATA_SOCKET_ID, frame(1)) or plain.traffic_counters["refused_connections"], plain)
    plain.close()
    two = secured.open(2)
    secured.connect_all(two, 1)
    one.send(2, DATA_SOCKET_ID, frame(1))
    one.reopen_failed_connections(0)
    one.reopen_failed_connections(REOPEN_FAILED_CONNECTION_AFTER_MS)
    assert not one.is_sending_to_any_peer_failing, "the new connection gets time to be established"
    assert deliver(one, two, 2, frame(1)) == frame(1)


def test_plaintext_is_rejected_when_keys_are_configured(secured: Nodes) -> None:
    _, two = secured.pair()
    with intruder(secured, "127.0.0.1") as raw:
        raw.sendall(GREETING + READY)
        wait_for(lambda: two.traffic_counters["refused_connections"], two)


def intruder(nodes: Nodes, host: str) -> socket.socket:
    raw = socket.socket()
    raw.bind((host, 0))
    raw.connect((nodes.urls[2].host, nodes.urls[2].port))
    raw.settimeout(20)
    return raw


def read_from(raw: socket.socket, received: bytearray) -> None:
    with suppress(TimeoutError):
        received += raw.recv(4_096)


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        bytes(200),
        b"\xff" * 4_096,
        GREETING + b"\x04\xff" + b"x" * 255,
        GREETING + READY + b"\x02" + struct.pack(">Q", 2**62),
        GREETING + READY + b"\x02" + struct.pack(">Q", 2**32) + b"x" * 100_000,
        GREETING + READY + b"\x03" + struct.pack(">Q", 2**63 + 5),
        GREETING + READY + b"\x00\x05hello",
        GREETING + READY + b"\x01\x02hi" * 50 + b"\x00\x02hi",
        GREETING + READY + b"\x02" + struct.pack(">Q", bounds.MAX_CLUSTER_FRAME_BYTES + 1) + b"x" * 70_000,
    ],
)
def test_garbage_bytes_do_not_disturb_bus(plain: Nodes, data: bytes) -> None:
    one, two = plain.pair()
    with intruder(plain, "127.0.0.1") as raw:
        with suppress(OSError):
            raw.sendall(data)
        for _ in range(20):
            two.authenticate_peers(two.poller.poll(2))
            assert received_frames(two) == []
    assert deliver(one, two, 2, frame(1, b"as ever")) == frame(1, b"as ever")


def test_malformed_frames_are_counted(plain: Nodes) -> None:
    _, two = plain.pair()
    with intruder(plain, "127.0.0.1") as raw:
        raw.sendall(GREETING + READY)
        raw.settimeout(0.01)
        received = bytearray()
        wait_for(lambda: READY_BACK in received or read_from(raw, received), two)
        raw.sendall(b"\x00\x05hello" + b"\x01\x02hi\x00\x2d" + frame(1))
        assert wait_for(lambda: received_frames(two) or two.traffic_counters["bad_frames"] == 2, two) is True


@pytest.mark.optimised  # the address sanitizer keeps 256 MB of freed memory
def test_memory_for_stalled_peer_is_limited_to_its_queue(nodes: Nodes) -> None:
    one, two = nodes.pair()
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    data = frame(1, bytes(bounds.MAX_REPLICATION_BATCH_BYTES))
    for _ in range(5_000):  # 300 MB if all were queued
        one.send(2, DATA_SOCKET_ID, data)
    assert one.traffic_counters["dropped_frames"] > 4_000
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 80_000
    assert received_frames(two), "delivery resumes on the same connection"


def test_burst_of_history_frames_fits_in_send_queue(nodes: Nodes) -> None:
    one, _ = nodes.pair()
    assert all(one.send(2, DATA_SOCKET_ID, frame(1, bytes(300))) for _ in range(300))


def test_frames_to_absent_peer_are_dropped_and_counted(nodes: Nodes) -> None:
    one = nodes.open(1)
    nodes.connect_all(one, 2)
    assert not one.send(2, DATA_SOCKET_ID, frame(1))
    assert not one.send(2, HEARTBEAT_SOCKET_ID, frame(1))
    assert not one.send(9, DATA_SOCKET_ID, frame(1))
    assert (one.traffic_counters["dropped_frames"], one.traffic_counters["dropped_beats"]) == (2, 1)
    failing = []
    for now in (7_000, 7_000 + REOPEN_FAILED_CONNECTION_AFTER_MS - 1, 7_000 + REOPEN_FAILED_CONNECTION_AFTER_MS):
        one.send(2, HEARTBEAT_SOCKET_ID, frame(1))
        one.reopen_failed_connections(now)
        failing.append(one.is_sending_to_any_peer_failing)
    assert failing == [True, True, False], "the connection is reopened after the delay"
    assert (one.traffic_counters["dropped_beats"], one.traffic_counters["sent"]) == (4, 0)


def test_poller_blocks_until_timeout() -> None:
    poller, eventfd = ZmqEpollPoller(), os.eventfd(1)
    poller.register(eventfd)
    assert poller.poll(0) == {eventfd}
    poller.unregister(eventfd)
    poller.register(eventfd, select.EPOLLIN | select.EPOLLET)
    assert poller.poll(0) == {eventfd}, "edge-triggered: reported once, although it is not read"
    started_at = time.monotonic()
    assert poller.poll(20) == set()
    os.close(eventfd)
    assert time.monotonic() - started_at >= 0.02


def test_address_in_use_raises_readable_error(plain: Nodes) -> None:
    plain.open(1)
    with pytest.raises(SipherdError, match="and the next port: Address already in use"):
        ClusterBus(7, plain.urls[1], None)


@pytest.mark.parametrize(
    "request_",
    [
        [],
        [b""],
        [b"id", b"", b"2.0", b"1", b"", b"127.0.0.1", b"", b"NULL"],
        [b"id", b"", b"1.0", b"1", b"", b"127.0.0.1", b""],
        [b"id", b"1.0", b"1"],
    ],
)
def test_malformed_admission_requests_are_ignored(request_: list[bytes]) -> None:
    admission = ZapAuthenticator(uses_curve=False)
    admission.set_peers({2: Endpoint("127.0.0.1", 1)}, {})
    assert admission.handle_zap_request(request_) == ([], "")


@pytest.mark.parametrize("credentials", [[b"NULL"], [b"CURVE", z85.decode(b"x" * 40)]])
def test_shared_key_or_address_identifies_all_its_nodes(credentials) -> None:
    admission = ZapAuthenticator(uses_curve=len(credentials) > 1)
    urls = {2: Endpoint("127.0.0.1", 1), 3: Endpoint("127.0.0.1", 3)}
    admission.set_peers(urls, dict.fromkeys(urls, "x" * 40))
    reply, refused = admission.handle_zap_request(
        [b"id", b"", b"1.0", b"1", b"", b"::ffff:127.0.0.1", b"", *credentials]
    )
    assert (reply[4], refused) == (b"200", "")
    assert admission.node_ids_for_zap_user_id(reply[6]) == {2, 3}


def test_plain_mechanism_is_rejected_in_insecure_mode() -> None:
    admission = ZapAuthenticator(uses_curve=False)
    admission.set_peers({2: Endpoint("127.0.0.1", 1)}, {})
    request = [b"id", b"", b"1.0", b"1", b"", b"127.0.0.1", b"", b"PLAIN", b"user", b"password"]
    assert admission.handle_zap_request(request)[1] == "127.0.0.1"


def test_a_key_is_never_overwritten(tmp_path) -> None:
    public = generate_key_pair(tmp_path / "key")
    with pytest.raises(SipherdError, match="key cannot be created: File exists"):
        generate_key_pair(tmp_path / "key")
    assert derive_public_key((tmp_path / "key").read_text()[:-1]) == public


def test_wrong_key_or_mechanism_is_rejected() -> None:
    admission = ZapAuthenticator(uses_curve=True)
    admission.set_peers({2: Endpoint("127.0.0.1", 1)}, {2: "x" * 40})
    key = z85.decode(b"x" * 40)
    others = [b"CURVE", key[1:]], [b"CURVE", key, key], [b"CURVE", bytes(32)]
    for credentials in (*others, [b"PLAIN", key], [b"NULL", b""]):
        request = [b"id", b"", b"1.0", b"1", b"", b"127.0.0.1", b"", *credentials]
        reply, refused = admission.handle_zap_request(request)
        assert reply == [b"id", b"", b"1.0", b"1", b"400", b"not on the list", b"", b""]
        assert refused == "127.0.0.1"
