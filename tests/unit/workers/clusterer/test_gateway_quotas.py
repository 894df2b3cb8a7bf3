"""Tests for gateway channel quotas per node, shared gateway state and health checks."""

from __future__ import annotations

import copy
import os
import time
from dataclasses import replace
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from proxy.cluster.gateway_states import RECORD_KIND_ADMIN_STATE, RECORD_KIND_SITE_NAME_OF_NODE, GatewayStateStore
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE, DialogProfiles, gateway_quota, gateway_quota_key
from proxy.features.gateways.registration import STATE_NOT_REGISTERED
from proxy.gateways import health
from proxy.gateways.gateway import PROBE_NEVER, PROBE_WHILE_DOWN, GatewayEntry
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.shm import layout
from proxy.shm.flows import STREAMS_PROCESS_STATE_ACCEPTING
from proxy.shm.gateway_table import (
    CALL_LIMIT_OVERRIDE_FIELD,
    CONSECUTIVE_TIMEOUTS_FIELD,
    IS_DOWN_FIELD,
    LAST_RESPONSE_AT_FIELD,
    OVER_CALL_LIMIT_COUNTER,
    REGISTER_CSEQ_FIELD,
    REGISTERED_AT_FIELD,
    REGISTRATION_STATE_FIELD,
    STATE_CHANGED_AT_FIELD,
    GatewayTable,
)
from proxy.shm.history import EventKind
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.versions.hlc import HybridClock
from tests.support.cluster.gateway_sets import LOCAL_NODE, MEMBERS, SETS, did
from tests.support.workers.changed_settings import with_setting
from workers.clusterer.gateway_quotas import UNLIMITED_QUOTA, BackgroundGatewayCallCounter, GatewayChannelCounters
from workers.control.commands import CommandRegistry, gateways
from workers.control.commands.command import CommandError
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import (
    GatewayDefinitionSource,
    GatewaySetDefinition,
    build_gateways,
    find_outdated_admin_state_overrides,
    is_gateway_enabled,
    override_gateway_admin_state,
)
from workers.runtime.recurrence import RoutingScheduleEvaluator
from workers.settings.gateways import GatewaySetSettings
from workers.settings.node import NodeSettings
from workers.settings.sections import Config
from workers.storage.mirror import unix_time_to_record_version
from workers.tables.history_files import open_history
from workers.timekeeper import gateways as module
from workers.timekeeper.gateways import GatewayHealthMonitor
from workers.timekeeper.history import EventHistoryWriter
from workers.timekeeper.process import run as timekeeper

KEY = GATEWAY_CALLS_PROFILE + b"\0north"
NOW = 1_800_000_000
NO_DEPARTED_NODES: frozenset[int] = frozenset()


