"""Tests for the flood guard: request counting, bans, and how bans are reported."""

from __future__ import annotations

import copy
import ipaddress
import re
import time
from contextlib import nullcontext

import pytest

from proxy.limits import counters as counter_ids
from proxy.limits.algorithms import ALGORITHM_SLOT_BASED_TAILDROP
from proxy.limits.source_keys import TrustedNetworks, format_source_key, parse_source_key, source_key_from_sockaddr
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.shm.batch_scan import iter_batches
from proxy.shm.flood_guard import FloodGuard
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.process_table import ProcessTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.sip.address import Address
from proxy.versions.hlc import HybridClock
from workers.clusterer.table_adapters import create_script_table_adapter
from workers.control.commands import CommandRegistry
from workers.runtime.bans import SourceBanManager, create_ban_manager, create_flood_guard
from workers.runtime.logs import Log
from workers.settings.ban_exemptions import list_ban_exemptions
from workers.settings.limits import FloodSettings
from workers.settings.sections import Config
from workers.system.clocks import monotonic_ms, wall_ms
from workers.tables.script_tables import BANS_TABLE_NAME
from workers.tables.shared_files import open_shared_tables

REQUEST = b"OPTIONS sip:a@b SIP/2.0\r\n\r\n"
TEN_YEARS = 3_650 * 86_400
RESPONSE = b"SIP/2.0 200 OK\r\n\r\n"


class GuardSetup:
    """Flood guard that allows five requests per second."""

    def __init__(self, log: Log, *trusted: str) -> None:
        self.sources = FloodSourceTable.create(
            None, 64, sampling_interval_ms=1_000, max_datagrams_per_interval=5, seed=7
        )
        self.counters = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT).counters(0)
        self.bans = SourceBanManager(
            self.sources, TrustedNetworks(map(ipaddress.ip_network, trusted)), 45, self.counters, log
        )
        self.guard = FloodGuard(
            self.sources,
            self.counters,
            counter_ids.DATAGRAMS_FROM_BANNED_SOURCES,
            counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE,
            self.bans.on_rate_exceeded,
        )
        self.guard.now_ms = 1_000_500

    def count_passed(self, host: str, count: int, data: bytes = REQUEST) -> int:
        sockaddr = Address.parse(host.encode(), 5060).sockaddr
        return sum(not self.guard.drops_message(source_key_from_sockaddr(sockaddr), data) for _ in range(count))


@pytest.fixture
def flood(log: Log) -> GuardSetup:
    return GuardSetup(log)


@pytest.mark.parametrize(
    ("host", "same_source", "other_source"),
    [
        ("192.0.2.1", "192.0.2.1", "192.0.2.2"),
        ("2001:db8::1", "2001:db8::ffff", "2001:db8:0:1::1"),
        ("::ffff:192.0.2.1", "192.0.2.1", "::ffff:192.0.2.2"),
        ("::1", "::2", "0:0:0:2::1"),
    ],
)
def test_source_is_ipv4_address_or_ipv6_network(flood, host, same_source, other_source):
    assert flood.count_passed(host, 10) == 6  # the sixth exceeds the limit, the seventh is dropped
    assert flood.count_passed(same_source, 3) == 0
    assert flood.count_passed(other_source, 3) == 3
    assert [source for source, _ in flood.sources.list_bans(1_000_500)] == [parse_source_key(host)]
    assert flood.counters.get(counter_ids.DATAGRAMS_FROM_BANNED_SOURCES) == 7
    assert flood.counters.get(counter_ids.FLOOD_BANS) == 1


def test_new_source_passes_even_if_it_evicts_another(flood):
    assert all(flood.count_passed(f"192.0.2.{number}", 1) for number in range(1, 255))
    assert flood.counters.get(counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE) > 0


def test_ban_expires(flood):
    flood.count_passed("192.0.2.1", 10)
    flood.guard.now_ms += 44_999
    assert flood.count_passed("192.0.2.1", 1) == 0
    flood.guard.now_ms += 1
    assert flood.count_passed("192.0.2.1", 5) == 5


