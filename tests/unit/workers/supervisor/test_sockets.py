"""Tests for UDP socket groups, kernel steering by Call-ID, socket filters and stream sockets."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from errno import ENOMEM
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest

from loadtests.machine.ports import find_free_port as free_tcp_port
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, WS
from proxy.limits import measures
from proxy.limits.counters import OVERLOAD_EPISODES, SHED_BY_KERNEL_FILTER
from proxy.limits.overload import REQUEST_KIND_REGISTER_REFRESH, LoadShedder, OverloadRules, load_shedding_hash
from proxy.shm.process_table import ProcessTable
from proxy.shm.shards import SHARD_COUNT
from proxy.sip.scanner import datagram_call_id_hash
from sipherd.testing.fake_worker import RecordingLog
from tests.support.workers.child_fixtures import without_root_privileges
from tests.support.workers.sockets import free_port, message_with
from workers.runtime.child import ChildProcessSpec
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.supervisor import steering
from workers.supervisor.resources import SupervisorResources, _listener_numbers_by_old_worker
from workers.supervisor.slots import ChildProcessSlot, WorkerGeneration, WorkerGenerationState
from workers.supervisor.sockets import (
    ReuseportSocketGroup,
    SocketError,
    adopt_inherited_socket_group,
    fd_store_name,
    is_any_listen_address_local,
    open_socket_group,
)
from workers.supervisor.steering import CALL_ID_SEARCH_LIMITS_TO_TRY, attach_call_id_steering
from workers.system import bpf
from workers.system.kernel_sockets import (
    IP_FREEBIND,
    create_freebind_socket,
    describe_bind_error,
    format_proc_net_address,
)
from workers.system.stream_listeners import (
    TCP_KEEPALIVE_IDLE_S,
    TCP_KEEPALIVE_INTERVAL_S,
    TCP_KEEPALIVE_PROBES,
    TCP_USER_TIMEOUT_MS,
    StreamListener,
    open_listening_socket,
    open_stream_listeners,
)
from workers.udp.overload import OVERLOAD_ENDS_AFTER_NO_SHEDDING_S, OverloadLogger
from workers.udp.socket_filter import (
    LoadSheddingSocketFilter,
    attach_socket_filter,
    build_shedding_filter,
    detach_socket_filter,
)


@pytest.fixture
def group() -> Iterator[ReuseportSocketGroup]:
    opened = open_socket_group(Endpoint("127.0.0.1", free_port()), 3, 262_144, [])
    yield opened
    for fd in opened.fds:
        os.close(fd)


def test_members_share_the_address(group):
    assert len(group.fds) == 3  # the kernel distributes datagrams among them
    for fd in group.fds:
        with socket.socket(fileno=os.dup(fd)) as member:
            assert member.getsockname() == ("127.0.0.1", group.endpoint.port)
            assert not os.get_blocking(fd)
            assert not os.get_inheritable(fd)
            assert member.getsockopt(socket.IPPROTO_IP, IP_FREEBIND) == 1


CALL_IDS = (
    *(f"{number:x}@192.0.2.{number % 9}" for number in range(7, 90_000_000, 1_999_993)),
    *(f"gespräch-{number} " for number in range(9)),
    *("a" * length for length in range(1, 96)),
)


def test_narrowing_group_keeps_bound_sockets(group):
    for _ in range(2):
        group.ensure_socket_count(5)
        group.close_unbound_sockets()
        assert len(group.fds) == 3
    group.ensure_socket_count(5)
    group.bind()
    group.close_unbound_sockets()
    assert len(group.fds) == 5
    with socket.socket(fileno=os.dup(group.fds[4])) as last:
        assert last.getsockname() == ("127.0.0.1", group.endpoint.port)
        assert last.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 2 * group.receive_buffer_bytes
    with socket.socket() as stream:
        stream.bind(("127.0.0.1", 0))
        with pytest.raises(SocketError, match="is not the socket for udp"):
            open_socket_group(Endpoint(*stream.getsockname()), 1, 65_536, [stream.fileno()])
    with socket.socket(type=socket.SOCK_DGRAM) as other, pytest.raises(SocketError, match="is not the socket"):
        adopt_inherited_socket_group(group.endpoint, [group.fds[0], other.fileno()])
    duplicate = os.dup(group.fds[0])
    os.set_blocking(duplicate, True)  # as a service manager passes it
    again = open_socket_group(group.endpoint, 1, 65_536, stored := [group.fds[1], duplicate])
    assert (again.fds, again.bound_socket_count, os.get_blocking(duplicate)) == (stored, 2, False)
    with pytest.raises(SocketError, match="is not the socket for udp"):
        open_socket_group(Endpoint("127.0.0.1", free_port()), 1, 65_536, [duplicate])
    os.close(duplicate)


def worker_of(generation: int, number: int) -> ChildProcessSlot:
    """Return a worker slot whose position differs from its number."""
    spec = ChildProcessSpec("udp worker", int)
    return ChildProcessSlot(spec, 2 * generation + number, 0, generation=generation, position_in_generation=number)


def test_each_worker_reads_its_share_of_the_sockets():
    """A worker reads several sockets of a group that used to be larger."""
    one, two = (Endpoint(f"127.0.0.{n}", 5060) for n in (1, 2))
    groups = {one: SimpleNamespace(fds=[10, 11, 12, 13]), two: SimpleNamespace(fds=[20, 21])}
    slots = [worker_of(1, 0), worker_of(1, 1)]
    generation = WorkerGeneration(1, (one, two), slots, WorkerGenerationState.SERVING)
    resources: Any = SimpleNamespace(reuseport_groups_by_endpoint=groups)
    results = [SupervisorResources._worker_socket_fds(resources, slot, generation) for slot in slots]
    assert results == [[[10, 12], [20]], [[11, 13], [21]]]


def test_listeners_are_mapped_to_predecessor_numbers():
    one, two, three = (Endpoint(f"127.0.0.{n}", 5060) for n in (1, 2, 3))
    older = WorkerGeneration(1, (one, two), [worker_of(1, 0)], WorkerGenerationState.DRAINING)
    newer = WorkerGeneration(2, (two, three), [worker_of(2, 0)], WorkerGenerationState.SERVING)
    assert _listener_numbers_by_old_worker(newer, [older, newer]) == {2: (1, -1)}
    assert _listener_numbers_by_old_worker(older, [older, newer]) == {}
    third = WorkerGeneration(3, (three,), [worker_of(3, 0)], WorkerGenerationState.PREPARING)
    assert _listener_numbers_by_old_worker(third, [older, newer, third]) == {2: (-1,), 4: (1,)}


def test_wake_all_signals_shared_and_worker_eventfds():
    shared_fd, *own = (os.eventfd(0, os.EFD_NONBLOCK) for _ in range(4))
    worker_table = SimpleNamespace(active_slots=lambda: [1, 2])
    resources: Any = SimpleNamespace(
        eventfd_for_waking_children=shared_fd, inbox_eventfds=own, tables=SimpleNamespace(worker_table=worker_table)
    )
    SupervisorResources.wake_all_children(resources)
    assert [os.eventfd_read(fd) for fd in (shared_fd, *own[1:])] == [1, 1, 1]
    for fd in (shared_fd, *own):
        os.close(fd)


def test_kernel_steers_datagram_to_owner_of_call_id(group):
    attach_call_id_steering([group], 3, RecordingLog())
    members = [socket.socket(fileno=os.dup(fd)) for fd in group.fds]
    address = "127.0.0.1", group.endpoint.port
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        for at, call_id in enumerate(CALL_IDS):
            client.sendto(sent := message_with(call_id, before=at * 5), address)
            owner = (datagram_call_id_hash(sent) % SHARD_COUNT) % 3
            assert members[owner].recv(2_000) == sent, call_id
        for unusual in (message_with("a", "i: "), message_with("a" * 96), b"REGISTER x", b"\r\n\r\n"):
            client.sendto(unusual, address)  # any socket may get it
            assert any(poll_one(member) for member in members), unusual
    for member in members:
        member.close()


LOOKALIKES = ('From: "Caller" <sip:a@b>', "Call-Info: <http://a/b>", "Session-ID: ab5", "Cart-ID: 7")


@pytest.mark.parametrize("reach", CALL_ID_SEARCH_LIMITS_TO_TRY)
def test_headers_resembling_call_id_do_not_mislead_steering(group, reach):
    bpf.attach_bpf_program(
        group.fds[0], bpf.SO_ATTACH_REUSEPORT_CBPF, steering.build_bpf_program_to_select_worker(3, reach)
    )
    members = [socket.socket(fileno=os.dup(fd)) for fd in group.fds]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        for at in range(4 * 8 * 6):  # each header at all eight alignments, and for several workers
            name = f"{LOOKALIKES[at % 4]}\r\nCall-ID: "
            client.sendto(
                sent := message_with(f"{at}@192.0.2.1", name, at // 4 % 8), ("127.0.0.1", group.endpoint.port)
            )
            owner = (datagram_call_id_hash(sent) % SHARD_COUNT) % 3
            assert members[owner].recv(2_000) == sent, sent
        far = (
            (0, "Call-ID: "),
            (393, LOOKALIKES[1] + "a" * (reach.max_bytes_after_partial_name_match - 48) + "\r\nCall-ID: "),
        )
        for number, (less, name) in product(range(9), far):  # at the limit of the search range
            call_id = f"{number}".ljust(reach.max_call_id_bytes - 1, "a")
            sent = message_with(call_id, name, reach.max_bytes_from_message_start - 80 - less)
            client.sendto(sent, ("127.0.0.1", group.endpoint.port))
            assert members[(datagram_call_id_hash(sent) % SHARD_COUNT) % 3].recv(2_000) == sent, sent
    for member in members:
        member.close()


@pytest.mark.parametrize(
    ("errors", "expected"), [((ENOMEM,), []), ((ENOMEM, ENOMEM), [ENOMEM]), ((errno.EPERM,), [errno.EPERM])]
)
def test_shorter_bpf_program_is_tried_after_enomem(group, errors, expected, monkeypatch):
    def attach_program(fd: int, option: int, code: list[bpf.Instruction]) -> None:
        tried.append(code)
        for number in errors[len(tried) - 1 :]:
            raise OSError(number, os.strerror(number))

    tried, log = [], RecordingLog()
    monkeypatch.setattr(bpf, "attach_bpf_program", attach_program)
    attach_call_id_steering([group], 3, log)
    assert tried == [
        steering.build_bpf_program_to_select_worker(3, limit)
        for limit in CALL_ID_SEARCH_LIMITS_TO_TRY[: 1 + (ENOMEM in errors)]
    ]
    assert [event[2] for event in log.events] == [{"reason": os.strerror(error)} for error in expected]


def test_steering_works_with_small_optmem_max():
    """Debian 12 limits a program to 20,480 bytes."""
    script = f"""
