"""The lifecycle of TCP connections, from accept to close, with real sockets."""

from __future__ import annotations

import errno
import os
import resource
import select
import socket
import struct
import threading
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.limits import counters
from proxy.sip.address import address_from_sockaddr, address_with_transport, parse_address
from proxy.sip.scanner import datagram_call_id_hash
from proxy.transaction.timers import TimerOwner
from tests.support.streams.loop_harness import REQUEST, RESPONSE, from_ring, harness
from tests.support.workers.child_fixtures import is_readable
from workers.streams.connection import STATE_CLOSED, ConnectionCallbacks, StreamConnection
from workers.streams.open_connections import IDLE_CHECK_INTERVAL_S
from workers.streams.socket_calls import wait_epoll

BRANCHLESS = REQUEST.replace(b";branch=z9hG4bK%d", b"") % 9


def test_request_and_response_over_tcp() -> None:
    with harness() as server, server.connect() as phone:
        phone.sendall(REQUEST % (1, 1) + b"\r\n\r\n" + REQUEST % (2, 2))
        server.run_iterations()
        assert [data for _, data in server.workers.messages] == [REQUEST % (1, 1), REQUEST % (2, 2)]
        source = server.workers.messages[0][0]
        assert (server.flows.is_open(source.flow), server.loop.connection_limiter.pending_handshake_count) == (True, 0)
        responses = [RESPONSE % (n, n) for n in range(4)]
        for response in responses:
            server.send(from_ring(source), response)
        server.run_iterations()
        assert phone.recv(4096) == b"\r\n" + b"".join(responses)
        # addressed without a flow ID
        server.send(address_with_transport(source, TCP), REQUEST % (3, 3))
        server.send(address_with_transport(source, TCP, source.flow + (1 << 32)), REQUEST % (4, 4))
        server.mailbox.put((source.flow + (1 << 32)).to_bytes(8, "little"))  # an unknown flow ID
        server.run_iterations()
        assert (phone.recv(4096), server.workers.unsent) == (REQUEST % (3, 3), [REQUEST % (4, 4)])


def test_unanswered_outgoing_request_is_not_retransmitted_to_workers() -> None:
    with harness() as server, server.connect() as phone:
        phone.sendall(BRANCHLESS)  # never retransmitted
        server.run_iterations()
        ((source, _),) = server.workers.messages
        server.send(from_ring(source), REQUEST % (1, 1))
        server.run_iterations()
        assert phone.recv(4096) == REQUEST % (1, 1)
        for seconds in range(1, 40):
            server.loop.timers.fire_due(server.loop.now + seconds)
        server.run_iterations()
        assert [data for _, data in server.workers.messages] == [BRANCHLESS]


def test_concurrent_connections_are_served_in_one_iteration() -> None:
    """This holds after an operator command, and for a connection in a reused slot."""
    with harness() as server, ExitStack() as stack:
        server.connect().close()
        server.run_iterations(2)
        phones = [stack.enter_context(server.connect()) for _ in range(3)]
        for number, phone in enumerate(phones):
            phone.sendall(REQUEST % (number, number))
        for connection in server.loop.connections.values():
            assert is_readable(connection.fd, 5_000)
        server.loop.run_iteration(wait_epoll(server.loop.epoll_fd, 5.0), server.now)
        server.mailbox.put(bytes(8))
        for source, data in server.workers.messages:
            server.send(from_ring(source), data)
        server.loop.run_iteration([], server.now)
        assert [phone.recv(4096) for phone in phones] == [REQUEST % (n, n) for n in range(3)]


def test_request_without_a_response_is_retransmitted_to_the_workers() -> None:
    with harness() as server, server.connect() as phone:
        ack = (REQUEST % (3, 3)).replace(b"OPTIONS", b"ACK")
        before_ns = time.time_ns()
        phone.sendall(REQUEST % (1, 1) + REQUEST % (2, 2) + ack)
        server.run_iterations()
        server.send(from_ring(server.workers.messages[0][0]), RESPONSE % (1, 1))
        server.run_iterations()
        for later in (0.6, 1.7):
            server.loop.timers.fire_due(server.loop.now + later)
        assert [data for _, data in server.workers.messages[3:]] == [REQUEST % (2, 2)] * 2
        listeners, times_ns = zip(*server.workers.arrivals, strict=True)
        assert {*listeners} == {FIRST_STREAM_LISTENER_ID}
        assert before_ns <= times_ns[0] <= time.time_ns()
        assert times_ns[3:] == (0, 0), "retransmissions have no receive timestamp"
        phone.close()
        server.run_iterations()
        server.loop.timers.fire_due(server.loop.now + 4.0)
        assert len(server.workers.messages) == 5, "retransmission stops after the timeout"


