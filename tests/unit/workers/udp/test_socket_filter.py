"""Load shedding in a real kernel: the socket filter drops what the worker would drop silently, and nothing else."""

from __future__ import annotations

import errno
import heapq
import os
import random
import socket
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from proxy.core.emergency import DEFAULT_EMERGENCY_DESTINATIONS, EmergencyMatcher
from proxy.errors import BadMessage
from proxy.limits import measures
from proxy.limits.backlog import BacklogMonitor
from proxy.limits.counters import SHED_BY_KERNEL_FILTER
from proxy.limits.overload import (
    REQUEST_KIND_NEW_INVITE,
    REQUEST_KIND_REGISTER_REFRESH,
    SHEDDING_HASH_RANGE,
    VERDICT_ADMIT,
    VERDICT_DROP,
    VERDICT_REJECT,
    LoadShedder,
    OverloadRules,
    load_shedding_hash,
)
from proxy.shm.process_table import ProcessTable
from proxy.sip.message import parse
from sipherd.testing.fake_worker import RecordingLog
from tests.support.workers.child_fixtures import without_root_privileges
from tests.support.workers.sockets import run_in_network_namespace
from workers.settings.sections import Config
from workers.udp.shedding_program import build_register_filter, build_request_filter
from workers.udp.socket_filter import LoadSheddingSocketFilter, attach_socket_filter

SALT = 0xC0FFEE42
ALL, HALF = SHEDDING_HASH_RANGE, SHEDDING_HASH_RANGE // 2
LONGEST_EMERGENCY_NUMBER = "11612345"
SDP = "v=0\r\no=- 1 1 IN IP4 192.0.2.1\r\ns=-\r\nc=IN IP4 192.0.2.1\r\nt=0 0\r\nm=audio 49170 RTP/AVP 0 8\r\n" * 2


def request(
    method: str = "INVITE",
    number: int = 1,
    uri: str = "sip:+4930555123@example.com",
    to: str = "To: <sip:+4930555123@example.com>",
    before: str = "",
    after: str = "",
    body: str = SDP,
) -> bytes:
    return (
        f"{method} {uri} SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK{number}\r\n{before}"
        f"From: <sip:alice@example.com>;tag=1\r\n{to}\r\nCall-ID: {number}@192.0.2.1\r\nCSeq: 1 {method}\r\n"
        f"Contact: <sip:alice@192.0.2.1>\r\nContent-Length: {len(body)}\r\n{after}\r\n{body}"
    ).encode()


def padding(size: int) -> str:
    return f"X: {'x' * size}\r\n"


class FilteredSocket:
    """A worker's socket, and a peer that sends to it."""

    def __init__(self, ours: socket.socket, peer: socket.socket) -> None:
        ours.bind(("127.0.0.1", 0))
        peer.connect(ours.getsockname())
        self.ours, self.peer, self.fd, self.dropped = ours, peer, ours.fileno(), 0

    def passes(self, data: bytes) -> bool:
        """Return False if the filter drops a datagram. The short one that follows it always arrives."""
        self.peer.send(data)
        self.peer.send(b"end")
        if self.ours.recv(65_536) == b"end":
            self.dropped += 1
            return False
        return self.ours.recv(65_536) == b"end"

    def kernel_drop_count(self) -> int:
        return self.dropped


@pytest.fixture
def sock() -> Iterator[FilteredSocket]:
    with socket.socket(type=socket.SOCK_DGRAM) as ours, socket.socket(type=socket.SOCK_DGRAM) as peer:
        yield FilteredSocket(ours, peer)


@pytest.fixture
def strictest(sock) -> FilteredSocket:
    """A socket whose filter drops whatever it may."""
    try:
        attach_socket_filter(sock.fd, build_request_filter(SALT, ALL, ALL))
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        pytest.skip("net.core.optmem_max is too small")
    return sock


# -- the program ------------------------------------------------------------------------------------