import socket
from pathlib import Path
from workers.system import bpf
from {steering.__name__} import CALL_ID_SEARCH_LIMITS_TO_TRY, build_bpf_program_to_select_worker
Path("/proc/sys/net/core/optmem_max").write_text("20480")
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ours:
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    ours.bind(("127.0.0.1", 0))
    bpf.attach_bpf_program(ours.fileno(), bpf.SO_ATTACH_REUSEPORT_CBPF,
        build_bpf_program_to_select_worker(16, CALL_ID_SEARCH_LIMITS_TO_TRY[-1]))
"""
    run_in_network_namespace(script)


def poll_one(member: socket.socket) -> bool:
    with suppress(BlockingIOError):
        return bool(member.recv(2_000))
    return False


@pytest.mark.parametrize(("workers", "method"), [(0, b""), (1, b""), (3, b""), (3, b"REGISTER"), (3, b"OPTIONS")])
def test_datagrams_are_spread(group, workers, method):
    sent = message_with("a").replace(b"INVITE", method) if method else b"\r\n\r\n"
    if workers:  # datagrams without a Call-ID or a transaction keep the default distribution
        attach_call_id_steering([group], workers, RecordingLog())
    for _ in range(60):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.sendto(sent, ("127.0.0.1", group.endpoint.port))
    counts = []
    for fd in group.fds:
        count = 0
        with socket.socket(fileno=os.dup(fd)) as member:
            while True:
                try:
                    member.recv(10)
                except BlockingIOError:
                    break
                count += 1
        counts.append(count)
    assert sum(counts) == 60
    assert min(counts) > 0


def test_receive_buffer_reports_size_granted_by_kernel(group):
    with socket.socket(fileno=os.dup(group.fds[0])) as member:
        granted = member.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
    assert group.receive_buffer_bytes == granted // 2


def test_nonlocal_address_can_be_bound():
    opened = open_socket_group(Endpoint("192.0.2.77", free_port()), 1, 65_536, [])
    os.close(opened.fds[0])


def test_is_reachable_requires_listen_addresses_to_be_local():
    local, absent = Endpoint("127.0.0.1", 5060), Endpoint("192.0.2.77", 5060)
    assert is_any_listen_address_local([local])
    assert is_any_listen_address_local([Endpoint("0.0.0.0", 5060), absent])
    assert not is_any_listen_address_local([local, absent])
    assert not is_any_listen_address_local([Endpoint("::1", 5060), absent])
    assert not is_any_listen_address_local([local, Endpoint("2001:db8::77", 5060)])


@pytest.mark.parametrize(("number", "expected"), [(errno.EMFILE, True), (errno.EAFNOSUPPORT, False)])
def test_is_reachable_has_result_when_probe_socket_fails(number, expected, monkeypatch):
    """A server without free descriptors must still stop when told; a kernel may lack IPv6."""

    def refuse(*_: object) -> None:
        raise OSError(number, "")

    monkeypatch.setattr(socket, "socket", refuse)
    assert is_any_listen_address_local([Endpoint("::1", 5060)]) == expected


def test_ipv6_sockets_are_v6only():
    try:
        port = free_port("::1")
    except OSError:
        pytest.skip("no IPv6 here")
    opened = open_socket_group(Endpoint("::1", port), 1, 65_536, [])
    assert (adopt_inherited_socket_group(opened.endpoint, opened.fds), fd_store_name(opened.endpoint)) == (
        opened,
        f"udp-..1-{port}",
    )
    with socket.socket(fileno=opened.fds[0]) as member:
        assert member.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY) == 1
    with create_freebind_socket(Endpoint("2001:db8::7", port), socket.SOCK_DGRAM) as later:
        assert later.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY) == 1
        later.bind(("2001:db8::7", port))  # an address that the host gets later


def test_unprivileged_process_gets_normal_receive_buffer():
    """The buffer is no smaller than requested; the kernel doubles it for its own overhead."""
    with without_root_privileges():
        opened = open_socket_group(Endpoint("127.0.0.1", free_port()), 1, 32_768, [])
    with socket.socket(fileno=opened.fds[0]) as member:
        assert member.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 65_536


def test_outgoing_connection_uses_listener_address():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as caller:
        StreamListener(1, TCP, Endpoint("127.0.0.7", 5060), server).bind_outgoing_socket(caller)
        caller.connect(server.getsockname())
        with server.accept()[0] as accepted:
            assert accepted.getpeername()[0] == "127.0.0.7"


def test_stream_listener_uses_advertised_address():
    public = Endpoint("203.0.113.5", 5070)
    for advertised, host in ((None, b"127.0.0.1:5060"), (public, b"203.0.113.5:5070")):
        endpoint = Endpoint("127.0.0.1", 5060, advertised)
        listener = StreamListener(1, WS, endpoint, None)  # type: ignore[arg-type]
        assert listener.address.transport == listener.advertised_address.transport == WS
        assert listener.address.hostport == b"127.0.0.1:5060"
        assert listener.advertised_address.hostport == host


@pytest.mark.parametrize(
    ("number", "message"),
    [
        (errno.EADDRINUSE, "udp x is already in use by another program."),
        (errno.EACCES, "udp x is a privileged port: grant CAP_NET_BIND_SERVICE or use a port above 1023."),
        (errno.ENODEV, "udp x cannot be bound: No such device."),
    ],
)
def test_bind_error_gives_readable_message(number, message):
    assert describe_bind_error("udp x", OSError(number, "")) == message


def test_port_in_use_gives_readable_error(group):
    endpoint = group.endpoint
    with pytest.raises(SocketError, match=rf"^udp {endpoint} is already in use by another program"):
        open_socket_group(endpoint, 1, 65_536, [])


def test_group_does_not_join_foreign_reuseport_socket():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        other.bind(("127.0.0.1", 0))
        with pytest.raises(SocketError, match="is already in use"):
            open_socket_group(Endpoint("127.0.0.1", other.getsockname()[1]), 2, 65_536, [])


# -------------------------------------------------------------------------------------------------
# Socket filters in a real kernel: they drop what the shedder would have dropped, nothing else.


SALT = 0xC0FFEE42
HALF = 32_768


def request(method: bytes, number: int, size: int = 400) -> bytes:
    head = b"%b sip:example.com SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK%d\r\n" % (method, number)
    return head.ljust(size, b"x")


@pytest.fixture
def sock() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        sock.bind(("127.0.0.1", 0))
        sock.setblocking(False)
        yield sock


def received_datagrams(sock: socket.socket, sent: list[bytes]) -> list[bytes]:
    """Send the datagrams in `sent` and return those that arrive."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        for data in sent:
            peer.sendto(data, sock.getsockname())
    results = []
    while True:
        try:
            results.append(sock.recv(65_536))
        except BlockingIOError:
            return results


