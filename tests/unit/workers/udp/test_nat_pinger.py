"""Tests for how NAT keepalive pings are divided among workers that come and go."""

from __future__ import annotations

import socket
from array import array
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.core.local_names import ServerIdentity
from proxy.limits.counters import DATAGRAMS_DROPPED_AFTER_WORKER_STALL, DATAGRAMS_DROPPED_BY_KERNEL, SENT_DATAGRAMS
from proxy.limits.measures import BASE_COLUMN_OF_RESPONSES_RECEIVED, LOWEST_SIP_STATUS_CODE
from proxy.registrar.nat_pings import parse_ping_response
from proxy.registrar.ping_counts import PingResponses
from proxy.shm.worker_table import WorkerCommand
from tests.support.calls.world import World, address
from tests.support.workers.changed_settings import with_setting
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage
from workers.settings.registrar_rules import build_registrar_rules
from workers.udp import nat_pinger
from workers.udp.datagrams import DatagramSocket
from workers.udp.nat_pinger import PING_RESPONSES_PER_IPC_MESSAGE, NatPinger
from workers.udp.revision import build_server_identity
from workers.udp.trace_tap import TraceTap
from workers.udp.traffic import TrafficStats

INTERVAL = 30
PHONES = 40
REGISTER = (
    b"REGISTER sip:example.com SIP/2.0\r\nVia: SIP/2.0/UDP 192.168.1.5;branch=z9hG4bK%d\r\n"
    b"From: <sip:u%d@example.com>;tag=1\r\nTo: <sip:u%d@example.com>\r\nCall-ID: %d\r\n"
    b"CSeq: 1 REGISTER\r\nContact: <sip:u%d@192.168.1.5>\r\nMax-Forwards: 70\r\n\r\n"
)


class Harness:
    """Phones behind one NAT and the pinger of worker 0 of two."""

    def __init__(self, context: ChildProcessContext, world: World, nat: str = "198.51.100.7:5060") -> None:
        context.index, context.process_table_row = 0, 3
        self.context, self.world = context, world
        for n in range(PHONES):
            self.world.deliver(REGISTER % (n, n, n, n, n), address(nat))
        self.traffic = TrafficStats(world.counters)
        loop: Any = SimpleNamespace(
            call_dispatcher=SimpleNamespace(received_keepalive_responses=None),
            traffic_stats=self.traffic,
            socket_by_listener={},
        )
        self.loop, self.dispatch, loop.background_steps = loop, loop.call_dispatcher, {}
        self.pinger = NatPinger(context, world.worker, loop)

    def pinged(self, seconds: int = INTERVAL) -> int:
        """Advance time by `seconds` and return the number of pings sent."""
        bursts = []
        for _ in range(5 * seconds):
            self.world.now += 0.2
            self.world.sync_clock()
            self.pinger.tick(self.world.now)
            bursts.append(self.world.collect_sent_messages())
            while step := self.loop.background_steps.get(self.pinger):
                if not step():
                    self.loop.background_steps.clear()
                bursts.append(self.world.collect_sent_messages())
        results, self.largest_burst = [ping for burst in bursts for ping in burst], max(map(len, bursts))
        self.responses = [result.data.replace(b"OPTIONS", b"SIP/2.0 200 OK", 1) for result in results]
        self.listeners = {result.listener for result in results}
        self.keepalive_responses = [parse_ping_response(response, len(response)) for response in self.responses]
        return len(results)


@pytest.fixture
def harness(context: ChildProcessContext, tmp_path_factory: pytest.TempPathFactory) -> Harness:
    return Harness(context, World(tmp_path_factory.mktemp("world")))


def test_worker_pings_its_share_until_it_has_handed_over(harness):
    worker_table = harness.context.tables.worker_table
    harness.pinged()
    assert 0 < harness.pinged() < PHONES
    worker_table.set_command(1, WorkerCommand.NO_WORKER)
    worker_table.increment_command_number()
    harness.pinged()  # in this round the other worker's phones may be pinged twice
    assert harness.pinged() == PHONES
    worker_table.set_command(0, WorkerCommand.NO_WORKER)
    worker_table.increment_command_number()
    assert harness.pinged() == 0