def test_cancel_is_retransmitted_although_its_invite_has_a_response() -> None:
    """A request without a branch is not, because its response could not be matched."""
    invite, trying = (template.replace(b"OPTIONS", b"INVITE") % (1, 1) for template in (REQUEST, RINGING))
    with harness() as server, server.connect() as phone:
        phone.sendall(invite + CANCEL % (1, 1) + BRANCHLESS)
        server.run_iterations(2)
        server.send(from_ring(server.workers.messages[0][0]), trying)
        server.run_iterations(1)
        server.loop.timers.fire_due(server.loop.now + 0.6)
        assert {data for _, data in server.workers.messages[3:]} == {CANCEL % (1, 1)}


def test_closed_connection_ends_its_flow_and_returns_pending_requests() -> None:
    with harness() as server:
        phone = server.connect()
        phone.sendall(REQUEST % (1, 1))
        server.run_iterations()
        source = from_ring(server.workers.messages[0][0])
        for data in (REQUEST % (3, 3), REQUEST.replace(b"OPTIONS", b"ACK") % (7, 7), BRANCHLESS):
            server.send(source, data)  # the last two expect no response
        server.run_iterations()
        phone.close()
        server.run_iterations()
        assert not server.flows.is_open(source.flow)
        assert server.workers.unsent == [REQUEST % (3, 3)]
        server.send(source, REQUEST % (4, 4))
        server.send(source, b"SIP/2.0 200 OK\r\n\r\n")
        server.run_iterations()
        assert server.workers.unsent[1:] == [REQUEST % (4, 4)]
        other = server.connect()  # reuses the first connection's slot
        other.sendall(REQUEST % (5, 5))
        server.run_iterations()
        assert server.workers.messages[-1][0].flow != source.flow
        assert len(server.loop.connection_by_flow_table_slot) == 1
        assert not server.flows.is_open(source.flow)
        server.send(source, REQUEST % (6, 6))
        server.run_iterations()
        assert server.workers.unsent[2:] == [REQUEST % (6, 6)]
        other.close()


def test_connection_events_are_counted() -> None:
    def counted() -> dict[str, int]:
        counts = {counters.COUNTER_NAMES[column]: n for column, n in server.counters.values.items()}
        return {name.removeprefix("sipherd:streams_"): n for name, n in counts.items()}

    with harness() as server:
        with server.connect() as phone, server.connect():
            phone.sendall(b"\r\n\r\n" + REQUEST % (1, 1) + b"\r\n\r\n")
            server.run_iterations()
            source = from_ring(server.workers.messages[0][0])
            server.loop.timers.fire_due(server.loop.now + 0.6)
            server.send(source, RESPONSE % (1, 1))
            server.run_iterations()
            assert counted() == {"open": 2, "opened": 2, "pings": 2, "repeated": 1}
            server.send(source, REQUEST % (2, 2))
            server.run_iterations()
            server.loop.timers.fire_due(server.loop.now + 0.6)  # retransmitted once
        server.run_iterations()
        server.send(source, REQUEST % (3, 3))
        with server.connect() as other_client:
            other_client.sendall(b"\x16\x03\x01\x00\x05hello")
            server.run_iterations()
        closed = {"open": 0, "opened": 3, "closed": 3, "pings": 2, "repeated": 1}
        assert counted() == {**closed, "undelivered": 1, "unreadable": 1}


def test_outgoing_connection_is_reused() -> None:
    started_at = int(time.time())
    with harness(host="127.0.0.3") as server, socket.create_server(("127.0.0.1", 0)) as trunk:
        to = address_with_transport(parse_address(b"127.0.0.1", trunk.getsockname()[1]), TCP)
        server.send(to, REQUEST % (1, 1))
        server.send(to, REQUEST % (2, 2))
        server.run_iterations()
        with trunk.accept()[0] as accepted:
            assert accepted.getpeername()[0] == "127.0.0.3", "the connection uses the listener's address"
            server.run_iterations()
            assert accepted.recv(4096) == REQUEST % (1, 1) + REQUEST % (2, 2)
            server.send(to, REQUEST % (3, 3))
            server.run_iterations()
            assert accepted.recv(4096) == REQUEST % (3, 3)
            assert server.events == [], "no event is pending"
            (flow,) = server.flows.list_open_flows()
            assert flow[2:6] == (False, FIRST_STREAM_LISTENER_ID, TCP, True)
            assert started_at <= flow.opened_at <= time.time()
            server.loop.timers.fire_due(server.loop.now + 60)
            assert server.loop.connections, "an outgoing connection is kept although the peer sends nothing"
        server.run_iterations()
        assert (server.loop.connections, server.log.warnings) == ({}, []), (
            "the peer may close the connection without a warning"
        )