def test_filter_drops_same_requests_as_shedder(sock):
    sent = [request(b"REGISTER", number, 256 + number % 200) for number in range(400)]
    attach_socket_filter(sock.fileno(), build_shedding_filter(SALT, HALF))
    results = received_datagrams(sock, sent)
    assert results == [data for data in sent if load_shedding_hash(data, SALT) >> 16 >= HALF]
    assert 100 < len(results) < 300
    attach_socket_filter(sock.fileno(), build_shedding_filter(SALT, 65_536))
    assert received_datagrams(sock, sent) == []
    detach_socket_filter(sock.fileno())
    detach_socket_filter(sock.fileno())
    assert received_datagrams(sock, sent) == sent


def test_filter_can_be_replaced_with_small_optmem_max():
    """Debian 12 allows a socket 20,480 bytes of options: enough for one filter, not for two."""
    script = f"""
import socket
from pathlib import Path
from {attach_socket_filter.__module__} import attach_socket_filter, build_shedding_filter
Path("/proc/sys/net/core/optmem_max").write_text("20480")
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ours:
    for below in range(3):
        attach_socket_filter(ours.fileno(), build_shedding_filter({SALT}, below))
"""
    run_in_network_namespace(script)


def run_in_network_namespace(script: str) -> None:
    unshare = ["unshare", "--map-root-user", "--net", sys.executable, "-c", script]
    done = subprocess.run(unshare, capture_output=True, text=True, check=False)
    if "unshare" in done.stderr:
        pytest.skip(f"no network namespaces here: {done.stderr}")
    assert done.returncode == 0, done.stderr