def test_filter_drops_the_same_requests_as_the_shedder_without_privileges(strictest):
    for thresholds in ({"REGISTER": HALF, "INVITE": ALL - HALF // 2}, {"REGISTER": 0, "INVITE": HALF}):
        with without_root_privileges():
            attach_socket_filter(strictest.fd, build_request_filter(SALT, *thresholds.values()))
        for method, number in product(thresholds, range(200)):
            data = request(method, number)
            assert strictest.passes(data) == (load_shedding_hash(data, SALT) >> 16 >= thresholds[method])


def test_small_filter_drops_only_registers(sock):
    attach_socket_filter(sock.fd, build_register_filter(SALT, ALL))
    assert (sock.passes(request("REGISTER")), sock.passes(request("INVITE"))) == (False, True)


@pytest.mark.parametrize(
    "to",
    [
        "To: <sip:bob@example.com>",
        'To: "Bob Smith" <sip:+13125550142@carrier.example.com:5060;user=phone>',
        "To: 030555123<sip:030555123@192.0.2.100>",
    ],
)
def test_usual_initial_invite_is_dropped_wherever_its_to_is(strictest, to):
    assert not any(strictest.passes(request(to=to, before=padding(size))) for size in range(480))


def test_everything_but_registers_and_invites_passes(strictest):
    methods = ("OPTIONS", "BYE", "ACK", "CANCEL", "PRACK", "UPDATE", "REFER", "REGISTERS", "INVITES", "register")
    others = [b"SIP/2.0 200 OK" + request()[request().index(b"\r\n") :], b"", b"\r\n", b"R", b"\0" * 400]
    assert all(map(strictest.passes, [*map(request, methods), *others]))


@pytest.mark.parametrize(
    "to",
    [
        "To: <sip:bob@example.com>;tag=1",
        "To: <sip:bob@example.com> ; TAG = 1",
        "To: <sip:bob@example.com>\r\n ;tag=1",
        "To: <sip:bob@example.com>\r\n\t;tag=1",
        "To: sip:bob@example.com;tag=1\r\nA: <sip:b@c>",
        'To: "<sip:bob>" <sip:bob@example.com>;tag=1',
        f"To: <sip:{'b' * 70}@example.com>;tag=1",
        "t: <sip:bob@example.com>;tag=1\r\nReply-To: <sip:bob@example.com>",
        "Reply-To: <sip:bob@example.com>\r\nTo: <sip:bob@example.com>;tag=1",
    ],
)
def test_reinvite_passes_wherever_its_to_is_and_however_it_ends(strictest, to):
    for size in range(700):
        assert strictest.passes(request(to=to, before=padding(size), body=SDP[: size % 7 * 30]))


def test_emergency_call_passes(strictest):
    users = ["112", "+112", "911#", "911%23", "112;phone-context=+49", "112;123456789", "9911", "*67911", "1470999"]
    users += [LONGEST_EMERGENCY_NUMBER, "+" + LONGEST_EMERGENCY_NUMBER]
    uris = [*(f"sip:{user}@192.0.2.100" for user in users), "sips:112@a", "tel:112", "urn:service:sos.fire"]
    for uri in uris:
        assert strictest.passes(request(uri=uri))
        assert all(strictest.passes(request(to=f"To: {name}<{uri}>")) for name in ("", '"Help" ', '"<sip:a" '))
    for size, name in product(range(1_300), ("Resource-Priority", "RESOURCE-priority")):
        assert strictest.passes(request(after=f"{padding(size)}{name}:esnet.1\r\n", body=""))
    assert strictest.passes(request(before="Resource-Priority: esnet.1\r\n"))
    with pytest.raises(ValidationError):
        Config.model_validate({"routing": {"emergency": [LONGEST_EMERGENCY_NUMBER + "6"]}})


PIECES = st.sampled_from(
    [*' \t"<>;@+', "\r\n", "\n", ";tag=1", "112", "sip:", "To: ", "t: ", "<sip:bob@a>", "123456789"]
)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.lists(st.tuples(st.integers(0, 220), st.integers(0, 12), PIECES), max_size=4), st.sampled_from(["", ";tag=2"])
)
def test_dropped_invite_is_one_that_the_worker_may_shed(strictest, edits, tag):
    data = request(to=f'To: "Bob" <sip:bob@example.com>{tag}')
    for at, length, piece in edits:
        data = data[:at] + piece.encode() + data[at + length :]
    if not strictest.passes(data):
        with suppress(BadMessage):
            message = parse(data)
            assert not message.to_tag
            assert not EmergencyMatcher(DEFAULT_EMERGENCY_DESTINATIONS).matches_request(message)


# -- attaching and removing it ------------------------------------------------------------------------


def make_worker(shedder: Any) -> Any:
    counters = ProcessTable.create(None, 1, measures.SHM_COLUMNS_FOR_ALL_METRICS).counters(0)
    return SimpleNamespace(load_shedder=shedder, counters=counters, log=RecordingLog())


def make_overloaded_worker() -> Any:
    """Return a worker that sheds all new requests, without responses."""
    shedder = LoadShedder(OverloadRules(max_503s_per_s=0.0), SALT)
    for number in range(100):
        shedder.decide_admission(REQUEST_KIND_REGISTER_REFRESH, 0)
        shedder.decide_admission(REQUEST_KIND_NEW_INVITE, 0)
        shedder.observe_queue_delay(1.0, 1.0, 1.0 + number * 0.06)
    return make_worker(shedder)


def count_passing(sock: FilteredSocket, method: str = "REGISTER") -> int:
    return sum(sock.passes(request(method, number)) for number in range(500))


def test_filter_follows_the_shedder_and_counts_its_drops(sock):
    worker, sockets = make_overloaded_worker(), [sock]
    sock.dropped = 7  # by a full queue
    filters = LoadSheddingSocketFilter(worker, lambda: sockets)
    filters.update_filters(1.0)
    passing = count_passing(sock)
    assert 0 < passing < 20, "the shedder needs a sample"
    worker.load_shedder.silent_drop_fraction = 0.0
    filters.update_filters(1.05)  # too soon
    assert count_passing(sock) == passing
    filters.update_filters(1.2)
    assert count_passing(sock) == 500
    sock.dropped += 7
    filters.update_filters(1.4)
    assert worker.counters.get(SHED_BY_KERNEL_FILTER) == 2 * (500 - passing)


def test_successor_removes_the_filter_and_predecessor_leaves_it_removed(sock):
    old_worker, old_sockets, new_sockets = make_overloaded_worker(), [[sock]], [[]]
    old = LoadSheddingSocketFilter(old_worker, lambda: old_sockets[-1])
    new = LoadSheddingSocketFilter(make_worker(LoadShedder(OverloadRules())), lambda: new_sockets[-1])
    for each in (old, new):
        each.update_filters(1.0)
    assert count_passing(sock) < 20, "a worker that is only preparing changes nothing"
    old_sockets.append([])
    new_sockets.append([sock])
    old_worker.load_shedder.silent_drop_fraction = 0.5
    for each in (new, old):
        each.update_filters(2.0)
    assert count_passing(sock) == 500


def test_every_socket_gets_the_filter_and_a_failure_is_logged(sock):
    worker, no_socket = make_overloaded_worker(), SimpleNamespace(fd=os.eventfd(0), kernel_drop_count=int)
    with socket.socket(type=socket.SOCK_DGRAM) as first:
        sockets: Any = [SimpleNamespace(fd=first.fileno(), kernel_drop_count=int), sock, no_socket]
        LoadSheddingSocketFilter(worker, lambda: sockets).update_filters(1.0)
    os.close(no_socket.fd)
    assert count_passing(sock) < 20
    assert worker.log.events[-1][1] == "cannot attach overload filter"


@pytest.mark.slow
def test_small_optmem_max_leaves_only_invites_to_the_worker():
    """Debian 12 allows a socket 20,480 bytes of options: enough for one small filter, not for two."""
    run_in_network_namespace(f"""
import socket, subprocess
from pathlib import Path
from {__name__} import FilteredSocket, LoadSheddingSocketFilter, count_passing, make_overloaded_worker
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
Path("/proc/sys/net/core/optmem_max").write_text("20480")
sockets = [FilteredSocket(socket.socket(type=socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_DGRAM))]
worker = make_overloaded_worker()
filters = LoadSheddingSocketFilter(worker, lambda: sockets)
for now, worker.load_shedder.silent_drop_fraction in enumerate((0.5, 1.0), 1):
    filters.update_filters(now)
assert count_passing(sockets[0]) < 20 and count_passing(sockets[0], "INVITE") == 500
assert [event[1] for event in worker.log.events] == ["overload filter cannot drop INVITEs"]
""")


# -- a worker with a cheap policy, on a simulated clock -----------------------------------------------

# The cost of each message, in REGISTERs. A call's is split between its first and its last message.
COSTS = {"REGISTER": 1.0, "INVITE": 5.0, "BYE": 3.0, VERDICT_DROP: 0.25, VERDICT_REJECT: 1.0}
OPERATIONS = ("INVITE", *["REGISTER"] * 4)
COST_PER_OPERATION = (COSTS["INVITE"] + COSTS["BYE"] + 4 * COSTS["REGISTER"]) / len(OPERATIONS)
CAPACITY = 2_000  # REGISTERs per second
BATCH, QUEUE_LIMIT = 8, 300
RETRANSMISSION_TIMES = (0.5, 1.5, 3.5)


class CheapWorker:
    """The real load shedder and filter, with senders that retransmit and a queue that can overflow."""

    def __init__(self, sock: FilteredSocket, has_filter: bool) -> None:
        self.shedder = LoadShedder(OverloadRules(max_503s_per_s=0.07 * CAPACITY), SALT)
        self.monitor = BacklogMonitor(self.shedder, lambda: len(self.queue) / QUEUE_LIMIT)
        sockets = [sock] if has_filter else None
        self.filters = sockets and LoadSheddingSocketFilter(make_worker(self.shedder), lambda: sockets)
        self.sock, self.queue, self.network, self.rng = sock, deque(), [], random.Random(1)
        self.now = self.offered_until = 1.0
        self.is_watching = False
        self.has_response, self.byes = set(), set()
        self.work = self.rejected = 0

    def offer(self, load: float, seconds: float) -> None:
        at, self.offered_until = self.offered_until, self.offered_until + seconds
        while (at := at + self.rng.expovariate(load * CAPACITY / COST_PER_OPERATION)) < self.offered_until:
            self.send(at, self.rng.choice(OPERATIONS))

    def send(self, at: float, method: str) -> None:
        data = request(method, self.rng.getrandbits(32))
        if method == "BYE":
            self.byes.add(data)
        for delay in (0.0, *RETRANSMISSION_TIMES):
            heapq.heappush(self.network, (at + delay, method, data))

    def run(self, seconds: float) -> float:
        """Return the goodput: the share of the time that was spent on requests that had no response yet."""
        until, self.work = self.now + seconds, 0.0
        while self.now < until:
            while self.network and self.network[0][0] <= self.now:
                _, _, data = message = heapq.heappop(self.network)
                if data not in self.has_response and self.sock.passes(data) and len(self.queue) < QUEUE_LIMIT:
                    self.queue.append(message)
            self.run_iteration()
        return self.work / CAPACITY / seconds

    def run_iteration(self) -> None:
        batch = [self.queue.popleft() for _ in range(min(BATCH, len(self.queue)))]
        delay_s = self.now - batch[0][0] if len(batch) == BATCH else 0.0
        if self.is_watching or delay_s > self.shedder.target_queue_delay_s:
            self.is_watching = self.monitor.observe(delay_s, self.now, int(self.now * 1e9))
        self.now += sum(self.handle(*message) for message in batch) / CAPACITY or 0.001
        if self.filters:
            self.filters.update_filters(self.now)

    def handle(self, received_at: float, method: str, data: bytes) -> float:
        verdict = VERDICT_ADMIT
        if method != "BYE" and self.shedder.is_shedding:
            self.shedder.flag_message_if_queued_too_long(int(received_at * 1e9))
            kind = REQUEST_KIND_NEW_INVITE if method == "INVITE" else REQUEST_KIND_REGISTER_REFRESH
            verdict = self.shedder.decide_admission(kind, load_shedding_hash(data, SALT))
        is_new = data not in self.has_response
        if verdict != VERDICT_DROP:
            self.has_response.add(data)
        if verdict != VERDICT_ADMIT:
            self.rejected += verdict == VERDICT_REJECT
            return COSTS[verdict]
        if is_new:
            self.work += COSTS[method]
            if method == "INVITE":
                self.send(self.now + 1.0, "BYE")
        return COSTS[method]


@pytest.mark.slow
def test_filter_keeps_the_goodput_and_the_byes_at_twice_the_capacity(strictest):
    worker = CheapWorker(strictest, has_filter=True)
    worker.offer(2, 10)
    worker.offer(0.5, 10)
    worker.run(4)  # until the overload has been detected
    assert worker.run(6) > 0.8
    worker.run(5)
    dropped, rejected = strictest.dropped, worker.rejected
    worker.run(10)
    assert (strictest.dropped, worker.rejected) == (dropped, rejected), "nothing is shed after the overload"
    assert worker.byes
    assert worker.byes <= worker.has_response


@pytest.mark.slow
def test_control_without_the_filter_spends_much_of_its_time_on_discarding(sock):
    worker = CheapWorker(sock, has_filter=False)
    worker.offer(2, 10)
    worker.run(4)
    assert worker.run(6) < 0.8


@pytest.mark.parametrize(("burst_load", "burst_s", "stall_s"), [(0.5, 1, 1.2), (0.5, 1, 2.0), (0.9, 3, 0), (5, 0.2, 0)])
def test_stall_or_burst_is_a_false_alarm_that_drops_nothing(strictest, burst_load, burst_s, stall_s):
    worker = CheapWorker(strictest, has_filter=True)
    worker.offer(burst_load, burst_s)
    worker.offer(0.4, 5)
    sent = {data for _, _, data in worker.network}
    worker.run(0.5)
    worker.now += stall_s
    worker.run(10)
    assert (strictest.dropped, worker.rejected) == (0, 0)
    assert sent <= worker.has_response