def test_responses_are_not_counted_and_pass(flood):
    assert flood.count_passed("192.0.2.1", 100, RESPONSE) == 100
    assert flood.count_passed("192.0.2.1", 10, REQUEST) == 6
    assert flood.count_passed("192.0.2.1", 10, RESPONSE) == 10
    assert flood.count_passed("192.0.2.1", 10, b"SIP/2.") == 0
    assert flood.count_passed("192.0.2.2", 10, b"") == 6


def test_trusted_networks_are_never_banned(log):
    flood = GuardSetup(log, "10.0.0.0/8", "2001:db8::/32")
    for host in ("10.1.2.3", "2001:db8:9::1"):
        assert flood.count_passed(host, 100) == 100
    assert flood.count_passed("11.1.2.3", 100) == 6
    assert flood.counters.get(counter_ids.FLOOD_BANS) == 1


def test_each_ban_is_logged_once(flood, lines):
    flood.guard.now_ms = 1_000_700  # six in 0.7 s
    flood.count_passed("192.0.2.1", 1_000)
    (line,) = lines
    assert "source banned source=192.0.2.1 rate=9 seconds=45" in line


def test_ban_raises_event_for_history_and_webhooks(flood, log):
    events = InterProcessQueue.create(None, 4_096)
    log.set_event_history_queue(events, list)
    started_ms = wall_ms()
    flood.count_passed("192.0.2.1", 10)
    (history_event,) = [HistoryEvent.decode(data) for *_, data in events.pop_batch(9)]
    source = b"192.0.2.1"
    assert (history_event.kind, history_event.user, history_event.source, history_event.duration_s) == (
        EventKind.BANNED,
        source,
        source,
        45,
    )
    assert started_ms <= history_event.at_ms <= wall_ms()


@pytest.fixture
def shared(flood, tmp_path) -> ScriptTable:
    writer = KeyValueTableContext(1, HybridClock(), wall_ms, flood.counters)
    return ScriptTable(BANS_TABLE_NAME, SharedKeyValueStore.create(str(tmp_path / "bans"), 64), 60, writer)


@pytest.fixture
def bans(flood, log, shared) -> SourceBanManager:
    """Return the bans of a node that shares them and bans after three wrong passwords."""
    trusted = TrustedNetworks([ipaddress.ip_network("10.0.0.0/8")])
    return SourceBanManager(flood.sources, trusted, 90, flood.counters, log, shared, wrong_passwords=3)


def banned(flood: GuardSetup) -> dict[str, int]:
    """Return the remaining seconds of each ban, by source."""
    listed = flood.sources.list_bans(monotonic_ms())
    return {format_source_key(source): round(left_ms / 1_000) for source, left_ms in listed}


def test_ban_survives_restart_unless_source_is_now_trusted(context, config, log, tmp_path):
    (directory := tmp_path / "own").mkdir()
    node = config.node.model_copy(update={"runtime_dir": directory})
    flood = FloodSettings(wrong_passwords=9)
    context.config = config.model_copy(update={"node": node, "flood": flood})
    context.tables = open_shared_tables(context.config, log)
    bans = create_ban_manager(context)
    hosts = {f"10.0.{number // 250}.{number % 250}" for number in range(1_100)}
    for host in (*hosts, "198.51.100.1"):
        assert bans.ban(host, 300)
    context.tables.close(is_clean_shutdown=True)
    flood = FloodSettings.model_validate({"wrong_passwords": 9, "trusted": ["198.51.100.0/24"]})
    context.tables = open_shared_tables(context.config.model_copy(update={"flood": flood}), log)
    banned = dict(context.tables.flood_sources.list_bans(monotonic_ms()))
    assert len(banned) > 1_050, "except a few that find no free slot in their set"
    assert {*map(format_source_key, banned)} <= hosts
    assert all(200_000 < left_ms <= 300_000 for left_ms in banned.values())
    context.tables.close(is_clean_shutdown=True)