def test_refused_connection_is_reported_at_once() -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed_listener:
        port = closed_listener.getsockname()[1]
    with harness() as server:
        server.send(address_with_transport(parse_address(b"127.0.0.1", port), TCP), REQUEST % (1, 1))
        server.run_iterations()
        assert server.workers.unsent == [REQUEST % (1, 1)]
        # The failure is logged once, however often the gateway is tried.
        server.send(address_with_transport(parse_address(b"127.0.0.1", port), TCP), REQUEST % (2, 2))
        server.run_iterations()
        assert len(server.workers.unsent) == 2
        (warning,) = server.log.warnings
        assert warning[0] == "connection failed"
        assert warning[1]["to"] == b"127.0.0.1:%d" % port
        assert warning[1]["reason"] == "connection attempt failed"
        server.now += 300  # and again if it persists
        server.send(address_with_transport(parse_address(b"127.0.0.1", port), TCP), REQUEST % (3, 3))
        server.run_iterations()
        assert len(server.log.warnings) == 2


def test_socket_setup_failure_is_logged_once_per_reason() -> None:
    """This is tracked for up to a thousand addresses."""
    reasons, families = [errno.ENETUNREACH, errno.ENETUNREACH, *[errno.EADDRNOTAVAIL] * 2], []

    def prepare(sock: socket.socket) -> None:
        families.append(sock.family)
        number = reasons.pop(0)
        raise OSError(number, os.strerror(number))

    first, *others = (address_with_transport(parse_address(b"127.0.0.1", n), TCP) for n in range(1, 1_002))
    with harness() as server:
        server.loop.listeners_by_id[FIRST_STREAM_LISTENER_ID] = SimpleNamespace(bind_outgoing_socket=prepare)
        for _ in range(3):
            server.send(first, REQUEST % (1, 1))
        server.run_iterations(1)
        assert server.workers.unsent == [REQUEST % (1, 1)] * 3
        warnings = [(each["to"], each["reason"]) for _, each in server.log.warnings]
        received = ("Network is unreachable", "Cannot assign requested address")
        assert warnings == [(first.hostport, message) for message in received]
        for each in (*others[:900], first, *others[900:], first):
            server.loop.log_connect_failure(each, received[1])
        assert len(server.log.warnings) == 2 + len(others) + 1
        server.send(address_with_transport(parse_address(b"::1", 1), TCP), REQUEST % (1, 1))
        server.run_iterations(1)
        assert families[-2:] == [socket.AF_INET, socket.AF_INET6]


@pytest.mark.parametrize("handshakes", [1, 9])
def test_outgoing_connect_times_out_after_four_seconds(handshakes) -> None:
    """The failure is logged even if the attempt had to give up its handshake slot."""
    with harness(handshakes=handshakes) as server, socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        deaf.listen(0)
        to = address_with_transport(parse_address(b"127.0.0.1", deaf.getsockname()[1]), TCP)
        with socket.create_connection(deaf.getsockname()):  # fills the listen backlog
            server.send(to, REQUEST % (1, 1))
            server.run_iterations(1)
            started_at, left = server.loop.now, []
            server.now = started_at + 1
            server.run_iterations(1)
            for seconds in (3.5, 4.5):
                server.loop.timers.fire_due(started_at + seconds)
                left.append((len(server.loop.connections), len(server.workers.unsent)))
        assert left == [(1, 0), (0, 1)]
        fields = {"to": to.hostport, "reason": "handshake timeout"}
        assert server.log.warnings == [("connection failed", fields)]


def test_peer_that_does_not_read_is_closed_and_others_are_served() -> None:
    with harness(unsent_bytes=65_536) as server, server.connect() as lazy, server.connect() as keen:
        lazy.sendall(REQUEST % (1, 1))
        keen.sendall(REQUEST % (2, 2))
        server.run_iterations()
        (to_lazy, _), (to_keen, _) = server.workers.messages
        for _ in range(400):
            server.send(from_ring(to_lazy), b"NOTIFY x SIP/2.0\r\n\r\n" + bytes(40_000))
            server.run_iterations(1)
            if not server.flows.is_open(to_lazy.flow):
                break
        assert not server.flows.is_open(to_lazy.flow)
        assert server.counters.values[counters.STALLED_CONNECTIONS_CLOSED] == 1
        server.send(from_ring(to_keen), RESPONSE % (2, 2))
        server.run_iterations()
        assert keen.recv(4096) == RESPONSE % (2, 2)


@pytest.mark.parametrize(
    ("data", "response"),
    [
        (REQUEST.replace(b"Content-Length: 0\r\n", b"") % (1, 1), b"SIP/2.0 400 "),
        (REQUEST.replace(b"h: 0", b"h: 99999") % (1, 1), b"SIP/2.0 513 "),
        (b"\x16\x03\x01\x00\x05hello", b""),
    ],
)
def test_unframeable_data_gets_an_error_response_and_a_close(data: bytes, response: bytes) -> None:
    with harness() as server, server.connect() as phone:
        phone.sendall(data)
        server.run_iterations()
        received = phone.recv(4096)
        assert received.startswith(response)
        assert bool(received) == bool(response) == (b";received=127.0.0.1" in received)
        assert server.workers.messages == []
        assert not server.loop.connections


