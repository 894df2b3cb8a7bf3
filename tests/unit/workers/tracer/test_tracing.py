"""Tests for SIP tracing: copying messages from a worker to a HEP collector or the console."""

from __future__ import annotations

import copy
import socket
import time
from types import SimpleNamespace
from typing import Any, Self

import pytest

from loadtests.machine.ports import find_free_port
from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES, TLS
from proxy.limits import bounds
from proxy.limits.counters import MESSAGES_TRACED, TRACED_MESSAGES_LOST
from proxy.shm.inbox import InterProcessQueue
from proxy.sip.address import Address, address_with_transport, parse_address
from proxy.tracing.message_store import TracedMessageStore
from proxy.tracing.selection import TraceSelector
from proxy.tracing.traces import (
    CONFIG_FILE_TRACE_NAME,
    OUTGOING_MESSAGE_FLAG,
    STATUS_PAGE_AS_TRACE_DESTINATION,
    Trace,
    decode_traces,
    encode_traces,
)
from tests.support.calls.call_messages import invite
from tests.support.sip import hep
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.child_fixtures import is_readable
from workers.runtime.child import ConfigReloadApplier
from workers.runtime.internal_messages import InternalMessage
from workers.settings.tracing import TraceSettings
from workers.tables.runtime_dir import TRACED_MESSAGES_FILE
from workers.tracer.collectors import MAX_BUFFERED_BYTES, RECONNECT_INTERVAL_S, create_trace_collector
from workers.tracer.process import (
    IDLE_SLEEP_MS,
    MESSAGE_BATCH_INTERVAL_MS,
    MESSAGES_PER_BATCH,
    TRACE_MASK_BIT_COUNT,
    Tracer,
)
from workers.tracer.trace_store import TracedMessageRecorder
from workers.udp.trace_tap import TraceTap
from workers.udp.tracing import SipTraceController
from workers.udp.traffic import TrafficStats

SERVER, PHONE = parse_address(b"192.0.2.1", 5060), parse_address(b"192.0.2.2", 5062)
BY_TLS = address_with_transport(PHONE, TLS, 7)
TIMESTAMP_NS = 1_766_300_000_123_456_789
BYE = b"BYE sip:a SIP/2.0\r\nCall-ID: 1\r\n\r\n"


def tap_of(context, ring: InterProcessQueue) -> TraceTap:
    selection = TraceSelector([Trace(2, "all", "udp:127.0.0.1:9")])
    return TraceTap(ring, selection, (SERVER.sockaddr,), context.tables.process_table.counters(3))


def test_received_and_sent_messages_are_copied_in_order(context):
    ring = context.tables.tracer_inbox
    tap = tap_of(context, ring)
    phone = PHONE.sockaddr
    tap.trace_received(
        [
            (0, phone, TIMESTAMP_NS, BYE),
            (0, phone, TIMESTAMP_NS, b"\r\n\r\n"),
            (0, phone, TIMESTAMP_NS, b"ACK" + BYE[3:]),
            (0, phone, TIMESTAMP_NS, b""),
            (0, phone, 0, BYE),  # another worker has already seen it
            (LISTENER_ID_FOR_IPC_MESSAGES, b"", TIMESTAMP_NS, b"BYE"),
        ]
    )
    tap.trace_sent([(b"\r\n", PHONE, 0, None), (b"ACK" + BYE[3:], BY_TLS, 0, None)])
    copies = ring.pop_batch(10)
    expected_addresses = [(4, SERVER.sockaddr + phone)] * 2 + [
        (4 | OUTGOING_MESSAGE_FLAG, SERVER.sockaddr + BY_TLS.sockaddr)
    ]
    assert [(expected, addresses) for expected, addresses, _, _ in copies] == expected_addresses
    times = [timestamp for _, _, timestamp, _ in copies]
    assert times[:2] == [TIMESTAMP_NS, TIMESTAMP_NS + 1_000]
    # a response timestamped before its request
    tap.trace_received([(0, phone, times[2] - 500, BYE)])
    assert ring.pop_batch(1)[0][2] == times[2] + 1_000
    tap.trace_received([(0, phone, times[2] - 10**9, BYE)])  # after the clock was set back
    assert ring.pop_batch(1)[0][2] == times[2] - 10**9