def test_ban_applies_on_peers_unless_they_trust_source(context, config, log, tmp_path):
    nodes = []
    for name, trusted in (("one", "10.0.0.0/8"), ("other", "198.51.100.0/24")):
        (directory := tmp_path / name).mkdir()
        node = config.node.model_copy(update={"runtime_dir": directory})
        peer = copy.copy(context)
        flood = FloodSettings.model_validate({"wrong_passwords": 9, "trusted": [trusted]})
        peer.config = config.model_copy(update={"node": node, "flood": flood})
        peer.tables = open_shared_tables(peer.config, log)
        nodes.append(peer)
    one, other = map(create_script_table_adapter, nodes)
    for host in ("192.0.2.1", "198.51.100.1"):
        assert create_ban_manager(nodes[0]).ban(host, 300)
    for key, payload in [row for rows in iter_batches(one.scan, 100) for row in rows]:
        assert other.write_merged_record(key, 0, None, one.encode_record_for_peers(key, payload))
        assert not other.write_merged_record(b"\000203.0.113.1", 77, None, payload), "a worker changed the record first"
    ((source, left_ms),) = nodes[1].tables.flood_sources.list_bans(monotonic_ms())
    assert format_source_key(source) == "192.0.2.1"
    assert 200_000 < left_ms <= 300_000
    assert other.encode_record_for_peers(b"key", b"noise") is None
    for each in nodes:
        each.tables.close(is_clean_shutdown=True)


@pytest.mark.parametrize(("seconds", "is_possible"), [(0, False), (1, True), (TEN_YEARS, True), (TEN_YEARS + 1, False)])
def test_ban_duration_must_be_within_limits(bans, seconds, is_possible):
    assert not bans.ban("10.1.2.3", 1), "the source is trusted"
    with nullcontext() if is_possible else pytest.raises(ValueError, match="must be positive and at most"):
        assert bans.ban("192.0.2.1", seconds)


def test_too_many_wrong_passwords_ban_source(flood, bans, lines):
    for host in ("10.1.2.3", "192.0.2.1"):
        for _ in range(2):
            bans.count_wrong_password(host)
    assert banned(flood) == {}
    for host in ("10.1.2.3", "192.0.2.1"):
        bans.count_wrong_password(host)
    assert banned(flood) == {"192.0.2.1": 90}
    assert 'source banned source=192.0.2.1 reason="wrong passwords" seconds=90' in lines[-1]
    assert bans.unban(parse_source_key("192.0.2.1"))
    bans.count_wrong_password("192.0.2.1")  # the count starts again
    assert banned(flood) == {}


def test_wrong_passwords_count_per_network_except_trusted_sources(flood, bans, shared):
    for host in ("2001:db8::1", "2001:db8::2", "2001:db8::3", "10.1.2.3"):
        bans.count_wrong_password(host)
    (name,) = banned(flood)
    assert (shared.get(name), shared.get("wrong 10.1.2.3")) == (b"wrong passwords", None)


def test_ban_duration_may_be_fractional(flood, bans):
    for seconds in (100.5, 200.5):
        started_ms = monotonic_ms()
        assert bans.ban("192.0.2.1", seconds)
        ((_, left_ms),) = flood.sources.list_bans(started_ms)
        assert 0 <= left_ms - 1_000 * seconds <= monotonic_ms() - started_ms


def test_ban_from_another_node_can_be_lifted_here(flood, bans):
    bans.ban("192.0.2.1", 100)
    # as if this node had no local ban
    assert flood.sources.lift_ban(parse_source_key("192.0.2.1"), monotonic_ms())
    assert bans.unban(parse_source_key("192.0.2.1"))
    assert not bans.unban(parse_source_key("192.0.2.1"))


def test_repeated_ban_restarts_duration(flood, bans, lines):
    assert bans.ban("192.0.2.1", 100)
    assert lines[-1].endswith(" reason=policy seconds=100\n")
    assert bans.ban("192.0.2.1", 900)
    assert banned(flood) == {"192.0.2.1": 900}
    assert flood.counters.get(counter_ids.FLOOD_BANS) == 1