def test_filter_passes_everything_but_long_registers(sock):
    methods = (b"INVITE", b"OPTIONS", b"BYE", b"ACK", b"CANCEL", b"REGIS", b"REGISTRY", b"register")
    sent = [request(method, 1) for method in methods]
    sent += [b"SIP/2.0 200 OK\r\n".ljust(400), b"", b"\r\n", b"R", b"\0" * 400]
    sent += [request(b"REGISTER", number, 255) for number in range(20)]  # short ones
    attach_socket_filter(sock.fileno(), build_shedding_filter(SALT, 65_536))
    assert received_datagrams(sock, sent) == sent


class DropCountingSocket:
    """Fake worker socket whose drop count is set by the test."""

    def __init__(self, sock: socket.socket) -> None:
        self.fd = sock.fileno()
        self.dropped = 0

    def kernel_drop_count(self) -> int:
        return self.dropped


@pytest.fixture
def shedder() -> LoadShedder:
    return LoadShedder(OverloadRules(max_503s_per_s=1.0), SALT)


def overload(shedder: LoadShedder) -> None:
    """Overload the shedder until it drops most REGISTER refreshes without a response."""
    for number in range(100):
        shedder.decide_admission(REQUEST_KIND_REGISTER_REFRESH, 0)
        shedder.observe_queue_delay(1.0, 1.0, 1.0 + number * 0.05)
    assert shedder.hash_threshold_for_shedding(REQUEST_KIND_REGISTER_REFRESH) * shedder.silent_drop_fraction > HALF