class Node:
    """Node whose workers occupy gateway channels and whose clusterer sets the quota."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.members = DialogProfileTable.create(None, 100, 1_000)
        self.gateways = GatewayTable.create(None, 8)
        self.row = self.gateways.find_or_allocate_row(b"north", 1)
        self.profiles = DialogProfiles(self.members, (), (), True)
        context = copy.copy(context)
        context.tables = replace(context.tables, gateways=self.gateways, dialog_profiles=self.members)
        context.config = context.config.model_copy(update={"gateways": SETS})
        assert context.config.node.id == LOCAL_NODE
        self.context = context
        self.channel_counters = GatewayChannelCounters(context, self.members)

    def enter(self, number: int, limit: int = 30) -> bool:
        return self.profiles.add_dialog(KEY, did(number), 7, limit, NOW)

    def calls(self) -> int:
        trunks = self.channel_counters.active_calls_by_gateway(NO_DEPARTED_NODES)
        assert trunks is not None
        return trunks[b"north"].active_calls


@pytest.fixture
def node(context: ChildProcessContext) -> Node:
    return Node(context)


def test_no_channel_is_granted_before_quota_is_set(node):
    assert not node.enter(1)
    assert node.members.member_count(KEY, NOW) == 0
    assert node.channel_counters.set_quota(b"north", 0) == 0
    assert not node.enter(1)


def test_calls_are_limited_to_quota(node):
    node.channel_counters.set_quota(b"north", 5)
    assert [node.enter(number) for number in range(7)] == [True] * 5 + [False] * 2
    assert node.members.member_count(KEY, NOW) == node.calls() == 5
    assert gateway_quota(node.members, b"north", NOW) == 5
    assert CommandRegistry(node.context).call("gateway_list", {})["Gateways"][0]["share"] == 5
    assert node.channel_counters.set_quota(b"north", 3) == 5
    assert node.profiles.remove_dialog(KEY, did(0), NOW)
    assert not node.enter(8)
    assert node.channel_counters.set_quota(b"north", 6) == 4
    assert [node.enter(number) for number in (8, 9, 10)] == [True, True, False]


def test_quota_update_is_retried_after_lock_timeout(node):
    """While the lock is held elsewhere, the previous quota applies."""
    members, quota_key = node.members, gateway_quota_key(b"north")
    node.channel_counters.set_quota(b"north", 5)
    assert [node.enter(number) for number in range(2)] == [True, True]
    stripe_at = layout.HEADER_BYTES + (members.hash_profile_key(quota_key) & 255) * layout.CACHE_LINE_BYTES
    members.arena.lock(stripe_at)
    try:
        assert node.channel_counters.set_quota(b"north", 1) == 5
        assert node.context.tables.process_table.counter_total(LOCK_TIMEOUTS) == 1
    finally:
        members.arena.unlock(stripe_at)
    for share in (1, 4):
        assert node.calls() == 2
        assert gateway_quota(members, b"north", NOW) == share
        node.channel_counters.set_quota(b"north", 4)


def test_cluster_wide_limit_also_applies(node):
    node.channel_counters.set_quota(b"north", 5)
    for number in range(28):
        assert node.members.add_dialog_within_limit(KEY, did(number, 2), 7, 0, NOW)  # replicas
    assert [node.enter(number) for number in range(3)] == [True, True, False]
    assert node.calls() == 2


def test_emergency_calls_bypass_quota_but_count(node):
    node.channel_counters.set_quota(b"north", 1)
    assert [node.enter(number, limit=0) for number in range(3)] == [True] * 3
    assert node.calls() == 3


def test_unlimited_gateway_has_no_quota(node):
    trunks = node.channel_counters.active_calls_by_gateway(NO_DEPARTED_NODES)
    assert trunks is not None
    assert trunks.keys() == {b"north"}
    assert node.profiles.add_dialog(GATEWAY_CALLS_PROFILE + b"\0south", did(1), 7, 0, NOW)
    assert not node.members.has_profile_entry(gateway_quota_key(b"south"))
    assert gateway_quota(node.members, b"south", NOW) is None


def test_gateway_whose_limit_was_removed_gets_unlimited_quota(node):
    """Otherwise the workers would keep applying the old quota."""
    node.channel_counters.set_quota(b"north", 5)
    unlimited = {"north": {"uri": "sip:192.0.2.50"}}
    sets = {"carriers": GatewaySetSettings.model_validate({"members": unlimited})}
    node.context.config = node.context.config.model_copy(update={"gateways": sets})
    trunks = node.channel_counters.active_calls_by_gateway(NO_DEPARTED_NODES)
    assert trunks is not None
    assert trunks[b"north"].max_calls == UNLIMITED_QUOTA


def test_load_balancer_resources_have_separate_quotas(node):
    entry = GatewayEntry("lb", "sip:192.0.2.9", resource="pstn=4;transcoding=2")
    groups = {"lb": SimpleNamespace(members=[entry])}
    node.channel_counters._gateway_definitions = SimpleNamespace(
        reload_if_changed=lambda sets: True, gateway_sets=groups
    )
    trunks = node.channel_counters.active_calls_by_gateway(NO_DEPARTED_NODES)
    assert trunks is not None
    assert {name: each.max_calls for name, each in trunks.items()} == entry.resource_limits
    assert [*entry.resource_limits.values()] == [4, 2]
    for number, name in enumerate((b"lb", b"lb", next(iter(entry.resource_limits)))):
        assert node.members.add_dialog_within_limit(GATEWAY_CALLS_PROFILE + b"\0" + name, did(number), 7, 0, NOW)
    resources = gateways.GatewayCommands(node.context)._format_load_balancer_resources(entry)
    assert {resource["name"]: resource["load"] for resource in resources} == {"pstn": 2, "transcoding": 1}


def test_calls_of_departed_nodes_count_until_they_end(node, monkeypatch):
    """The scan restarts if another node leaves before it completes."""
    calls = [did(number, 3 + number % 2) for number in range(8)]
    for call in calls:
        node.members.add_dialog_within_limit(KEY, call, 7, 0, NOW)
    survey, north, left = (BackgroundGatewayCallCounter(node.members, LOCAL_NODE), frozenset({b"north"}), [])
    # so one pass covers 950 of 1,000 members
    monkeypatch.setattr(BackgroundGatewayCallCounter, "CALLS_PER_SCAN_BATCH", 19)
    for departed, is_known in (({3}, 0), ({3}, 1), ({4}, 0), ({3, 4}, 0), ({3, 4}, 1)):
        assert survey.tick(north, frozenset(departed), 0.0) == is_known
    monkeypatch.undo()
    for number in range(3):
        left.append(survey.orphaned_call_count_by_gateway[b"north"])
        assert node.members.remove_dialog_from_profile(KEY, calls[number], NOW)
        assert survey.tick(north, frozenset({3, 4}), 90.0 * (number + 1))
    assert left == [8, 7, 6]


def test_calls_from_previous_version_get_channels_for_a_minute(node):
    survey, placed = BackgroundGatewayCallCounter(node.members, LOCAL_NODE), []
    for number, now in enumerate((90.0, 94.0, 96.0, 160.0, 170.0)):
        node.members.add_dialog_within_limit(KEY, did(number), 7, 0, NOW)
        assert survey.tick(frozenset({b"north"}), NO_DEPARTED_NODES, now)
        placed.append(node.members.member_count(gateway_quota_key(b"north"), NOW))
    assert placed == [1, 1, 3, 4, 4]


def test_node_without_limits_skips_call_scan(node):
    assert BackgroundGatewayCallCounter(node.members, LOCAL_NODE).tick(frozenset(), NO_DEPARTED_NODES, 0.0)


def test_leader_receives_limit_and_demand(node):
    node.gateways.increment_counter(node.row, OVER_CALL_LIMIT_COUNTER, 3)
    node.channel_counters.set_quota(b"north", 5)
    trunks = node.channel_counters.active_calls_by_gateway(NO_DEPARTED_NODES)
    assert trunks is not None
    assert trunks[b"north"].rejected_calls == 0, "rejections from before the first report are not counted"
    node.gateways.increment_counter(node.row, OVER_CALL_LIMIT_COUNTER, 4)
    node.gateways.write_u32(node.row, CALL_LIMIT_OVERRIDE_FIELD, 21)
    trunks = node.channel_counters.active_calls_by_gateway(NO_DEPARTED_NODES)
    assert trunks is not None
    assert trunks[b"north"] == (20, 0, 4, 0)


def test_existing_calls_get_channels_and_departed_nodes_are_counted(node):
    for number in range(3):
        node.members.add_dialog_within_limit(KEY, did(number), 7, 0, NOW)
        node.members.add_dialog_within_limit(KEY, did(number, 2), 7, 0, NOW)
        node.members.add_dialog_within_limit(KEY, did(number, 3), 7, 0, NOW)
    node.members.add_dialog_within_limit(GATEWAY_CALLS_PROFILE + b"\0south", did(9), 7, 0, NOW)
    node.channel_counters.set_quota(b"north", 0)
    assert node.calls() == 3
    assert not node.members.has_profile_entry(gateway_quota_key(b"south")), (
        "a gateway without a limit has no quota group"
    )
    trunks = node.channel_counters.active_calls_by_gateway(frozenset({3}))
    assert trunks is not None
    assert (trunks[b"north"].active_calls, trunks[b"north"].active_calls_of_down_nodes) == (3, 3)


# -- Gateway state shared within a site, and across restarts --------------------------------------


WALL = 1_700_000_000_000
KEPT = {"carriers": GatewaySetSettings.model_validate({"members": {"north": {"uri": "sip:192.0.2.50"}}})}


class Site:
    """One node with its own gateway table, on top of the shared gateway state."""

    def __init__(self, context: ChildProcessContext, node: int, site: str) -> None:
        self.context = copy.copy(context)
        self.table = GatewayTable.create(None, 8)
        self.table.find_or_allocate_row(b"north", 1)
        self.context.tables = replace(context.tables, gateways=self.table)
        name = context.config.node.model_copy(update={"id": node, "site": site})
        self.context.config = context.config.model_copy(update={"node": name, "gateways": KEPT})
        self.timekeeper = GatewayHealthMonitor(self.context)
        self.seconds = 0

    def tick(self) -> int:
        """Advance the timekeeper by one tick and return 1 if the gateway is down on this node."""
        self.seconds += 2
        self.timekeeper.tick(float(self.seconds), WALL + 1_000 * self.seconds)
        return self.table.read_u32(self.table.find_row(b"north"), IS_DOWN_FIELD)

    def find(self, down: bool) -> None:
        health.set_gateway_health(self.table, self.table.find_row(b"north"), down, b"no answer", WALL)

    def listed(self, name: str) -> object:
        return CommandRegistry(self.context).call("gateway_list", {})["Gateways"][0][name]


@pytest.fixture
def berlin(context: ChildProcessContext) -> Site:
    return Site(context, 1, "berlin")


def test_health_check_result_applies_to_its_site(context, berlin):
    neighbour, munich = Site(context, 2, "berlin"), Site(context, 3, "munich")
    assert [site.tick() for site in (berlin, neighbour, munich)] == [0, 0, 0]
    berlin.find(down=True)
    assert [site.tick() for site in (berlin, neighbour, munich)] == [1, 1, 0]
    assert neighbour.table.down_reason(neighbour.table.find_row(b"north")) == b"no answer"
    assert neighbour.table.read_u64(neighbour.table.find_row(b"north"), STATE_CHANGED_AT_FIELD) == WALL // 1_000 + 4
    assert [site.listed("other_sites") for site in (berlin, munich)] == [{}, {"berlin": "down"}]
    neighbour.find(down=False)
    assert [site.tick() for site in (neighbour, berlin, munich)] == [0, 0, 0]
    assert munich.listed("other_sites") == {"berlin": "up"}
    munich.find(down=True)
    assert munich.tick() == 1
    assert Site(context, 4, "kiel").listed("other_sites") == {"berlin": "up", "munich": "down"}


def test_gateway_with_non_utf_8_reason_is_listed(berlin):
    health.set_gateway_health(berlin.table, berlin.table.find_row(b"north"), True, b"503 St\xf6rung", WALL)
    assert berlin.listed("reason") == "503 St\N{REPLACEMENT CHARACTER}rung"


def test_disabled_gateway_is_shown_before_any_worker_has_noticed(context, berlin):
    CommandRegistry(berlin.context).call("dr_gw_status", ["north", "0"])
    assert not Site(context, 2, "munich").listed("enabled")


def test_node_without_gateways_does_not_claim_health_checks(context, berlin):
    """Otherwise a node of the same site with a higher ID would leave the checks to it."""
    berlin.context.config = berlin.context.config.model_copy(update={"gateways": {}})
    berlin.tick()
    assert not [
        *GatewayStateStore(context.tables.gateway_states, 9, HybridClock()).iter_states_of_type(
            RECORD_KIND_SITE_NAME_OF_NODE
        )
    ]


def test_timekeeper_publishes_site_with_wall_clock_version(context, berlin):
    ended = [os.eventfd(number) for number in (1, 0)]
    berlin.context.stop_fd, berlin.context.supervisor_liveness_fd = ended
    os.eventfd_write(berlin.context.wakeup_fd, 1)  # a wakeup is pending as well
    before_s = int(time.time())
    assert timekeeper(berlin.context) == 0
    (fact,) = GatewayStateStore(context.tables.gateway_states, 9, HybridClock()).iter_states_of_type(
        RECORD_KIND_SITE_NAME_OF_NODE
    )
    assert unix_time_to_record_version(before_s) <= fact.version < unix_time_to_record_version(before_s + 600)
    for fd in ended:
        os.close(fd)


def test_restarted_node_resumes_known_gateway_state(context, berlin, lines):
    berlin.tick()
    berlin.find(down=True)
    berlin.tick()
    for node, source in ((1, "this node, before its restart"), (2, "another node")):
        assert Site(context, node, "berlin").tick() == 1
        assert f'gateway is down gateway=north reason="no answer" found_by="{source}"' in lines.pop()
    other = Site(context, 2, "berlin")
    other.tick(), berlin.find(down=False), berlin.tick(), other.tick()
    assert "gateway is up again gateway=north" in lines[-1]


def test_gateway_state_change_is_recorded_in_history_once(context, berlin):
    history = EventHistoryWriter(berlin.context)
    history.tick(0.0, WALL)
    berlin.timekeeper = GatewayHealthMonitor(berlin.context, history)
    for down in (True, False):
        berlin.find(down)
        berlin.tick(), berlin.tick()
    match = open_history(context.config).search(b"north", 9)
    assert [(history_event.kind, history_event.at_ms, history_event.phrase) for history_event in match] == [
        (EventKind.GATEWAY_UP, WALL, b""),
        (EventKind.GATEWAY_DOWN, WALL, b"no answer"),
    ]


def test_first_live_node_of_site_or_tag_holder_sends_pings(context):
    page, status = (SharedClusterState.create(None, 2, ["vip"]), SharedByteString.create(None, 1 << 16))
    context.tables = replace(context.tables, cluster_state=page, cluster_status=status)
    sites = [Site(context, *node) for node in ((11, "berlin"), (12, "berlin"), (3, "munich"))]
    results = []
    sites[1].tick()
    assert sites[1].timekeeper._this_node_sends_pings, "pings until the clusterer has reported a state"
    sites[1] = Site(context, 12, "berlin")
    for up in ((11, 12, 3), (11, 12, 3), (12, 3)):
        peers = [{"node_id": node, "next_hop": node * (node in up)} for node in (3, 12, 11)]
        clusters = [{"status": {"peers": subset}} for subset in (peers[:1], peers[1:])]
        status.write(orjson.dumps({"clusters": clusters}))
        for site in sites:
            site.seconds += 60
            site.tick()
        results.append([site.timekeeper._this_node_sends_pings for site in sites])
        if len(results) == 2:
            assert [site.timekeeper._ping_sequence_number > 0 for site in sites][1:] == [False, True], (
                "only the pinging node sends pings"
            )
    assert results[1:] == [[True, False, True], [True, True, True]]
    first = sites[0]
    first.context.config = with_setting(first.context.config, "dialog", "sharing_tag", "vip")
    first.tick()
    assert not first.timekeeper._this_node_sends_pings
    page.set_sharing_tag_state(b"vip", 1, is_active=True)
    first.tick()
    assert first.timekeeper._this_node_sends_pings


def test_suspect_gateway_is_pinged_at_once_and_disabled_one_never(berlin, monkeypatch):
    pings = []
    berlin.tick()
    monkeypatch.setattr(berlin.timekeeper, "_send_ping", lambda *_: pings.append(berlin.seconds))
    row = berlin.table.find_row(b"north")
    health.record_gateway_success(berlin.table, row, 1_000 * berlin.seconds, WALL)
    berlin.tick()
    assert pings == []
    berlin.table.write_u32(row, CONSECUTIVE_TIMEOUTS_FIELD, health.FAILURES_BEFORE_FASTER_PINGS)
    berlin.tick()
    assert len(pings) == 1
    (group,) = berlin.timekeeper._gateway_definitions.gateway_sets.values()
    for enabled, queries in ((False, 1), (True, 2)):
        override_gateway_admin_state(group.members[0], enabled, berlin.timekeeper._gateway_state_store, WALL)
        berlin.tick()
        assert len(pings) == queries


def test_ping_is_retried_if_no_worker_accepted_it(berlin, monkeypatch):
    accepted = [False, True, False]
    monkeypatch.setattr(module, "send_to_worker_owning_call", lambda *_: accepted.pop(0))
    berlin.seconds = 60
    for _ in range(3):
        berlin.tick()
    assert accepted == [False]


def test_each_gateway_with_a_row_is_pinged_and_published(context, monkeypatch):
    """Each ping has a unique Call-ID, across nodes and restarts."""
    pings: list[bytes] = []
    monkeypatch.setattr(module, "send_to_worker_owning_call", lambda *message: pings.append(message[-1]) or True)
    members = {"a": {"rowless": MEMBERS["south"], "north": MEMBERS["north"]}}
    members["b"] = {"south": MEMBERS["south"]}
    sets = {name: GatewaySetSettings(members=each) for name, each in members.items()}
    names, results = (b"north", b"south"), []
    for node, now in ((1, 60.0), (2, 60.0), (2, 61.0)):
        site, table = Site(context, node, "berlin"), GatewayTable.create(None, 2)
        site.context.tables = replace(context.tables, gateways=table)
        site.context.config = site.context.config.model_copy(update={"gateways": sets})
        rows = [table.find_or_allocate_row(name, 2**32 - 1) for name in names]
        for row in rows if node == 1 else ():
            health.set_gateway_health(table, row, True, b"no answer", WALL)
        GatewayHealthMonitor(site.context).tick(now, WALL)
        results += [table.read_u32(row, IS_DOWN_FIELD) for row in rows]
    call_ids, gateways = zip(*(ping.split(b"\0") for ping in pings), strict=True)
    assert (len({*call_ids}), gateways, results) == (6, names * 3, [1] * 6)


def test_time_recurrences_use_wall_clock_seconds(berlin, monkeypatch):
    wall_times = []
    monkeypatch.setattr(
        RoutingScheduleEvaluator, "update_active_time_conditions", lambda _, _source, wall: wall_times.append(wall)
    )
    for now in (2.0, 2.9, 3.0):
        berlin.timekeeper.tick(now, WALL + int(1_000 * now))
    assert wall_times == [WALL // 1_000 + 2, WALL // 1_000 + 3]


def test_pings_per_tick_are_limited(berlin, monkeypatch):
    pings = []
    monkeypatch.setattr(berlin.timekeeper, "_send_ping", lambda *_: pings.append(berlin.seconds))
    monkeypatch.setattr(module, "MAX_PINGS_PER_TICK", 3)
    berlin.tick()
    ((name, group),) = berlin.timekeeper._gateway_definitions.gateway_sets.items()
    berlin.timekeeper._gateway_definitions.gateway_sets = {name: replace(group, members=[*group.members] * 5)}
    monkeypatch.setattr(berlin.timekeeper._gateway_definitions, "reload_if_changed", lambda _sets: None)
    berlin.find(down=True)
    pings.clear()
    berlin.seconds += 60
    berlin.tick()
    assert len(pings) == 3
    berlin.timekeeper._gateway_definitions.gateway_sets = {name: replace(group, probe_interval_s=0)}
    berlin.seconds += 60
    berlin.tick()
    assert len(pings) == 3


def test_gateway_with_recent_traffic_is_not_pinged(berlin, monkeypatch):
    pings = []
    berlin.tick()
    monkeypatch.setattr(berlin.timekeeper, "_send_ping", lambda *_: pings.append(berlin.seconds))
    row = berlin.table.find_row(b"north")
    for _ in range(40):
        health.record_gateway_success(berlin.table, row, 1_000 * berlin.seconds, WALL)
        berlin.tick()
    assert pings == []
    last = berlin.seconds
    for _ in range(20):
        berlin.tick()
    assert pings[0] - last in (28, 30), "after the ping interval of its gateway set"


def test_no_pings_until_streams_process_is_ready(berlin):
    """Trunk registration waits as well."""
    north = {"uri": "sip:192.0.2.50", "username": "us", "password": "x", "register_seconds": 300}
    sets = {"carriers": GatewaySetSettings.model_validate({"members": {"north": north}})}
    berlin.context.config = berlin.context.config.model_copy(update={"gateways": sets})
    flow, row, pings = SimpleNamespace(owner_process_state=0), berlin.table.find_row(b"north"), []
    berlin.context.stream_tables = SimpleNamespace(
        flow_tables=SimpleNamespace(tables=[SimpleNamespace(owner_process_state=0), flow])
    )
    for flow.owner_process_state in (0, STREAMS_PROCESS_STATE_ACCEPTING, 0):
        berlin.seconds += 60
        berlin.tick()
        pings.append((berlin.timekeeper._ping_sequence_number, berlin.table.read_u32(row, REGISTER_CSEQ_FIELD) > 0))
    assert pings == [(0, False), (1, True), (2, True)]
    assert berlin.table.read_u64(row, REGISTERED_AT_FIELD) == WALL // 1_000 + 124
    berlin.context.tables.cluster_state = SharedClusterState.create(None, 1, ["vip"])
    berlin.context.config = with_setting(berlin.context.config, "dialog", "sharing_tag", "vip")
    berlin.seconds += 600
    berlin.tick()
    results = (berlin.timekeeper._ping_sequence_number, berlin.table.read_u32(row, REGISTRATION_STATE_FIELD))
    assert results == (2, STATE_NOT_REGISTERED), "a standby node sends nothing either"


def test_state_change_is_published_again_after_lock_timeout(context, berlin):
    neighbour, facts = Site(context, 2, "berlin"), context.tables.gateway_states
    berlin.tick(), berlin.find(down=True)
    stripes = range(facts.lock_stripe_mask + 1)
    for number in stripes:
        facts.lock_stripe(number)
    berlin.tick()
    for number in stripes:
        facts.arena.unlock(facts.stripe_lock_offset(number))
    assert context.tables.process_table.counter_total(LOCK_TIMEOUTS) == 1
    assert [site.tick() for site in (neighbour, berlin, neighbour)] == [0, 1, 1]


def test_enable_command_applies_until_configured_state_changes(context):
    states = GatewayStateStore(context.tables.gateway_states, LOCAL_NODE, HybridClock())
    for before, expected, now in product((True, False), repeat=3):
        override_gateway_admin_state(GatewayEntry("north", "", before), expected, states, WALL)
        results = is_gateway_enabled(GatewayEntry("north", "", now), states)
        assert results == (expected if now == before else now)


def test_command_superseded_by_configuration_does_not_return(context):
    states = GatewayStateStore(context.tables.gateway_states, LOCAL_NODE, HybridClock())
    timekeeper, table, results = GatewayHealthMonitor(context), context.tables.gateways, []
    row = table.find_or_allocate_row(b"north", NOW)
    steps = [(True, False), (False, None), (True, None), (True, False), (False, None), (False, True)]
    for index, (configured, command) in enumerate(steps):
        members = {"north": {"uri": "sip:192.0.2.50", "enabled": configured}}
        sets = {"a": GatewaySetSettings.model_validate({"probe": 0, "members": members})}
        context.config = context.config.model_copy(update={"gateways": sets})
        if command is not None:
            override_gateway_admin_state(GatewayEntry("north", "", configured), command, states, WALL)
        timekeeper.tick(60.0 * index, WALL)
        results.append(not table.is_disabled(row))
    assert results == [False, False, True, False, False, True]


def test_carrier_command_is_superseded_too_and_truncated_one_ignored(context):
    states = GatewayStateStore(context.tables.gateway_states, LOCAL_NODE, HybridClock())
    source = GatewayDefinitionSource(Path(), context.tables.gateways)
    source.data_from_database = {"carriers": {name: [False, False, "", []] for name in "ab"}}
    override_gateway_admin_state(GatewayEntry("#a", "", True), False, states, WALL)
    states.write_state(RECORD_KIND_ADMIN_STATE, b"#b", b"\1", WALL)
    assert [
        record.gateway_or_node_key[-1] for record in find_outdated_admin_state_overrides(source, states, set(), WALL)
    ] == [b"#a"]
    assert [is_gateway_enabled(carrier, states) for carrier in source.carriers] == [False, False]


def test_dispatcher_priorities_only_order_failover(node):
    entry = GatewayEntry("north", "sip:192.0.2.1")
    groups = {t: GatewaySetDefinition("weight", 30, False, t, 1, [entry]) for t in ("", "dr_gateways", "dispatcher")}
    source: Any = SimpleNamespace(gateway_sets=groups, route_snapshot=None, open_rate_tables=dict)
    sets = build_gateways(source, node.gateways, lambda: 0.0).sets
    assert [sets[table].balances_across_priorities for table in groups] == [False, False, True]


def test_rules_are_active_within_their_time_recurrence():
    is_active = {0: False, 1: True}
    route_table = SimpleNamespace(
        is_time_window_active=is_active.__getitem__, set_time_window_active=is_active.__setitem__
    )
    daily = "UTC|20260101T120000||PT2H|DAILY"
    source: Any = SimpleNamespace(route_snapshot=None, data_from_database={"times": [daily, f"!({daily})"]})
    timekeeper, results = RoutingScheduleEvaluator(), []
    timekeeper.update_active_time_conditions(source, NOW)
    assert is_active == {0: False, 1: True}
    source.route_snapshot = route_table
    for hour in (11, 12, 13, 14):
        timekeeper.update_active_time_conditions(source, NOW - NOW % 86_400 + 3_600 * hour)
        results.append((is_active[0], is_active[1]))
    assert results == [(False, True), (True, False), (True, False), (False, True)]


# -- `ds_reload` while an earlier load is in progress ---------------------------------------------


@pytest.fixture
def config(tmp_path: Path) -> Config:
    node = NodeSettings(id=7, domains=("example.com",), runtime_dir=tmp_path)
    sections = {"storage": {"urls": ["sqlite:///x.db"]}, "gateways": {"out": {"table": "dispatcher"}}}
    return Config.model_validate({"node": node, "location": {"capacity": 1_000}, **sections})


class Storage:
    """Fake storage process that finishes a load in progress, then one load per request."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.table, self.queries = context.tables.gateways, 1
        self.table.set_loading_from_db(True)

    def put(self, _query: bytes) -> bool:
        self.queries += 1
        return True

    def beat(self) -> None:
        if self.queries:
            self.queries -= 1
            self.table.publish_gateway_list_version(self.table.db_gateway_list_version + 1)
            self.table.count_db_load_attempt()
            self.table.set_loading_from_db(False)