def test_some_emergency_calls_get_through_a_ban(flood):
    assert not flood.guard.consume_emergency_call_check_budget()
    columns = (counter_ids.DATAGRAMS_FROM_BANNED_SOURCES, counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE)
    urgent = re.compile(b"112").search
    guard = FloodGuard(flood.sources, flood.counters, *columns, flood.bans.on_rate_exceeded, urgent)
    for _ in range(2):
        assert [guard.consume_emergency_call_check_budget() for _ in range(6)] == [True] * 4 + [False] * 2
        assert sum(guard.is_allowed_emergency_call(b"INVITE sip:112@a") for _ in range(60)) == 50
        guard.now_ms += 999
        assert not guard.is_allowed_emergency_call(b"INVITE sip:112@a")
        guard.now_ms += 1
    assert not guard.is_allowed_emergency_call(REQUEST)


def test_displaced_sources_are_counted(flood):
    assert (flood.count_passed("192.0.2.1", 9), flood.counters.get(counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE)) == (
        6,
        0,
    )
    for number in range(200):
        flood.count_passed(f"198.51.100.{number}", 1)
    assert flood.counters.get(counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE) > 100


def test_gateways_and_cluster_nodes_are_exempt_from_bans():
    members = {"a": {"uri": "sip:192.0.2.1", "sources": ["198.51.100.0/24"]}, "b": {"uri": "sip:carrier.example"}}
    cluster = {"bind": "tcp://10.0.0.1:5555", "peers": {"2": "tcp://10.0.0.2:5555"}, "insecure": True}
    settings = {"gateways": {"carriers": {"members": members}}, "cluster": cluster, "node": {"secret": "s" * 32}}
    exempt = TrustedNetworks(list_ban_exemptions(Config.model_validate(settings)))
    hosts = ["192.0.2.1", "198.51.100.9", "10.0.0.2", "192.0.2.2", "10.0.0.3"]
    assert [host for host in hosts if parse_source_key(host) in exempt] == hosts[:3]


def test_flood_guard_is_built_from_settings(config, context, log, tmp_path):
    assert create_flood_guard(context, create_ban_manager(context), bool) is None
    settings = {
        "enabled": True,
        "reqs_density_per_unit": 3,
        "trusted": ["10.0.0.0/8"],
        "wrong_passwords": 9,
        "remove_latency": 500,
    }
    flood = Config.model_validate({"flood": settings}).flood
    context.config = config.model_copy(update={"flood": flood})
    (other := tmp_path / "elsewhere").mkdir()
    elsewhere = config.node.model_copy(update={"runtime_dir": other})
    context.tables = open_shared_tables(context.config.model_copy(update={"node": elsewhere}), log)
    guard = create_flood_guard(context, create_ban_manager(context), lambda _: False)
    assert guard is not None
    guard.now_ms = 1
    assert sum(guard.drops_message(parse_source_key("10.0.0.1"), b"") for _ in range(9)) == 0
    assert sum(guard.drops_message(parse_source_key("11.0.0.1"), b"") for _ in range(9)) == 5
    assert context.tables.process_table.counter_total(counter_ids.DATAGRAMS_FROM_BANNED_SOURCES) == 5
    assert context.tables.process_table.counters(context.process_table_row).get(counter_ids.FLOOD_BANS) == 1
    bans = create_ban_manager(context)
    assert bans is not None
    bans.count_wrong_password("192.0.2.9")  # a wrong password counts for a minute
    writer = KeyValueTableContext(1, HybridClock(), wall_ms, context.tables.process_table.counters(0))
    counted = ScriptTable(BANS_TABLE_NAME, context.tables.script_tables[BANS_TABLE_NAME], 0, writer)
    _, ends_ms = counted.get_with_expiry("wrong 192.0.2.9")
    assert 0 < ends_ms - wall_ms() <= 60_000
    context.tables.close(is_clean_shutdown=True)


# -- OpenSIPS-compatible commands for pipes and bans ----------------------------------------------


@pytest.fixture
def now() -> int:
    return time.monotonic_ns() // 1_000_000


def test_rl_list_finds_pipe_by_its_full_long_name(context, now):
    context.tables.rate_limits.check_request(b"n" * 200, 10, ALGORITHM_SLOT_BASED_TAILDROP, now)
    result = CommandRegistry(context).call("rl_list", {"pipe": "n" * 200})
    assert result["Pipe"]["counter"] == 1
    assert result["Pipe"]["id"].startswith("n" * 47 + "~")