def test_filters_are_attached_under_overload_and_removed_after(sock, shedder):
    sent = [request(b"REGISTER", number) for number in range(50)]
    # left behind by a killed worker
    attach_socket_filter(sock.fileno(), build_shedding_filter(SALT, 65_536))
    counting, reading = DropCountingSocket(sock), [[]]
    counters = ProcessTable.create(None, 1, measures.SHM_COLUMNS_FOR_ALL_METRICS).counters(0)
    log = RecordingLog()
    early = LoadSheddingSocketFilter(shedder, lambda: reading[-1], counters, log)  # type: ignore[arg-type]
    reading.append([counting])  # the worker serves from now on
    early.update_filters(100.0)
    assert received_datagrams(sock, sent) == sent
    counting.dropped = 7  # earlier drops
    overload(shedder)
    early.update_filters(100.05)  # too soon
    assert received_datagrams(sock, sent) == sent
    early.update_filters(100.2)
    below = int(shedder.hash_threshold_for_shedding(REQUEST_KIND_REGISTER_REFRESH) * shedder.silent_drop_fraction)
    assert received_datagrams(sock, sent) == [data for data in sent if load_shedding_hash(data, SALT) >> 16 >= below]
    counting.dropped += 50
    early.update_filters(100.3)
    assert counters.get(SHED_BY_KERNEL_FILTER) == shedder.shed_request_count == 50
    counting.dropped += 5
    early.remove_filters()
    assert received_datagrams(sock, sent) == sent
    assert counters.get(SHED_BY_KERNEL_FILTER) == 55
    counting.dropped += 5  # not filter drops: the buffer was full
    early.remove_filters()
    assert counters.get(SHED_BY_KERNEL_FILTER) == 55
    counting.fd = os.eventfd(0)  # a descriptor that accepts no filter
    early.update_filters(101.0), os.close(counting.fd)
    assert [(event[1], [*event[2]]) for event in log.events] == [("cannot attach overload filter", ["reason"])]