def test_reload_is_not_satisfied_by_earlier_load(context, monkeypatch):
    storage = Storage(context)
    monkeypatch.setattr(gateways, "mailbox_for_storage_queries", lambda _: storage)
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: storage.beat())
    commands = gateways.GatewayCommands(context)
    assert commands.ds_reload() == commands.reg_reload() == "OK"
    assert context.tables.gateways.db_gateway_list_version == 3
    for field in ("aor", "contact", "registrar"):
        with pytest.raises(CommandError, match="No such registrant in database"):
            commands.reg_reload(**{field: "sip:x"})


def test_lb_resize_of_first_row_in_full_table_lasts_until_reload(context, monkeypatch):
    context.tables = replace(context.tables, gateways=GatewayTable.create(None, 1))
    # so that no other gateway takes its row
    context.tables.gateways.find_or_allocate_row(b"north", 2**32 - 1)
    context.config = context.config.model_copy(update={"gateways": context.config.gateways | SETS})
    storage, commands, results = Storage(context), gateways.GatewayCommands(context), []
    monkeypatch.setattr(gateways, "mailbox_for_storage_queries", lambda _: storage)
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: storage.beat())
    for order in (lambda: commands.lb_resize("north", "calls", 3), commands.lb_reload):
        assert order() == "OK"
        results.append(commands.lb_list()["Destinations"][0]["Resources"][0]["max"])
    assert results == [3, 30]