def test_two_workers_ping_each_phone_once_between_them(harness):
    results = []
    for harness.context.index in (0, 1):
        harness.pinged()
        results.append(harness.pinged())
    assert (sum(results), 0 in results) == (PHONES, False)


def test_sole_worker_pings_all_phones_with_current_listeners_and_rules(harness):
    tables, worker, harness.context.index = harness.context.tables, harness.world.worker, 1
    tables.worker_table.set_command(0, WorkerCommand.NO_WORKER)
    (tables.worker_table.increment_command_number(), tables.worker_by_call_id_shard.distribute_shards([1]))
    worker.server_identity = ServerIdentity([address("192.0.2.200:5060"), *harness.world.listeners], ())
    harness.context.listeners = harness.world.listeners
    worker.registrar.rules = build_registrar_rules(harness.context)
    harness.pinged()
    assert (harness.pinged(), harness.listeners) == (PHONES, {1})
    assert harness.pinger.ping_scheduler.location_editor.registrar_rules is worker.registrar.rules


def test_ping_response_over_connection_is_not_counted_as_dropped(harness):
    harness.pinged(2 * INTERVAL)
    assert harness.world.deliver(harness.responses[0], address("198.51.100.7:5060")) == []
    assert [harness.world.count(f"core:{kind}_replies") for kind in ("rcv", "drop")] == [1, 0]


def test_worker_without_shards_sends_no_pings(harness):
    """Neither does a worker that lacks the listener on which the phones registered."""
    assert harness.pinged(2 * INTERVAL)
    worker, identity = harness.world.worker, harness.world.worker.server_identity
    worker.server_identity = ServerIdentity([address("192.0.2.200:5060")], ())  # as after a reload
    assert harness.pinged() == 0
    worker.server_identity = identity
    harness.context.tables.worker_by_call_id_shard.distribute_shards([1])
    assert harness.pinged() == 0


@pytest.mark.parametrize(("interval", "rounds"), [(15, 4), (60, 1), (0, 0)])
def test_ping_interval_follows_settings(harness, interval, rounds):
    harness.context.config = with_setting(harness.context.config, "nat", "ping", interval)
    harness.context.tables.worker_table.set_command(1, WorkerCommand.NO_WORKER)
    harness.context.tables.worker_table.increment_command_number()
    harness.pinged(60)
    assert harness.pinged(60) == rounds * PHONES
    assert (harness.dispatch.received_keepalive_responses is None) == (interval == 0), (
        "ping responses are collected only if pings are enabled"
    )


@pytest.mark.parametrize(("anycast", "marker"), [(False, b""), (True, b";node=17")])
def test_anycast_nodes_mark_their_pings(harness, anycast, marker):
    cluster = harness.context.config.cluster.model_copy(update={"anycast": anycast})
    config = with_setting(harness.context.config, "node", "id", 17)
    harness.context.config = config.model_copy(update={"cluster": cluster})
    harness.pinged(1)
    harness.context.listeners = [address("192.0.2.1:5060")]
    (via,) = build_server_identity(harness.context).via_prefixes
    assert (harness.pinger.ping_scheduler.via_node_parameter, b";node=17" in via) == (marker, anycast)


def test_response_to_other_workers_ping_is_forwarded(harness):
    assert harness.pinged(2 * INTERVAL) == harness.world.count("sipherd:nat_pings")
    harness.dispatch.received_keepalive_responses = PingResponses([*harness.keepalive_responses[-3:], 481 << 32 | 7])
    harness.pinged(1)
    own, other = (harness.context.tables.inbox(index).pop_batch(9) for index in (0, 1))
    assert own == []
    assert [data for *_, data in other] == [bytes((InternalMessage.NAT_PING_RESPONSES, 7, 0, 0, 0))]
    assert harness.world.count("core:rcv_replies") == 4
    codes = [
        harness.world.counters.get(BASE_COLUMN_OF_RESPONSES_RECEIVED + code - LOWEST_SIP_STATUS_CODE)
        for code in (200, 481)
    ]
    assert codes == [3, 1]
    harness.dispatch.received_keepalive_responses, harness.context.index = (
        PingResponses(range(1 << 20, (1 << 20) + PING_RESPONSES_PER_IPC_MESSAGE + 9)),
        1,
    )
    harness.pinged(1)
    messages = [data[1:] for *_, data in harness.context.tables.inbox(0).pop_batch(9)]
    assert array("I", b"".join(messages)).tolist() == list(
        range(1 << 20, (1 << 20) + PING_RESPONSES_PER_IPC_MESSAGE + 9)
    )