def test_filters_follow_easing_overload_and_count_drops_of_all_sockets(sock):
    sent, shedder = [request(b"REGISTER", number) for number in range(50)], SimpleNamespace()
    (shedder.hash_salt, shedder.hash_threshold_for_shedding, shedder.add_kernel_drops_to_shed_count) = (
        SALT,
        lambda kind: 65_536,
        int,
    )
    counters, reading = (ProcessTable.create(None, 1, measures.SHM_COLUMNS_FOR_ALL_METRICS).counters(0), [])
    early = LoadSheddingSocketFilter(shedder, lambda: reading, counters, RecordingLog())  # type: ignore[arg-type]
    reading += [DropCountingSocket(sock), DropCountingSocket(sock)]
    for now, shedder.silent_drop_fraction in ((1.0, 1.0), (2.0, 0.5)):
        early.update_filters(now)
        for counting in reading:
            counting.dropped += 3
    assert received_datagrams(sock, sent) == [data for data in sent if load_shedding_hash(data, SALT) >> 16 >= 32_768]
    reading.clear()  # other workers read them now
    early.update_filters(3.0)
    assert counters.get(SHED_BY_KERNEL_FILTER) == 6


def test_every_socket_gets_filter_and_loses_it_after_overload(sock):
    sent, results = [request(b"REGISTER", 1)], []
    shedder: Any = SimpleNamespace(
        hash_salt=SALT, hash_threshold_for_shedding=lambda kind: 65_536, add_kernel_drops_to_shed_count=int
    )
    counters = ProcessTable.create(None, 1, measures.SHM_COLUMNS_FOR_ALL_METRICS).counters(0)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as first:
        reading: Any = [DropCountingSocket(first), DropCountingSocket(sock)]
        early = LoadSheddingSocketFilter(shedder, lambda: reading, counters, RecordingLog())  # type: ignore[arg-type]
        for now, shedder.silent_drop_fraction in ((1.0, 1.0), (2.0, 0.0)):
            early.update_filters(now)
            results.append(received_datagrams(sock, sent))
    assert results == [[], sent]


def test_socket_filter_does_not_close_descriptors(sock, shedder):
    counters = ProcessTable.create(None, 1, measures.SHM_COLUMNS_FOR_ALL_METRICS).counters(0)
    early = LoadSheddingSocketFilter(shedder, lambda: [DropCountingSocket(sock)], counters, RecordingLog())  # type: ignore
    del early
    assert os.fstat(sock.fileno())