@pytest.mark.parametrize("limit_name", ["per_source", "connections"])
def test_connection_limits_are_enforced(limit_name: str) -> None:
    with harness(**{limit_name: 2}) as server, server.connect(), server.connect(), server.connect() as third:
        assert third.recv(10) == b""
        assert server.counters.values[counters.CONNECTIONS_REJECTED] == 1
        fields = {"source": b"127.0.0.1:%d" % third.getsockname()[1], "open": 2}
        assert server.log.warnings == [("connection limit reached", fields)]
        assert len(server.loop.connections) == 2


def test_stun_binding_request_gets_the_mapped_address() -> None:
    """STUN may appear between SIP messages; a STUN response is ignored (RFC 5626 §8)."""
    binding_request = b"\0\1\0\0\x21\x12\xa4\x42" + b"of this call"
    with harness() as server, server.connect() as phone:
        phone.sendall(REQUEST % (1, 1) + binding_request + b"\1" + binding_request[1:] + REQUEST % (2, 2))
        server.run_iterations()
        port = phone.getsockname()[1]
        expected = b"\0\1" + (port ^ 0x2112).to_bytes(2, "big") + b"\x5e\x12\xa4\x43"
        assert phone.recv(4096).endswith(expected)
        assert len(server.workers.messages) == 2


def test_data_the_socket_cannot_take_is_sent_later_in_full() -> None:
    """This holds if the peer has half-closed; the connection closes after the data."""
    with harness(unsent_bytes=40_000_000) as server, server.connect() as phone:
        phone.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 200_000)  # also disables autotuning
        phone.sendall(REQUEST % (1, 1))
        server.run_iterations()
        source, body = from_ring(server.workers.messages[0][0]), bytes(50_000)
        for _ in range(200):
            server.send(source, (RESPONSE % (1, 1)).replace(b": 0\r\n", b": 50000\r\n") + body)
            server.loop.run_iteration([], server.now)
        (connection,) = server.loop.connections.values()
        queued_count, has_ended, waiting = 0, False, len(connection.bytes_awaiting_writable_socket)
        while len(connection.bytes_awaiting_writable_socket) == waiting:
            queued_count += len(phone.recv(1 << 16))
            server.loop.run_iteration(wait_epoll(server.loop.epoll_fd, 0.0), server.now)
        assert connection.bytes_awaiting_writable_socket
        phone.shutdown(socket.SHUT_WR)
        server.run_iterations()
        phone.setblocking(False)
        for _ in range(20_000):
            try:
                data = phone.recv(1 << 20)
                queued_count, has_ended = queued_count + len(data), not data
            except BlockingIOError:
                server.run_iterations(1)
                assert connection.bytes_awaiting_writable_socket or connection.state == STATE_CLOSED
            if has_ended:
                break
        each = len(RESPONSE % (1, 1)) + 4 + len(body)
        assert (queued_count, has_ended) == (200 * each, True)


def test_proxy_protocol_header_sets_the_source_address() -> None:
    with harness(proxies=("127.0.0.0/8",)) as server, server.connect() as balancer:
        header = b"PROXY TCP4 203.0.113.9 10.0.0.1 40001 5060\r\n"
        for piece in (header[:20], header[20:] + REQUEST % (1, 1)):
            balancer.sendall(piece)
            server.run_iterations()
        source, data = server.workers.messages[0]
        assert source.hostport == b"203.0.113.9:40001"
        assert data == REQUEST % (1, 1)
        assert list(server.loop.connection_limiter.connection_count_by_source.values()) == [1]
        assert server.loop.connection_limiter.pending_handshake_count == 0
    with harness(proxies=("127.0.0.0/8",)) as server, server.connect() as liar:
        liar.sendall(REQUEST % (1, 1))
        server.run_iterations()
        assert liar.recv(10) == b""


def test_data_after_the_proxy_header_is_handled_in_the_same_iteration() -> None:
    with harness(proxies=("127.0.0.0/8",)) as server, server.connect() as balancer:
        balancer.sendall(b"PROXY UNKNOWN\r\n\r\n\r\n")
        server.loop.run_iteration(wait_epoll(server.loop.epoll_fd, 5.0), server.now)
        assert balancer.recv(9) == b"\r\n"


def test_per_source_limit_applies_behind_a_load_balancer() -> None:
    with harness(proxies=("127.0.0.0/8",), per_source=2) as server, ExitStack() as stack:
        for port in (1, 2, 3):
            balancer = stack.enter_context(server.connect())
            balancer.sendall(b"PROXY TCP4 203.0.113.9 10.0.0.1 %d 5060\r\n" % port)
            server.run_iterations(2)
        assert (balancer.recv(9), len(server.loop.connections)) == (b"", 2)
        assert server.counters.values[counters.CONNECTIONS_REJECTED] == 1