def test_unmatched_message_does_not_hide_later_ones_in_batch(context):
    ring, traffic = (context.tables.tracer_inbox, TrafficStats(context.tables.process_table.counters(3)))
    selection = TraceSelector([Trace(2, "one", STATUS_PAGE_AS_TRACE_DESTINATION, caller="alice")])
    traffic.sip_trace_tap = TraceTap(ring, selection, (PHONE.sockaddr, SERVER.sockaddr), traffic.counters)
    expected = invite().data
    others = expected.replace(b"alice", b"carol").replace(b"call-1", b"call-2")
    traffic.count_received([(1, PHONE.sockaddr, TIMESTAMP_NS, data) for data in (others, expected)])
    traffic.count_sent([(data, PHONE, 1, None) for data in (others, expected)])
    addresses = SERVER.sockaddr + PHONE.sockaddr
    assert [(entry[1], entry[3]) for entry in ring.pop_batch(9)] == [(addresses, expected)] * 2


def test_full_ring_drops_copies_without_blocking(context):
    tap = tap_of(context, InterProcessQueue.create(None, 4_096))
    tap.trace_received([(0, PHONE.sockaddr, TIMESTAMP_NS, BYE * 20)] * 10)
    dropped = tap.counters.get(TRACED_MESSAGES_LOST)
    assert 0 < dropped == 10 - len(tap.tracer_inbox.pop_batch(10)) < 10
    tap.trace_received([(0, PHONE.sockaddr, TIMESTAMP_NS, BYE * 20)] * 10)
    dropped = tap.counters.get(TRACED_MESSAGES_LOST)
    tap.trace_sent([(BYE * 20, PHONE, 0, None)] * 10)
    assert tap.counters.get(TRACED_MESSAGES_LOST) == dropped + 10


def test_worker_follows_current_traces(context):
    """A call that matched earlier is still traced after another trace is added."""
    traces, seen = context.tables.traces, []
    worker: Any = SimpleNamespace(internal_message_handlers={}, features={})
    traffic = TrafficStats(context.tables.process_table.counters(3))
    worker.server_identity = SimpleNamespace(listeners=[SERVER])
    follower = SipTraceController(context, worker, traffic)
    first = (
        b"INVITE sip:b@b SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.2;branch=z9hG4bK1\r\nCall-ID: 1\r\n"
        b"From: <sip:alice@a>;tag=1\r\nTo: <sip:b@b>\r\nCSeq: 1 INVITE\r\n\r\n"
    )
    alice, all_of_it = (
        Trace(1, "alice", STATUS_PAGE_AS_TRACE_DESTINATION, caller="alice"),
        Trace(2, "all", STATUS_PAGE_AS_TRACE_DESTINATION),
    )
    for expected, data in (([], first), ([alice], first), ([alice, all_of_it], BYE), ([], BYE)):
        traces.write(encode_traces(expected))
        worker.internal_message_handlers[InternalMessage.TRACES_CHANGED](b"")
        traffic.count_received([(0, PHONE.sockaddr, TIMESTAMP_NS, data)])
        seen.append([copy[0] for copy in context.tables.tracer_inbox.pop_batch(9)])
    assert seen == [[], [1 << 1], [1 << 1 | 1 << 2], []]
    traces.write(encode_traces([all_of_it]))
    v6 = parse_address(b"2001:db8::1", 5060)
    for listener, address in ((SERVER, SERVER), (v6, v6), (address_with_transport(SERVER, TLS), SERVER)):
        worker.server_identity = SimpleNamespace(listeners=[PHONE, listener])  # as after a reload
        follower.apply_active_traces()
        tap = traffic.sip_trace_tap
        follower.apply_active_traces()
        assert traffic.sip_trace_tap is tap, "nothing has changed since"
        traffic.count_received([(1, PHONE.sockaddr, TIMESTAMP_NS, BYE)])
        ((_, addresses, _, _),) = context.tables.tracer_inbox.pop_batch(9)
        assert addresses == address.sockaddr + PHONE.sockaddr