def test_reload_creates_configured_sockets_and_releases_unused_ones():
    endpoint = Endpoint("127.0.0.1", free_port())
    settings = {"listen": {"receive_buffer": 65_536}, "workers": {"inbox_bytes": 262_144}}
    files: list[tuple[int, int]] = []
    forgotten: list[str] = []
    resources: Any = SupervisorResources.__new__(SupervisorResources)
    resources.config, resources.reuseport_groups_by_endpoint = Config.model_validate(settings), {}
    resources.tables = SimpleNamespace(prepare_worker_slot=lambda index, _, size: files.append((index, size)))
    resources.systemd_notifier = SimpleNamespace(remove_stored_fds=forgotten.append)
    resources.open_worker_sockets_and_files([endpoint], [3, 4])
    group = resources.reuseport_groups_by_endpoint[endpoint]
    assert (len(group.fds), group.receive_buffer_bytes) == (2, 65_536)
    assert files == [(3, 262_144), (4, 262_144)]
    resources.open_worker_sockets_and_files([endpoint], [5, 6, 7])
    assert (resources.reuseport_groups_by_endpoint, len(group.fds)) == ({endpoint: group}, 3)
    resources.close_unused_sockets({endpoint})
    assert len(group.fds) == 2, "the third socket was for an aborted reload"
    resources.close_unused_sockets(set())
    assert (resources.reuseport_groups_by_endpoint, group.fds, len(forgotten)) == ({}, [], 1)


def test_overload_start_and_end_are_logged_once(log, lines):
    counted: list[tuple[int, int]] = []
    shedder: Any = SimpleNamespace(shed_fraction=0.0, standing_queue_delay_s=0.2496)
    counters: Any = SimpleNamespace(add=lambda column, n: counted.append((column, n)))
    watch = OverloadLogger(shedder, counters, log)
    for shedder.shed_fraction in (0.0, 0.4, 0.0, 0.6, *[0.0] * (OVERLOAD_ENDS_AFTER_NO_SHEDDING_S + 3)):
        watch.log_overload_start_or_end()
    started, ended = lines
    assert "overloaded delay_ms=250 turned_away=40%" in started
    assert "overload ended seconds=3" in ended
    assert counted == [(OVERLOAD_EPISODES, 1)]
    for shedder.shed_fraction in (0.4, *[0.0] * OVERLOAD_ENDS_AFTER_NO_SHEDDING_S):
        assert "overload ended seconds=1" not in lines[-1]
        watch.log_overload_start_or_end()
    assert "overload ended seconds=1" in lines[-1]


def test_connections_use_tcp_keepalive_to_detect_dead_peers():
    """Accepted connections inherit the listener's options."""
    expected = {
        socket.TCP_NODELAY: 1,
        socket.TCP_KEEPIDLE: TCP_KEEPALIVE_IDLE_S,
        socket.TCP_KEEPINTVL: TCP_KEEPALIVE_INTERVAL_S,
        socket.TCP_KEEPCNT: TCP_KEEPALIVE_PROBES,
        socket.TCP_USER_TIMEOUT: TCP_USER_TIMEOUT_MS,
    }
    with open_listening_socket(TCP, Endpoint("127.0.0.1", 0)) as listener:
        phone = socket.create_connection(listener.getsockname())
        listener.setblocking(True)
        with phone, listener.accept()[0] as accepted:
            options = {option: accepted.getsockopt(socket.IPPROTO_TCP, option) for option in expected}
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
    assert options == expected
    with socket.socket() as sock:  # outgoing connections get the same options
        StreamListener(1, TCP, Endpoint("127.0.0.1", 5060), listener).bind_outgoing_socket(sock)
        assert {option: sock.getsockopt(socket.IPPROTO_TCP, option) for option in expected} == expected
        assert sock.getsockname()[1] == 0, "no port is bound yet, so one port can serve many peers"


def test_stream_port_is_reusable_but_cannot_be_bound_twice():
    with open_listening_socket(WS, Endpoint("127.0.0.1", 0)) as listener:
        assert listener.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)
        endpoint = Endpoint(*listener.getsockname())
        with pytest.raises(SocketError, match=rf"^ws {endpoint} is already in use by another program"):
            open_listening_socket(WS, endpoint)


def test_kernel_name_pads_port_to_four_hex_digits():
    assert format_proc_net_address(Endpoint("127.0.0.1", 443)) == "0100007F:01BB"


def test_each_listener_of_streams_has_a_number_of_its_own():
    listen = {name: [f"127.0.0.{n}:{free_tcp_port()}"] for n, name in ((1, "ws"), (2, "tcp"))}
    listeners = open_stream_listeners(Config.model_validate({"listen": listen}))
    for listener in listeners:
        listener.sock.close()
    assert [(listener.listener_id - FIRST_STREAM_LISTENER_ID, listener.transport) for listener in listeners] == [
        (0, TCP),
        (1, WS),
    ]