def test_connection_behind_a_load_balancer_is_cleaned_up_on_close() -> None:
    with harness(proxies=("127.0.0.0/8",)) as server:
        with server.connect() as balancer:
            balancer.sendall(b"PROXY TCP4 127.0.0.9 10.0.0.1 40001 5060\r\n" + REQUEST % (1, 1))
            server.run_iterations()
            (flow,) = server.flows.list_open_flows()
            assert address_from_sockaddr(flow.sockaddr).hostport == b"127.0.0.9:40001"
            server.send(from_ring(server.workers.messages[0][0]), RESPONSE % (1, 1))
            server.send(address_with_transport(parse_address(b"127.0.0.9", 40_001), TCP), REQUEST % (2, 2))
            server.run_iterations()
            assert balancer.recv(4096) == RESPONSE % (1, 1) + REQUEST % (2, 2)
        server.run_iterations()
        loop = server.loop
        assert (loop.connections, loop.connection_by_address, loop.connection_limiter.connection_count_by_source) == (
            {},
            {},
            {},
        )


def test_connection_closed_while_queued_is_read_and_then_closed() -> None:
    """One iteration handles sixteen handshakes, and the loop does not sleep while more wait."""
    with harness(proxies=("127.0.0.0/8",)) as server:
        callers = [socket.create_connection(("127.0.0.1", server.port)) for _ in range(20)]
        server.run_iterations()
        for number, caller in enumerate(callers):
            with caller:
                caller.sendall(b"PROXY UNKNOWN\r\n" + (RESPONSE % (1, 1)) * (number % 2))
        server.run_iterations(1)
        ready_fds = [event & 0xFFFF_FFFF for event in server.events]
        server.run_iterations(1)
        assert (len(server.workers.messages), len(server.loop.pending_handshakes)) == (8, 4)
        assert [pending_handshake.fd for pending_handshake in server.loop.pending_handshakes] == ready_fds[16:], (
            "the newest connections are still queued"
        )
        server.run_iterations(1)
        assert (len(server.workers.messages), server.loop.connections) == (10, {})


BARE = (RESPONSE % (1, 1)).replace(b"Content-Length: 0\r\n", b"")


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (BARE, RESPONSE % (1, 1)),
        (BARE + b"v=0\r\n", (RESPONSE % (1, 1)).replace(b": 0\r\n", b": 5\r\n") + b"v=0\r\n"),
        (BARE.replace(b"Call-ID", b"l : 0\r\nCall-ID"), None),
        (BARE.replace(b"Call-ID", b"content-length: 0\r\nCall-ID"), None),
    ],
)
def test_outgoing_message_gets_a_content_length(message: bytes, expected: bytes | None) -> None:
    with harness() as server, server.connect() as phone:
        phone.sendall(REQUEST % (1, 1))
        server.run_iterations()
        server.send(from_ring(server.workers.messages[0][0]), message)
        server.run_iterations()
        assert phone.recv(4096) == (expected or message)


def test_half_closed_connection_still_gets_its_responses() -> None:
    with harness() as server, server.connect() as phone:
        phone.sendall(REQUEST % (1, 1) + REQUEST % (2, 2))
        phone.shutdown(socket.SHUT_WR)
        server.run_iterations()
        source = from_ring(server.workers.messages[0][0])
        # no longer used for requests
        assert (server.flows.is_open(source.flow), server.loop.connection_by_address) == (False, {})
        server.send(source, REQUEST % (3, 3))
        ringing = [(RESPONSE % (n, n)).replace(b"200 OK", b"180 Ringing") for n in (1, 2)]
        responses = [*ringing, RESPONSE % (1, 1), RESPONSE % (2, 2)]
        for response in responses:
            assert server.flows.can_send_responses(source.flow)
            server.send(source, response)
            server.run_iterations()
        assert server.workers.unsent == [REQUEST % (3, 3)]
        assert not server.flows.can_send_responses(source.flow)
        received = b""
        while data := phone.recv(4096):
            received += data
        assert received == b"".join(responses)


def test_a_response_whose_connection_is_gone_goes_to_the_port_in_its_via() -> None:
    with harness() as server, socket.create_server(("127.0.0.1", 0)) as caller:
        port = b":%d;branch" % caller.getsockname()[1]
        with server.connect() as phone:
            phone.sendall((REQUEST % (1, 1)).replace(b";branch", port))
            server.run_iterations()
            phone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        server.run_iterations()
        response = (RESPONSE % (1, 1)).replace(b";branch", port)
        response = response.replace(b"Call-ID", b"From: <sip:a@b>;tag=1\r\nTo: <sip:a@b>;tag=2\r\nCall-ID")
        for _ in range(2):
            server.send(from_ring(server.workers.messages[0][0]), response)
        server.run_iterations()
        caller.settimeout(5)
        with caller.accept()[0] as new_connection:
            server.run_iterations()
            assert new_connection.recv(4096) == 2 * response, "both responses use one connection"