# -- Scheduling of OPTIONS pings -------------------------------------------------------------------


EACH_MINUTE = [0, 60, 120]
SUSPECT_PING_TIMES = [*range(60), *range(69, 130, 10)]  # every second for a minute, then less often


@pytest.mark.parametrize(
    ("entry", "interval", "down", "last_response_s", "expected"),
    [
        ({}, 60, 0, 0, EACH_MINUTE),
        ({}, 60, 0, 1_050, [110]),  # a call has shown that the gateway is up
        ({"our_name": "sbc.example.com"}, 60, 0, 1_050, EACH_MINUTE),
        ({}, 60, 1, 1_050, SUSPECT_PING_TIMES),
        ({}, 5, 1, 0, [*range(60), *range(64, 130, 5)]),
        ({"probing": PROBE_WHILE_DOWN}, 60, 0, 0, []),
        ({"probing": PROBE_WHILE_DOWN}, 60, 1, 0, SUSPECT_PING_TIMES),
        ({"probing": PROBE_NEVER}, 60, 1, 0, []),
    ],
)
def test_gateway_is_pinged_when_no_traffic_shows_its_state(node, entry, interval, down, last_response_s, expected):
    timekeeper, north = (GatewayHealthMonitor(node.context), GatewayEntry("north", "sip:192.0.2.50", **entry))
    node.gateways.write_u64(node.row, LAST_RESPONSE_AT_FIELD, last_response_s * 1_000)

    def play(down: int, started_at: float) -> list[int]:
        node.gateways.write_u32(node.row, IS_DOWN_FIELD, down)
        results = []
        for second in range(130):
            if timekeeper._is_ping_due(north, interval, started_at + second):
                timekeeper._send_ping(north, started_at + second)
                results.append(second)
        return results

    assert play(down, 1_000.0) == expected
    if expected == SUSPECT_PING_TIMES:
        play(0, 2_000.0)
        assert play(1, 3_000.0) == expected, "the gateway has been up in between"