class World:
    """Tracer with helpers to send it commands."""

    def __init__(self, context) -> None:
        self.context = context
        self.tracer = Tracer(context)
        self.now = time.monotonic()  # time of the iteration in which a command is processed

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for collector in self.tracer._collectors.values():
            collector.close()

    def command(self, order: bytes) -> list[Trace]:
        ring = self.context.tables.tracer_inbox
        ring.push(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, order)
        self.tracer.run_iteration(self.now, 1_000_000)
        return decode_traces(self.context.tables.traces.read())

    def tap(self, own: Address) -> TraceTap:
        """Return a worker's tap for the current traces."""
        traces, counters = (decode_traces(self.context.tables.traces.read()), self.context.tables.process_table)
        ring = self.context.tables.tracer_inbox
        return TraceTap(ring, TraceSelector(traces), (own.sockaddr,), counters.counters(3))

    def begin(self, name: str, collector: str, ends_at: int = 2_000) -> list[Trace]:
        text = '{"begin":{"name":"%s","collector":"%s","ends_at":%d}}'
        return self.command((text % (name, collector, ends_at)).encode())


@pytest.mark.parametrize("where", ["udp:127.0.0.1:9", STATUS_PAGE_AS_TRACE_DESTINATION])
def test_traces_begin_and_end(context, lines, where):
    with World(context) as world:
        context.tables.inbox(0).pop_batch(9)
        assert [trace.number for trace in world.begin("one", where)] == [1]
        messages = [data for *_, data in context.tables.inbox(0).pop_batch(9)]
        assert messages == [bytes((InternalMessage.TRACES_CHANGED,))], "the worker is notified at once"
        for number in range(bounds.MAX_CONCURRENT_SIP_TRACES + 3):
            traces = world.begin(f"more {number}", where)
        assert len(traces) == bounds.MAX_CONCURRENT_SIP_TRACES
        assert len(world.command(b'{"end":"one"}')) == bounds.MAX_CONCURRENT_SIP_TRACES - 1
        # a restarted tracer continues the traces that need no connection
        with World(context) as successor:
            assert decode_traces(context.tables.traces.read()) == traces[1:]
            successor.tracer.run_iteration(0.0, 2_000_000)
        assert decode_traces(context.tables.traces.read()) == []
    assert "time limit reached" in lines[-1]