RINGING, CANCEL = (RESPONSE.replace(b"200 OK", b"180 Ringing"), REQUEST.replace(b"OPTIONS", b"CANCEL"))
# Messages sent and received by the phone in turn, and the seconds until it is disconnected.
IDLE_CASES: dict[str, tuple[tuple[bytes, ...], int]] = {
    "nothing": ((), 40),
    "a request": ((REQUEST, RESPONSE), 120),
    "a registration": ((REQUEST, RESPONSE), 600),
    "more after 100 seconds": ((REQUEST, RESPONSE), 220),
    "a request sent after 100 seconds": ((REQUEST, RESPONSE), 140),
    "a call that rings": ((REQUEST, RINGING), 220),
    "a call that rings, and no more": ((REQUEST, RINGING), 220),
    "a call that was given up": ((REQUEST, RINGING, CANCEL, RESPONSE.replace(b"OPT", b"CANC")), 220),
    "a call that was answered": ((REQUEST, RINGING, b"", RESPONSE), 120),
    "that it rings": ((REQUEST, RESPONSE, b"", REQUEST, RINGING), 220),
}


def test_idle_timeout_is_configurable() -> None:
    with harness(idle_seconds=300) as server, server.connect() as phone:
        (connection,) = server.loop.connections.values()
        phone.sendall(REQUEST % (1, 1))
        server.run_iterations(2)
        server.send(from_ring(connection.peer_address), RESPONSE % (1, 1))
        server.run_iterations(2)
        started_at = server.now
        for later in range(0, 320, 20):
            assert connection.state != STATE_CLOSED
            server.now = started_at + later
            server.run_iterations(1)
        assert connection.state == STATE_CLOSED


def test_idle_loop_sleeps() -> None:
    with harness() as server:
        started_at = time.monotonic()
        assert server.loop.wait_for_events(0.05) == []
        assert time.monotonic() - started_at >= 0.05
        assert not server.mailbox.inbox.pending_wakeup_id(), "the wakeup request is withdrawn"


@pytest.mark.parametrize("work", ["a message", "a pending handshake", "a timer", "a handshake slot to free"])
def test_loop_with_pending_work_does_not_sleep(work: str) -> None:
    """If it slept, it would return with the event of the closed connection."""
    with harness(proxies=("127.0.0.0/8",), handshakes=1 + (work != "a handshake slot to free")) as server:
        caller = socket.create_connection(("127.0.0.1", server.port))
        server.run_iterations(2)
        loop, (connection,) = server.loop, server.loop.connections.values()
        if work == "a message":
            server.mailbox.put(bytes(8))
        elif work == "a pending handshake":
            loop.pending_handshakes.append(connection)
        elif work == "a timer":
            loop.timers.start(loop.now - 9, 4.0, connection, 1)
        late = threading.Timer(9.0, caller.close)
        late.start()
        assert loop.wait_for_events(60.0) == []
        late.cancel(), caller.close()


def test_idle_checks_of_many_connections_share_a_wakeup() -> None:
    with harness() as server:
        loop, started_at = server.loop, time.monotonic()
        for delay_s in (-0.001, 0.001):
            loop.timers.start(started_at + delay_s - IDLE_CHECK_INTERVAL_S, IDLE_CHECK_INTERVAL_S, TimerOwner(), 0)
        loop.run_iteration([], started_at)
        assert loop.wait_for_events(0.05) == []
        assert time.monotonic() - started_at >= 0.05
        loop.run_iteration([], started_at + 0.25)
        assert not loop.idle_check_timers


def test_idle_timeout_depends_on_the_connection_state() -> None:
    """Connections are checked every twenty seconds."""
    phones, left, closed = {}, {}, {}
    with harness() as server, ExitStack() as stack:
        for name, (messages, _) in IDLE_CASES.items():
            phones[name] = stack.enter_context(server.connect())
            left[name] = connection = [*server.loop.connections.values()][-1]
            for index, message in enumerate(messages):
                if index % 2:
                    server.send(from_ring(connection.peer_address), message % (1, 1))
                elif message:
                    phones[name].sendall(message % (1, 1))
                server.run_iterations(2)
        server.flows.mark_flow_as_used_by_registration(left["a registration"].peer_address.flow)
        phones["a call that rings, and no more"].shutdown(socket.SHUT_WR)
        started_at = server.now
        for later in range(0, 700, 20):
            server.now = started_at + later
            if later == 100:
                phones["more after 100 seconds"].sendall(b"\r\n\r\n")
                server.run_iterations(1)
                source = left["a request sent after 100 seconds"].peer_address
                server.send(from_ring(source), REQUEST % (2, 2))
            server.run_iterations(1)
            closed |= {name: later for name in left if left[name].state == STATE_CLOSED}
            left = {name: each for name, each in left.items() if name not in closed}
    assert closed == {name: seconds for name, (_, seconds) in IDLE_CASES.items()}