def test_ping_response_received_by_other_worker_is_recorded(harness):
    assert harness.pinged(2 * INTERVAL)
    one, other = [keepalive_response & 0xFFFFFFFF for keepalive_response in harness.keepalive_responses[-2:]]
    harness.world.worker.internal_message_handlers[InternalMessage.NAT_PING_RESPONSES](array("I", [one]).tobytes())
    assert harness.pinger.ping_scheduler.record_ping_responses(
        PingResponses([one, other]), harness.world.worker.wall_ms
    ) == [one]


def test_tracing_also_sees_ping_responses(harness):
    harness.pinged(1)
    assert harness.dispatch.received_keepalive_responses.count == 0
    harness.traffic.sip_trace_tap = TraceTap.__new__(TraceTap)  # a tap that copies nothing
    harness.pinged(1)
    assert harness.dispatch.received_keepalive_responses is None


def test_pings_of_one_tick_leave_in_slices(harness, monkeypatch):
    harness.context.config = with_setting(harness.context.config, "nat", "ping", 1)
    harness.pinged(3)
    expected, burst = harness.pinged(3), harness.largest_burst
    monkeypatch.setattr(nat_pinger, "_PINGS_PER_SLICE", 1)
    assert harness.pinged(3) == expected
    assert 0 < harness.largest_burst < burst


@pytest.mark.parametrize("counter", [DATAGRAMS_DROPPED_BY_KERNEL, DATAGRAMS_DROPPED_AFTER_WORKER_STALL])
def test_no_phone_is_marked_unresponsive_while_the_worker_drops_datagrams(harness, counter):
    records = harness.world.location.scan(0, 1_000)
    for _ in range(6):
        harness.world.counters.add(counter, 1)
        assert harness.pinged()
    assert harness.world.location.scan(0, 1_000) == records
    harness.pinged(2 * INTERVAL)
    assert harness.world.location.scan(0, 1_000) != records


def test_draining_worker_has_no_share_of_the_pings(harness):
    harness.context.tables.worker_table.set_command(1, WorkerCommand.DRAIN)
    harness.context.tables.worker_table.increment_command_number()
    harness.pinged()
    assert harness.pinged() == PHONES


@pytest.mark.compiled
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_pings_leave_from_their_buffer_until_the_socket_fails(context, tmp_path_factory, host):
    family, name = (socket.AF_INET6, "[::1]") if ":" in host else (socket.AF_INET, host)
    with socket.socket(family, socket.SOCK_DGRAM) as server, socket.socket(family, socket.SOCK_DGRAM) as phones:
        phones.bind((host, 0))
        harness = Harness(context, World(tmp_path_factory.mktemp("world")), f"{name}:{phones.getsockname()[1]}")
        harness.pinged()
        count = harness.pinged()
        expected = {
            response.partition(b"CSeq")[0].replace(b"SIP/2.0 200 OK", b"OPTIONS") for response in harness.responses
        }
        harness.loop.socket_by_listener[0] = DatagramSocket(server.fileno(), 0)
        assert harness.pinged() == 0
        assert {phones.recv(2_000, socket.MSG_DONTWAIT).partition(b"CSeq")[0] for _ in range(count)} == expected
        assert harness.world.counters.get(SENT_DATAGRAMS) == count > 0
    assert harness.pinged() == count


def test_workers_take_turns(harness):
    ticks = []
    for harness.context.index in (0, 1):
        harness.pinged(2)
        ticks.append(harness.pinger.next_tick_at)
    assert (ticks[1] - ticks[0]) % nat_pinger.TICK_INTERVAL_S == pytest.approx(nat_pinger.TICK_INTERVAL_S / 2)