@pytest.mark.parametrize(
    ("own", "phone", "protocol"),
    [
        (SERVER, PHONE, 17),
        (SERVER, BY_TLS, 6),
        (parse_address(b"2001:db8::1", 5060), parse_address(b"2001:db8::2", 5062), 17),
    ],
)
def test_copy_has_source_and_destination_but_no_credentials(context, own, phone, protocol):
    credentials = BYE.replace(b"\r\n\r\n", b"\r\nAuthorization: Digest a\r\n\r\n")
    ends = [phone.hostport, own.hostport]
    context.config = with_setting(context.config, "node", "id", 12)
    with hep.Collector("udp", 5.0) as collector, World(context) as world:
        for name, where in (
            ("a", STATUS_PAGE_AS_TRACE_DESTINATION),
            ("b", f"udp:127.0.0.1:{collector.port}"),
            ("c", STATUS_PAGE_AS_TRACE_DESTINATION),
        ):
            world.begin(name, where)
        tap = world.tap(own)
        tap.trace_received([(0, phone.sockaddr, TIMESTAMP_NS, credentials)])
        tap.trace_sent([(BYE, phone, 0, None)])
        assert world.tracer.run_iteration(0.0, 1_000_000) == MESSAGE_BATCH_INTERVAL_MS
        sent, received = collector.wait_for_line("BYE", 2)
    source, to = (endpoint.decode().replace("[", "").replace("]", "") for endpoint in ends)
    redacted = credentials.replace(b"Digest a", b"left out")
    assert sent == hep.CapturedMessage(f"{source} -> {to}", protocol, 1_766_300_000.123456, 12, "1", redacted)
    assert received.direction == f"{to} -> {source}"
    traced_messages = TracedMessageStore.open_shared(
        str(context.config.node.runtime_dir / TRACED_MESSAGES_FILE)
    ).messages_for_call(b"1", 9)
    assert traced_messages[0] == (TIMESTAMP_NS // 1_000, *ends, b"1", redacted)
    assert [message[1:3] for message in traced_messages] == [(*ends,), (*ends[::-1],)]
    assert context.tables.process_table.counters(context.process_table_row).get(MESSAGES_TRACED) == 2


def test_configured_trace_never_expires(context):
    """Copies that no collector receives are counted."""
    with World(context) as world:
        world.begin("for ever", f"udp:127.0.0.1:{find_free_port()}", ends_at=0)
        world.tap(SERVER).trace_received([(0, PHONE.sockaddr, TIMESTAMP_NS, BYE)] * 3)
        world.tracer.run_iteration(0.0, 9_000_000), world.tracer.run_iteration(0.0, 9_000_000)
        assert [trace.name for trace in decode_traces(context.tables.traces.read())] == ["for ever"]
        assert context.tables.process_table.counter_total(TRACED_MESSAGES_LOST) == 2
        world.tap(SERVER).trace_received([(0, PHONE.sockaddr, TIMESTAMP_NS, BYE)] * MESSAGES_PER_BATCH)
        iterations = [world.tracer.run_iteration(0.0, 9_000_000) for _ in range(2)]
        assert iterations == [0, MESSAGE_BATCH_INTERVAL_MS], "no sleep after a full batch"


@pytest.mark.parametrize(("hours", "expected"), [(2, [2, 0, 0]), (48, [2, 2, 0]), (0, [])])
def test_traced_messages_are_kept_as_long_as_the_history(context, hours, expected):
    context.config = with_setting(context.config, "control", "history_hours", hours)
    memory, path = (TracedMessageRecorder(context), context.config.node.runtime_dir / TRACED_MESSAGES_FILE)
    now, results = 1_766_300_000, []
    for message in (BYE, BYE.replace(b"sip:a", b"sip:" + b"a" * 5_000)):
        memory.store_message(PHONE.sockaddr, SERVER.sockaddr, now * 1_000_000, message)
    for later in (3_600, 25 * 3_600, 49 * 3_600) if path.exists() else ():
        memory.delete_expired_messages(float(later), now + later)
        results.append(len(TracedMessageStore.open_shared(str(path)).messages_for_call(b"1", 9)))
    assert results == expected


def test_disabling_history_stops_storing_traced_messages(context):
    memory, path = (TracedMessageRecorder(context), context.config.node.runtime_dir / TRACED_MESSAGES_FILE)
    for iteration, (hours, is_kept) in enumerate(((24, True), (0, False), (24, True))):
        context.config = with_setting(context.config, "control", "history_hours", hours)
        memory.delete_expired_messages(100.0 * iteration, 1_766_300_000)
        memory.store_message(PHONE.sockaddr, SERVER.sockaddr, 1_766_300_000_000_000, BYE)
        assert path.exists() == is_kept
    assert path.stat().st_size >= 16_000_000


@pytest.mark.parametrize(("is_held", "expected", "logged_count"), [(True, [0, 0, 1], 2), (False, [1, 1, 1], 1)])
def test_unavailable_message_file_is_retried(context, lines, is_held, expected, logged_count):
    """A previous tracer may still hold the file; a corrupt file is discarded."""
    path, results = context.config.node.runtime_dir / TRACED_MESSAGES_FILE, []
    TracedMessageStore.create(str(path), 0).close()
    before = TracedMessageStore.open_exclusive(str(path))
    if not is_held:
        before.close(), path.write_bytes(b"half of it")
    memory = TracedMessageRecorder(context)
    for now in (1.0, 5.0, 11.0):
        memory.delete_expired_messages(now, 1_766_300_000)
        memory.store_message(PHONE.sockaddr, SERVER.sockaddr, TIMESTAMP_NS // 1_000, BYE)
        results.append(memory._file is not None)
        before.close()
    assert (results, sum(f'cannot store traced messages reason="{path}' in line for line in lines)) == (
        expected,
        logged_count,
    )


def test_reload_changes_collector_of_configured_trace(context):
    def traced() -> list[tuple[str, str]]:
        return [(trace.name, trace.collector) for trace in decode_traces(context.tables.traces.read())]

    with World(context) as world:
        for expected in ("udp:127.0.0.1:9", "udp:127.0.0.1:10", None, "udp:127.0.0.1:9"):
            candidate = copy.copy(context)
            candidate.config = context.config.model_copy(update={"trace": TraceSettings(hep=expected)})
            commit, context.config = context.reload_prepare_callback(candidate), candidate.config
            commit()
            assert traced() == ([(CONFIG_FILE_TRACE_NAME, expected)] if expected else [])
        world.command(b'{"on":false}')
        assert traced() == []
        world.command(b'{"on":true}')
        assert len(traced()) == 1
        world.command(b'{"on":false}')
        context.reload_prepare_callback(context)()
        assert len(traced()) == 1, "the configuration file re-enables the trace"


@pytest.mark.parametrize(
    ("commands", "reloads", "is_on"),
    [([], False, True), ([b"false"], False, False), ([b"false", b"true"], False, True), ([b"false"], True, True)],
)
def test_disabled_trace_stays_disabled_after_tracer_crash(context, commands, reloads, is_on):
    """A reload while no tracer is running enables it again."""
    context.config = with_setting(context.config, "trace", "hep", "udp:127.0.0.1:9")
    with World(context) as world:
        for order in commands:
            world.command(b'{"on":%b}' % order)
    (
        context.config_reload_state.ask_processes_to_prepare_reload(),
        context.config_reload_state.commit_or_abort_reload(should_commit=reloads),
    )
    for _ in range(2):
        # as at the start of every process
        ConfigReloadApplier(context.config_reload_state, context.process_table_row)
        with World(context):
            assert len(decode_traces(context.tables.traces.read())) == is_on


@pytest.mark.parametrize("is_requested", [True, False])
def test_collector_connection_is_closed_when_trace_ends(context, is_requested):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"tcp:127.0.0.1:{listener.getsockname()[1]}"
        context.config = with_setting(context.config, "trace", "hep", None if is_requested else url)
        with World(context) as world:
            world.begin("one", url if is_requested else STATUS_PAGE_AS_TRACE_DESTINATION)
            collector, *_ = world.tracer._collectors.values()
            with listener.accept()[0] as connection:
                context.reload_prepare_callback(context)()  # a reload leaves it connected
                world.command(b'{"end":"one"}' if is_requested else b'{"on":false}')
                assert (collector.sock, connection.recv(9)) == (None, b"")


def test_a_new_trace_gets_no_messages_of_one_that_has_just_ended(context):
    numbers = []
    with World(context) as world:
        world.begin("stays", STATUS_PAGE_AS_TRACE_DESTINATION)
        for _ in range(TRACE_MASK_BIT_COUNT + 1):
            numbers.append(world.begin("goes", STATUS_PAGE_AS_TRACE_DESTINATION)[1].number)
            world.command(b'{"end":"goes"}')
        world.begin("last", STATUS_PAGE_AS_TRACE_DESTINATION)
    assert numbers == [*range(2, TRACE_MASK_BIT_COUNT + 1), 2, 3]
    assert World(context).begin("of a successor", STATUS_PAGE_AS_TRACE_DESTINATION)[2].number == 5


def test_copy_goes_to_matching_traces_and_expires(context, lines):
    addresses, path = (SERVER.sockaddr + PHONE.sockaddr, context.config.node.runtime_dir / TRACED_MESSAGES_FILE)
    with socket.create_server(("127.0.0.1", 0)) as listener, World(context) as world:
        collector_uri = f"tcp:127.0.0.1:{listener.getsockname()[1]}"
        world.begin("one", STATUS_PAGE_AS_TRACE_DESTINATION), world.begin("two", collector_uri)
        assert f"trace started name=two collector={collector_uri}" in lines[-1]
        for bit in (1, 3):
            context.tables.tracer_inbox.push(1 << bit, addresses, 1_000_000_000_000, BYE)
        with listener.accept()[0] as two:
            world.command(b'{"end":"someone"}')
            with World(context):  # a restarted tracer does not have this connection
                assert [trace.name for trace in decode_traces(context.tables.traces.read())] == ["one"]
            world.command(b'{"end":"two"}')
            assert 'trace ended name=two reason="stopped by command"' in lines[-1]
            assert (two.recv(9), context.tables.process_table.counter_total(MESSAGES_TRACED)) == (b"", 1)
        for wall_ms, expected in ((1_100_000, 1), (9_000_000_000, 0)):
            wait_ms = world.tracer.run_iteration(time.monotonic() + wall_ms, wall_ms)
            assert len(TracedMessageStore.open_shared(str(path)).messages_for_call(b"1", 9)) == expected
        assert wait_ms == IDLE_SLEEP_MS


def test_buffer_for_stalled_collector_is_limited(context):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        collector = create_trace_collector(Trace(0, "hep", f"tcp:127.0.0.1:{listener.getsockname()[1]}"), 0.0)
        packet = bytes(60_000)
        for iteration in range(400):
            collector.send(packet), collector.send(packet)
            collector.poll(iteration / 10)
        assert collector.dropped_packet_count > 0
        assert not collector.trace_end_reason  # a configured trace does not end
        listener.accept()[0].close()
        lost = collector.dropped_packet_count + collector.unsent_packet_count
        collector.poll(50.0)
        assert (collector.dropped_packet_count, collector.next_connect_at) == (lost, 50.0 + RECONNECT_INTERVAL_S)
        assert (collector.buffered_bytes, collector.remainder_of_partial_write) == (
            sum(map(len, collector.queued_packets)),
            b"",
        )
        collector.dropped_packet_count = 0
        for _ in range(MAX_BUFFERED_BYTES // len(packet) + 1):
            collector.send(packet)
        lost = collector.dropped_packet_count
        collector.send(packet)
        assert collector.dropped_packet_count == lost + 1 > 1
        collector.close()


def test_unsent_packets_count_as_lost_when_collector_disconnects():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8_192)
        collector = create_trace_collector(Trace(0, "hep", f"tcp:127.0.0.1:{listener.getsockname()[1]}"), 0.0)
        while not collector.is_connected:
            collector.poll(0.0)
        collector.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8_192)
        for _ in range(3):
            collector.send(bytes(500_000))
        collector.poll(0.1)
        assert (collector.is_connected, collector.dropped_packet_count) == (True, 0), "the collector is only slow"
        listener.accept()[0].close()
        assert is_readable(collector.sock, 20_000)
        collector.poll(0.2)
        assert (collector.dropped_packet_count, collector.buffered_bytes) == (3, 0)


def test_reconnected_collector_gets_each_packet_once():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, received = f"tcp:127.0.0.1:{listener.getsockname()[1]}", []
        collector = create_trace_collector(Trace(0, "hep", url), 0.0)
        for now in (0.0, 1.0 + RECONNECT_INTERVAL_S):
            for number in (b"1", b"2", b"3"):
                collector.send(number)
                collector.poll(now + int(number) / 10)
            with listener.accept()[0] as connection:
                collector.poll(now + 0.4)
                received.append(connection.recv(99, socket.MSG_DONTWAIT))
            collector.poll(now + 1.0)
        assert (received, collector.dropped_packet_count, collector.buffered_bytes) == ([b"123"] * 2, 0, 0)
        assert not collector.trace_end_reason, "the configured collector is retried indefinitely"


def test_slow_collector_gets_remaining_data_and_may_then_disconnect():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8_192)
        url = f"tcp:127.0.0.1:{listener.getsockname()[1]}"
        collector = create_trace_collector(Trace(1, "x", url, ends_at=9), 0.0)
        while not collector.is_connected:
            collector.poll(0.0)
        collector.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8_192)
        collector.send(bytes(100_000)), collector.send(bytes(MAX_BUFFERED_BYTES - 99_999))
        with listener.accept()[0] as connection:
            left, iterations = 100_000, 0
            while left and (iterations := iterations + 1) < 2_000:
                collector.poll(0.1)
                left -= len(connection.recv(left)) if is_readable(connection, 5) else 0
        assert is_readable(collector.sock, 20_000)
        collector.poll(0.2)
        assert (left, collector.dropped_packet_count, collector.trace_end_reason) == (
            0,
            1,
            "the collector closed the connection",
        )