def test_operator_close_does_not_affect_the_next_connection_in_the_slot() -> None:
    with harness() as server, server.connect() as first:
        flows = [connection.peer_address.flow for connection in server.loop.connections.values()]
        for expected in (b"", None):
            server.mailbox.put(flows[0].to_bytes(8, "little"))
            server.run_iterations()
            if expected is not None:
                assert first.recv(9) == expected
                second = server.connect()  # reuses the first connection's slot
        assert len(server.loop.connections) == 1
        second.close()


@pytest.mark.parametrize("ends", [False, True])
def test_each_message_must_arrive_within_four_seconds(ends: bool) -> None:
    first, second = REQUEST % (1, 1), REQUEST % (2, 2)
    pieces = {
        0: first[:50],
        2: first[50:60],
        3: first[60:] + second[:50],
        6.9: second[50:] if ends else second[50:60],
        7.1: b"",
    }
    with harness() as server, server.connect() as phone:
        started_at, left = server.loop.now, []
        for seconds, piece in pieces.items():
            phone.sendall(piece)
            server.now = started_at + seconds
            server.events = wait_epoll(server.loop.epoll_fd, 0.01)
            server.run_iterations()
            left.append(len(server.loop.connections))
        assert left == [1, 1, 1, 1, ends]


def test_half_close_returns_pending_requests_at_once() -> None:
    """The peer can no longer respond, so the caller need not wait for a timeout."""
    with harness() as server, server.connect() as phone:
        phone.sendall(REQUEST % (1, 1))  # keeps the connection open for its response
        server.run_iterations()
        source = from_ring(server.workers.messages[0][0])
        for number in (3, 4, 5):
            server.send(source, REQUEST % (number, number))
        server.run_iterations()
        phone.sendall(RESPONSE % (4, 4))
        phone.shutdown(socket.SHUT_WR)
        server.run_iterations()
        assert server.loop.connections
        assert sorted(server.workers.unsent) == [REQUEST % (3, 3), REQUEST % (5, 5)]
        phone.close()
        server.send(source, RINGING % (1, 1))
        server.run_iterations()
        assert not server.loop.connections, "a write to the closed peer ends the connection"


@pytest.mark.parametrize("notices", ["reading", "writing", "going on"])
def test_reset_connection_is_closed_without_waiting_for_responses(notices: str) -> None:
    with harness() as server, server.connect() as phone:
        phone.sendall(REQUEST % (1, 1))
        server.run_iterations(2)
        phone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        phone.close()
        events = wait_epoll(server.loop.epoll_fd, 5.0)
        if notices == "writing":
            events = []
            server.send(from_ring(server.workers.messages[0][0]), REQUEST % (2, 2))
        elif notices == "going on":
            (connection,) = server.loop.connections.values()
            connection.bytes_awaiting_writable_socket, events = (b"the rest", [select.EPOLLOUT << 32 | connection.fd])
        server.loop.run_iteration(events, server.now)
        assert not server.loop.connections
        assert server.workers.unsent == [REQUEST % (2, 2)] * (notices == "writing")


def test_half_closed_connection_is_closed_on_reset() -> None:
    with harness() as server, server.connect() as phone:
        phone.sendall(REQUEST % (1, 1))
        phone.shutdown(socket.SHUT_WR)
        server.run_iterations()
        assert (len(server.loop.connections), server.events) == (1, [])
        phone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        phone.close()
        server.run_iterations()
        assert not server.loop.connections


def test_closed_connection_frees_its_buffers():
    """Timers keep a reference to the connection for a while."""
    with harness() as server:
        phone = server.connect()
        phone.sendall(b"OPTIONS sip:example.com SIP/2.0\r\nX: " + b"x" * 9_000)
        server.run_iterations()
        (connection,) = server.loop.connections.values()
        assert connection.partial_message_bytes() > 9_000
        connection.bytes_awaiting_writable_socket = connection.output = b"never to be written"
        server.loop.close(connection, "peer is not reading")
        assert (connection.partial_message_bytes(), connection.bytes_awaiting_writable_socket, connection.output) == (
            0,
            b"",
            b"",
        )
        assert phone.recv(99) == b"", "no data is sent ahead of the queued data"
        server.loop.timers.fire_due(server.loop.now + 21)
        assert server.loop.timers.next_deadline() is None
        phone.close()


def test_connection_without_a_proxy_header_times_out() -> None:
    with harness(proxies=("127.0.0.0/8",)) as server, server.connect():
        started_at, left = server.loop.now, []
        for seconds in (9.5, 10.5):
            server.loop.timers.fire_due(started_at + seconds)
            left.append(len(server.loop.connections))
        assert left == [1, 0]


def test_messages_go_to_the_worker_that_owns_the_call_and_wake_it() -> None:
    """This includes retransmissions, unsent requests and connections in very high slots."""
    with harness(workers=2) as server:
        owner, numbers = server.workers.delivery.call_id_shard_table.owning_worker, range(99)
        call = next(n for n in numbers if owner(datagram_call_id_hash(REQUEST % (n, n))) == 1)
        server.loop.connection_by_flow_table_slot.extend([None] * 70_000)
        with server.connect() as phone:
            assert server.workers.inbox.request_wakeup()
            phone.sendall(REQUEST % (1, call))
            server.run_iterations(2)
            assert os.eventfd_read(server.workers.eventfd) == 1
            server.loop.timers.fire_due(server.loop.now + 0.6)
            (source, first), (_, second), *_ = server.workers.messages
            assert first == second == REQUEST % (1, call)
            server.send(from_ring(source), REQUEST % (2, call))
            server.run_iterations(1)
            assert phone.recv(4096) == REQUEST % (2, call)
            server.mailbox.put(source.flow.to_bytes(8, "little"))
            server.run_iterations(1)
            assert (phone.recv(9), server.flows.is_open(source.flow)) == (b"", False)
            assert server.workers.unsent == [REQUEST % (2, call)]


def test_tick_returns_descriptors_that_it_does_not_own() -> None:
    with harness() as server:
        events = [select.EPOLLIN << 32 | fd for fd in (server.loop.wake_fd, 70_000)]
        assert server.loop.run_iteration(events, server.now) == [70_000]


def test_silent_connections_yield_to_waiting_ones_oldest_first() -> None:
    """Two handshakes run at a time, and two more connections may stay silent."""
    limits = {"handshakes": 2, "connections": 20}
    with harness(proxies=("127.0.0.0/8",), **limits) as server, ExitStack() as stack:
        server_address = ("127.0.0.1", server.port)
        callers = [stack.enter_context(socket.create_connection(server_address)) for _ in range(6)]
        ports, results = [caller.getsockname()[1] for caller in callers], []
        for iteration in range(4):
            server.run_iterations(3)
            assert server.events == [], "a queued connection does not wake the loop"
            results.append([ports.index(c.peer_address.port) for c in server.loop.connections.values()])
            if iteration == 1:
                callers[0].sendall(b"PROXY UNKNOWN\r\n")
                server.run_iterations(2)
            server.now += 0.06
        assert results == [[0, 1], [0, 1, 2, 3], [0, 2, 3, 4, 5], [0, 4, 5]]


def test_connection_is_kept_while_any_tracked_call_is_ringing() -> None:
    connection = StreamConnection(ConnectionCallbacks(), -1, 0, parse_address(b"127.0.0.1", 1), False, 0.0)
    for branch, until in ((b"a", 5.0), (b"a", 9.0), *((b"%d" % n, 7.0) for n in range(1_023))):
        connection.track_ringing_call(branch, until)
    connection.track_ringing_call(b"one too many", 99.0)
    assert [connection.has_ringing_call(now) for now in (8.0, 9.0)] == [True, False]


def test_request_for_a_removed_listener_is_returned_unsent() -> None:
    """A reload has removed the listener."""
    with harness() as server, socket.create_server(("127.0.0.1", 0)) as trunk:
        to = address_with_transport(parse_address(b"127.0.0.1", trunk.getsockname()[1]), TCP)
        server.mailbox.inbox.push(FIRST_STREAM_LISTENER_ID + 5, to.sockaddr, 0, REQUEST % (1, 1))
        server.run_iterations()
        assert server.workers.unsent == [REQUEST % (1, 1)]


def test_request_is_returned_unsent_when_out_of_descriptors() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with harness() as server:
        server.send(address_with_transport(parse_address(b"127.0.0.1", server.port), TCP), REQUEST % (1, 1))
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            server.loop.run_iteration([], server.now)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert server.workers.unsent == [REQUEST % (1, 1)]
        assert [each["reason"] for _, each in server.log.warnings] == ["Too many open files"]


@pytest.mark.parametrize("is_answer_sent", [False, True])
@pytest.mark.parametrize("end", ["BYE received", "BYE sent", "maximum duration"])
def test_silent_connection_is_kept_until_its_call_ends(is_answer_sent: bool, end: str) -> None:
    with harness() as server, server.connect() as trunk:

        def pass_message(template: bytes, method: bytes, is_sent: bool) -> None:
            data = template.replace(b"OPTIONS", method) % (len(method), 1)
            server.send(from_ring(server.workers.messages[0][0]), data) if is_sent else trunk.sendall(data)
            server.run_iterations()

        def is_open_after(seconds: int) -> bool:
            for _ in range(10):
                server.now += seconds / 10
                server.run_iterations(1)
            return bool(server.loop.connections)

        pass_message(REQUEST, b"OPTIONS", False)
        pass_message(REQUEST, b"INVITE", not is_answer_sent)
        pass_message(RESPONSE, b"INVITE", is_answer_sent)
        assert is_open_after(3_600)
        if end.startswith("BYE"):
            pass_message(REQUEST, b"BYE", end == "BYE sent")
        assert not is_open_after(300 if end.startswith("BYE") else 50_000)