@pytest.mark.parametrize(("ends_at", "ended"), [(0, ""), (9, "the collector is not listening")])
def test_only_requested_trace_ends_when_collector_is_not_listening(ends_at, ended):
    """The configured collector may come back."""
    collector = create_trace_collector(Trace(1, "x", f"udp:127.0.0.1:{find_free_port()}", ends_at=ends_at), 0.0)
    for _ in range(3):
        collector.send(BYE)
    assert collector.trace_end_reason == ended
    assert collector.dropped_packet_count >= 2
    collector.dropped_packet_count, collector.trace_end_reason = 0, ""
    collector.send(bytes(70_000))  # more than a datagram holds
    assert (collector.dropped_packet_count, collector.trace_end_reason) == (1, "")
    collector.close()


def test_initially_unreachable_collector_gets_later_packets():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as collector_socket:
        collector_socket.bind(("127.0.0.1", 0))
        # rejected locally
        collector = create_trace_collector(Trace(0, "hep", "udp:127.255.255.255:9"), 0.0)
        collector.send(b"first")
        collector.address = collector_socket.getsockname()
        collector.send(b"second"), collector.close()
        assert (collector.dropped_packet_count, collector_socket.recv(9, socket.MSG_DONTWAIT)) == (1, b"second")


def test_requested_trace_allows_five_seconds_for_collector_to_listen():
    """The collector ends the trace by closing the connection."""
    port = find_free_port()
    requester = create_trace_collector(Trace(1, "x", f"tcp:127.0.0.1:{port}", ends_at=9), 0.0)
    for now, ended in ((0.0, ""), (4.9, ""), (5.0, "Connection refused")):
        while requester.next_connect_at <= now:
            requester.poll(now)
        assert requester.trace_end_reason == ended
    requester.trace_end_reason = ""
    with socket.create_server(("127.0.0.1", port)) as listener:
        requester.poll(5.09)
        assert requester.sock is None, "it reconnects ten times a second"
        while not requester.is_connected:
            requester.poll(5.1)
        with listener.accept()[0] as panel:
            panel.send(b"it may speak"), requester.poll(5.2)
            assert not requester.trace_end_reason
        requester.poll(5.3)
        assert requester.trace_end_reason == "the collector closed the connection"


def test_trace_without_listener_ends_after_five_seconds(context, lines):
    with World(context) as world:
        world.now = 500.0
        world.begin("one", f"tcp:127.0.0.1:{find_free_port()}")
        while world.command(b'{"end":"someone"}') and world.now < 2_000:
            world.now += 0.25
    assert (world.now >= 505, 'reason="Connection refused"' in lines[-1]) == (True, True)


def test_collector_may_have_ipv4_or_ipv6_address():
    """The addresses are documentation addresses, and no connection is made."""
    for host, family in (("192.0.2.1", socket.AF_INET), ("[2001:db8::1]", socket.AF_INET6)):
        for transport, kind in (("udp", socket.SOCK_DGRAM), ("tcp", socket.SOCK_STREAM)):
            collector = create_trace_collector(Trace(1, "x", f"{transport}:{host}:9060"), 0.0)
            with collector._create_socket() as sock:
                assert (*collector.address, sock.family, sock.type) == (host.strip("[]"), 9060, family, kind)
