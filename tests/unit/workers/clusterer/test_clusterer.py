"""Tests for the clusterer process: message forwarding, commands, counters and logging."""

from __future__ import annotations

import re
import time
from collections import Counter
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import orjson
import pytest

from proxy.cluster.change_encoder import ChangeEncoder
from proxy.cluster.cluster_outbox import DATA_SOCKET_ID
from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT
from proxy.cluster.digests import AntiEntropyDigests
from proxy.cluster.frames import ClusterFrame, decode_frame, encode_frame
from proxy.cluster.link import ReplicationLinkState
from proxy.cluster.messages import CallAndRateCountsMessage, ClusterHeartbeat, FrameKind, HelloMessage
from proxy.cluster.settings import make_secret_fingerprint
from proxy.cluster.store import RecordExpiryCutoffs
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.encoding.decoded import encode_dialog_record as encode_dialog
from proxy.dialog.encoding.record import read_dialog_id
from proxy.dialog.profiles import COUNT_WHEN_QUOTA_IS_FULL, GATEWAY_CALLS_PROFILE, gateway_quota_key
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.gateways.gateway import GatewayEntry
from proxy.limits import counters as counter_ids
from proxy.limits.counters import CALL_AND_REGISTRATION_EVENTS_LOST
from proxy.script_tables.record import NEVER_EXPIRES, ScriptTableRecord
from proxy.script_tables.record import encode_script_table_record as encode_record
from proxy.shm import layout
from proxy.shm.batch_scan import iter_batches
from proxy.shm.cipher_switch import NO_TRANSITION, ROLLBACK_PERIOD_S, read_switch_time
from proxy.shm.dialog_table import DialogTable
from proxy.shm.gateway_table import CALL_LIMIT_OVERRIDE_FIELD, OVER_CALL_LIMIT_COUNTER, GatewayTable
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.history_codec import concatenate_events
from proxy.shm.node_health import NO_MEDIA_RELAY_KEY, RELAY_UNTRIED_KEY, publish_health_value
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.shm.table_ids import DIALOGS_TABLE_ID, GATEWAY_STATES_TABLE_ID, LOCATION_TABLE_ID, SCRIPT_TABLES_TABLE_ID
from proxy.storage.queries import decode_storage_query
from proxy.versions.hlc import HybridClock
from tests.support.cluster.clusterer import WALL, Clusterer, config
from tests.support.cluster.gateway_sets import SETS
from tests.support.cluster.gateway_sets import did as call_of
from workers.clusterer import message_relays, saved_state
from workers.clusterer.bus import QUEUE_SIZE_BY_CHANNEL
from workers.clusterer.gateway_quotas import UNLIMITED_QUOTA, BackgroundGatewayCallCounter, GatewayChannelCounters
from workers.clusterer.node_report import NodeReport
from workers.clusterer.nodes import configured_nodes
from workers.clusterer.operator_commands import MAX_STORED_COMMAND_RESULTS
from workers.clusterer.process import ClustererProcess
from workers.clusterer.readiness import FailoverReadiness
from workers.clusterer.report import PEER_DISCOVERY_GRACE_MS, REPEATED_WARNING_INTERVAL_MS, ClusterStatusReporter
from workers.clusterer.table_adapters import (
    create_dialog_adapter,
    create_script_table_adapter,
    open_replicated_table_store,
)
from workers.clusterer.topology import ClusterTopology
from workers.control.commands import CommandRegistry
from workers.control.commands.cluster import ClusterCommands
from workers.control.commands.command import CommandError
from workers.runtime.anycast_messages import ANYCAST_BROADCAST_MESSAGE_TYPE, ANYCAST_DATAGRAM_MESSAGE_TYPE
from workers.runtime.dialogs import create_dialog_tracker
from workers.runtime.internal_messages import InternalMessage
from workers.settings.replicated_data import OPENSIPS_CAPABILITY_BY_COUNTER_TYPE, REPLICATED_DATA_KINDS
from workers.settings.storage import DialogSettings
from workers.tables.cluster import CLUSTER_STATUS_BYTES

__all__ = ["config"]  # fixtures, which pytest finds by name


@pytest.fixture
def clusterer(context: Any) -> Clusterer:
    return Clusterer(context)


@pytest.mark.parametrize(
    ("to", "reachable", "recipients"),
    [(0, (2, 3), [2, 3]), (0, (3,), [3]), (3, (2, 3), [3]), (2, (2, 3), [2]), (2, (3,), []), (0x102, (2,), [])],
)
def test_rows_are_sent_once_to_each_recipient(to, reachable, recipients, clusterer):
    clusterer.set_reachable(*reachable, next_hop=reachable[0])
    message = bytes((InternalMessage.PROVISIONED_ROWS,)) + to.to_bytes(2, "little") + b"rows"
    assert clusterer.provisioning_relay.send(message)
    assert clusterer.sent(FrameKind.PROVISIONED_ROWS) == [(node, b"rows") for node in recipients]


def test_events_are_queued_until_peer_is_reachable(clusterer, context, monkeypatch):
    monkeypatch.setattr(message_relays, "MAX_QUEUED_HISTORY_EVENTS", 3)
    events = message_relays.HistoryEventForwarder(clusterer.topology)
    clusterer.set_reachable()
    for number in range(5):
        assert events.send(bytes((InternalMessage.HISTORY_EVENT, number)))
    assert context.tables.process_table.counter_total(CALL_AND_REGISTRATION_EVENTS_LOST) == 2
    assert clusterer.sent(FrameKind.HISTORY_EVENT) == []
    clusterer.set_reachable(2, 3)
    events.send_queued_events(), events.send_queued_events()
    newest = [(node, bytes((number,))) for node in (2, 3) for number in (2, 3, 4)]
    assert clusterer.sent(FrameKind.HISTORY_EVENT) == newest
    assert events.send(bytes((InternalMessage.HISTORY_EVENT, 9)))
    assert clusterer.sent(FrameKind.HISTORY_EVENT) == [(node, b"\x09") for node in (2, 3)], (
        "sent at once while the peers are reachable"
    )
    frame = ClusterFrame(FrameKind.HISTORY_EVENT, 1, 2, 7, 5, 1, b"event")
    clusterer.topology.clusters[1].on_frame(encode_frame(frame), 0, WALL)
    assert context.tables.history_event_inbox.pop_batch(9) == [(0, b"", 0, b"event")]


@pytest.mark.parametrize("steady_ms", [0, WALL])
def test_events_are_sent_in_one_frame(clusterer, context, steady_ms):
    bodies, cluster = [b"one", b"two"], clusterer.topology.clusters[1]
    beat = ClusterHeartbeat(WALL, 0, 0, 0, True, True, 0, True, (), (), steady_ms)
    for each in clusterer.topology.clusters.values():
        each.membership.on_heartbeat(2, beat, 0, WALL)
    clusterer.set_reachable(2)
    assert clusterer.history_event_relay.send(
        bytes((InternalMessage.HISTORY_EVENT_BATCH,)) + concatenate_events(bodies)
    )
    kind = FrameKind.HISTORY_EVENT_BATCH
    ((_, body),) = clusterer.sent(kind)
    cluster.on_frame(encode_frame(ClusterFrame(kind, 1, 2, 7, 5, 1, body + b"\x09\0cut")), 0, WALL)
    assert [data for *_, data in context.tables.history_event_inbox.pop_batch(9)] == bodies


def test_queued_events_are_paced_to_socket_capacity(clusterer):
    events, sent_counts = clusterer.history_event_relay, []
    clusterer.set_reachable()
    for number in range(500):
        events.send(b"%c%03d" % (InternalMessage.HISTORY_EVENT, number))
    assert not events.has_backlog, "there is no backlog while no peer is reachable"
    clusterer.set_reachable(3)
    events.send(b"%c500" % InternalMessage.HISTORY_EVENT)
    while sent := clusterer.sent(FrameKind.HISTORY_EVENT):
        sent_counts += [int(body) for _, body in sent]
        assert len(sent) < QUEUE_SIZE_BY_CHANNEL[DATA_SOCKET_ID] / 2, "leaves queue capacity for table changes"
        assert events.has_backlog == (len(sent_counts) < 501)
        events.send_queued_events()
    assert sent_counts == [*range(501)]


def test_non_command_messages_are_forwarded_to_peers(clusterer):
    clusterer.set_reachable(2, 3)
    clusterer.commands.on_message(bytes((ANYCAST_BROADCAST_MESSAGE_TYPE,)) + b"SIP/2.0 200 OK")
    assert clusterer.sent(FrameKind.ANYCAST_DATAGRAM_COPY) == [(node, b"SIP/2.0 200 OK") for node in (2, 3)]
    clusterer.commands.on_message(bytes((ANYCAST_DATAGRAM_MESSAGE_TYPE, 3, 0)) + b"of the second cluster")
    assert clusterer.sent(FrameKind.ANYCAST_HANDOVER) == [(3, b"of the second cluster")]
    assert clusterer.run_command("reload") == ""


STATISTIC_BY_COUNTER = (  # counters of the bus and of each cluster, as name or name=statistic
    "sent=frames_sent sent_bytes=bytes_sent received=frames_received received_bytes=bytes_received "
    "dropped_frames=frames_dropped dropped_beats=beats_dropped bad_frames impostors "
    "refused_connections=connections_refused",
    "bad_frames stale_frames unknown_frames relayed=frames_relayed resends gaps clock_leads "
    "records=records_sent applied=records_applied refused=records_refused hellos_refused overruns "
    "snapshots snapshots_failed repaired=records_repaired",
)


def test_each_counter_is_added_to_its_statistic_once(clusterer, context):
    report, sums = ClusterStatusReporter(clusterer.topology, {}), Counter[int]()
    of_clusters = [
        (cluster.outbox.counters, STATISTIC_BY_COUNTER[1]) for cluster in clusterer.topology.clusters.values()
    ]
    for now, more in enumerate((2, 0, 1)):
        for counts, mapping in ((clusterer.bus.traffic_counters, STATISTIC_BY_COUNTER[0]), *of_clusters):
            for number, names in enumerate((word.split("=") for word in mapping.split()), 1):
                counts[names[0]] += more * number
                sums[counter_ids.SHM_COLUMN_BY_COUNTER_NAME[f"sipherd:cluster_{names[-1]}"]] += more * number
        report.tick(now, WALL)
        assert {each: context.tables.process_table.counter_total(each) for each in sums} == sums


def test_invalid_peer_frames_are_counted(clusterer, context):
    cluster = clusterer.topology.clusters[2]
    cluster.on_frame(b"no frame", 0, WALL)
    for kind, epoch, body in (
        (99, 5, b"of a later version"),
        (FrameKind.HELLO, 5, HelloMessage(1, 0, 0, 0, (LOCATION_TABLE_ID,)).encode()),
        (FrameKind.COUNTS, 4, CallAndRateCountsMessage(()).encode()),  # sent before the peer's last restart
    ):
        for _ in range(2):
            cluster.on_frame(encode_frame(ClusterFrame(kind, 2, 2, 7, epoch, 1, body)), 0, WALL)
    ClusterStatusReporter(clusterer.topology, {}).tick(0, WALL)
    error_counters = (
        *(counter_ids.CLUSTER_BAD_FRAMES, counter_ids.CLUSTER_UNKNOWN_FRAMES),
        *(counter_ids.CLUSTER_HANDSHAKES_REJECTED, counter_ids.CLUSTER_FRAMES_FROM_BEFORE_RESTART),
    )
    assert [context.tables.process_table.counter_total(counter) for counter in error_counters] == [1, 2, 2, 2]


def test_rejected_connections_are_logged_once_a_minute(clusterer, lines):
    report = ClusterStatusReporter(clusterer.topology, {})
    clusterer.rejected_addresses = ["192.0.2.9", "192.0.2.8"]
    clusterer.bus.pop_peers_that_rejected_our_auth = lambda: {3}
    logged = []
    for now in (0, 2_000, REPEATED_WARNING_INTERVAL_MS - 1, REPEATED_WARNING_INTERVAL_MS):
        report.tick(500_000 + now, WALL)
        logged.append(sum("cluster connection rejected" in line for line in lines))
    assert logged == [2, 2, 2, 4]
    assert sum("cluster connection rejected source=192.0.2.8" in line for line in lines) == 2
    assert sum("this node is refused by=3" in line for line in lines) == 2


def test_oversized_status_is_logged_and_previous_status_kept(clusterer, context, lines):
    for results in ({"1": ""}, {"2": "x" * CLUSTER_STATUS_BYTES}):
        ClusterStatusReporter(clusterer.topology, results).tick(0, WALL + 5)
        page = orjson.loads(context.tables.cluster_status.read())
        assert (page["at"], page["epoch"], page["answers"]) == (WALL + 5, WALL, {"1": ""})
    assert page["clusters"][0]["tags"] == [{"Tag": "vip", "Cluster": 1, "State": "backup"}]
    assert [node["node_id"] for node in page["clusters"][1]["topology"]["Nodes"]] == [7, 2, 3]
    assert 'cluster status too large reason="a page holds at most' in lines[-1]


@pytest.mark.parametrize("is_enabled", [False, True])
def test_peer_datagrams_and_rows_are_accepted_only_if_configured(is_enabled, context):
    options = {"anycast": is_enabled, "provisioned": ("domain",) * is_enabled}
    settings = context.config.cluster.model_copy(update=options)
    context.config = context.config.model_copy(update={"cluster": settings})
    context.eventfds_of_change_readers = [context.wakeup_fd] * 4
    context.tables.history_event_inbox = None  # no history is kept
    cluster = Clusterer(context).topology.clusters[1]
    for kind in (FrameKind.ANYCAST_DATAGRAM_COPY, FrameKind.PROVISIONED_ROWS, FrameKind.HISTORY_EVENT):
        cluster.on_frame(encode_frame(ClusterFrame(kind, 1, 2, 7, 5, 1, b"SIP/2.0 200 OK\r\n\r\n")), 0, WALL)
    assert cluster.outbox.counters["unknown_frames"] == (0 if is_enabled else 2)
    query_ids = [decode_storage_query(data).query_id for *_, data in context.tables.storage_query_inbox.pop_batch(9)]
    assert query_ids == [2] * is_enabled, "the original sender, whichever node relayed them"


@pytest.mark.parametrize(
    ("name", "arguments", "error"),
    [
        ("set_status", {"cluster": 3, "node": 2, "status": False}, "Cluster not found"),
        ("set_status", {"cluster": 1, "node": 3, "status": False}, "Node not found"),
        ("remove_node", {"cluster": 3, "node": 2}, "Cluster not found"),
        ("remove_node", {"cluster": 1, "node": 7}, "This node cannot remove itself"),
        ("remove_node", {"cluster": 1, "node": 3}, "Node not found"),
        ("set_cap_status", {"cluster": 2, "capability": "usrloc-contact-repl", "status": False},
         "Capability not found"),
        ("activate", {"tag": "other"}, "Sharing tag not found"),
        ("activate", {"tag": "vip/2"}, "Sharing tag not found"),
        ("synchronize", {"table": 1}, "No other node can be reached"),
        ("synchronize", {"table": DIALOGS_TABLE_ID},
         "No cluster of this node replicates this data: see [cluster] contents"),
    ],
)  # fmt: skip
def test_invalid_command_changes_nothing(name, arguments, error, clusterer):
    assert clusterer.run_command(name, **arguments) == error
    assert clusterer.topology.saved_state.operator_commands_in_effect == []
    assert clusterer.peers == [{2, 3}]


def test_commands_apply_per_cluster_until_overridden(clusterer, context):
    assert clusterer.run_command("set_status", cluster=2, node=2, status=False) == ""
    assert (clusterer.nodes, clusterer.peers[-1]) == ({1: {2}, 2: {3}}, {2, 3})
    assert clusterer.run_command("set_status", cluster=2, node=3, status=False) == ""
    assert clusterer.peers[-1] == {2}, "the peer is still needed for the other cluster"
    assert clusterer.run_command("set_status", cluster=2, node=2, status=True) == ""
    assert clusterer.run_command("set_status", cluster=1, node=2, status=True) == ""
    assert clusterer.run_command("remove_node", cluster=1, node=2) == ""
    assert clusterer.nodes == {1: set(), 2: {2}}
    for status in (False, True):
        assert clusterer.run_command("set_status", cluster=1, node=7, status=status) == ""
        assert [cluster.enabled for cluster in clusterer.topology.clusters.values()] == [status, True]
    pipes = {"cluster": 2, "capability": OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[COUNT_KIND_RATE_LIMIT], "status": False}
    assert clusterer.run_command("set_cap_status", **pipes) == ""
    context.tables.cluster_state.set_clusterer_instance_id(clusterer.topology.saved_state.start_epoch)
    successor = Clusterer(context)
    assert successor.nodes == clusterer.nodes
    successor.commands.discard_saved_remove_node_commands()
    left = [name for name, _ in successor.topology.saved_state.operator_commands_in_effect]
    assert left == [*["set_status"] * 4, "set_cap_status"]
    assert Clusterer(context).nodes == {1: {2}, 2: {2}}, "a cleared removal is not applied again"
    context.tables.cluster_state.set_clusterer_instance_id(0)
    assert Clusterer(context).nodes == {1: {2}, 2: {2, 3}}, "a newly started server ignores the saved commands"


@pytest.mark.parametrize("tag", ["vip", "vip/1"])
def test_a_tag_becomes_active_in_its_cluster(clusterer, tag):
    assert clusterer.run_command("activate", tag=tag) == ""
    assert clusterer.activated == [(clusterer.topology.clusters[1], "vip")]


@pytest.mark.parametrize("is_later", [False, True])
def test_disabled_nodes_and_capabilities_are_shown_as_disabled(clusterer, context, is_later):
    one = clusterer.topology.clusters[1]
    if is_later:  # some tables were added after the first version
        one.settings = replace(one.settings, tables=(), optional_tables=one.settings.tables)
    attributes = {"db_id": 4, "description": "office", "sip_addr": "sip:192.0.2.2"}
    clusterer.topology.nodes = [
        node._replace(**attributes) if node.node_id == 2 else node for node in clusterer.topology.nodes
    ][::-1]
    off = {"cluster": 2, "node": 3, "status": False}
    assert clusterer.run_command("set_status", **off) == ""
    for cluster, capability in (
        (1, "usrloc-contact-repl"),
        (2, OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[COUNT_KIND_RATE_LIMIT]),
    ):
        off = {"cluster": cluster, "capability": capability, "status": False}
        assert clusterer.run_command("set_cap_status", **off) == ""
    assert clusterer.run_command("synchronize", table=LOCATION_TABLE_ID) == "No other node can be reached"
    clusterer.set_reachable(2)
    receiver = one.link_by_peer[2].receiver
    receiver.state, clusterer.topology.last_tick_at = ReplicationLinkState.FOLLOWING, 77
    assert clusterer.run_command("synchronize", table=LOCATION_TABLE_ID) == ""
    assert (receiver.state, receiver.next_resync_at) == (ReplicationLinkState.CATCHING_UP, 77)
    ClusterStatusReporter(clusterer.topology, {}).tick(0, time.time_ns() // 1_000_000)
    commands = CommandRegistry(context)
    more = {"db_id": -1, "description": "none", "sip_addr": "none"}
    two, three = (
        {"node_id": node, "url": f"tcp://127.0.0.{node}:5555", **more, **state}
        for node, state in (
            (2, {"link_state": "Up", "state": "enabled", "next_hop": "2", **attributes}),
            (3, {"link_state": "Down", "state": "disabled", "next_hop": "none"}),
        )
    )
    assert commands.call("clusterer_list", {})["Clusters"] == [
        {"cluster_id": 1, "Nodes": [two]},
        {"cluster_id": 2, "Nodes": [two, three]},
    ]
    capabilities = [
        {each["name"]: each["enabled"] for each in cluster["Capabilities"]}
        for cluster in commands.call("clusterer_list_cap", {})["Clusters"]
    ]
    assert capabilities[0].pop("usrloc-contact-repl") == "no"
    assert {*capabilities[0].values()} == {"yes"}
    assert capabilities[1] == {OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[COUNT_KIND_RATE_LIMIT]: "no"}
    clusterer.topology.last_tick_at = 99
    for cluster, capability in (
        (1, "usrloc-contact-repl"),
        (2, OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[COUNT_KIND_RATE_LIMIT]),
    ):
        clusterer.run_command("set_cap_status", cluster=cluster, capability=capability, status=True)
    assert (
        not one.replication.disabled_tables
        | clusterer.topology.clusters[2].profile_and_rate_limit_counts.disabled_count_kinds
    )
    assert receiver.next_resync_at == 99, "resynchronises the changes missed while disabled"


def test_synchronize_uses_any_cluster_with_reachable_node(clusterer):
    one, two = clusterer.topology.clusters.values()
    two.settings = one.settings
    two.link_by_peer[3].receiver.state = ReplicationLinkState.FOLLOWING
    assert clusterer.run_command("synchronize", table=LOCATION_TABLE_ID) == ""


def test_obsolete_saved_commands_do_not_block_others(clusterer):
    clusterer.topology.saved_state.operator_commands_in_effect = [
        ("of a later version", {}),
        ("remove_node", {"cluster": 1, "node": 2, "of a later version": 1}),
        ("remove_node", {"cluster": 2, "node": 9}),
        ("remove_node", {"cluster": 2, "node": 3}),
    ]
    clusterer.commands.replay_saved_commands()
    assert clusterer.nodes == {1: {2}, 2: {2}}


def test_command_results_are_limited_to_status_page_size(clusterer):
    for _ in range(MAX_STORED_COMMAND_RESULTS + 3):
        clusterer.run_command("set_status", cluster=1, node=2, status=True)
    assert [*clusterer.commands.error_by_command_id] == [
        str(index) for index in range(4, MAX_STORED_COMMAND_RESULTS + 4)
    ]


def test_epoch_increases_despite_clock_rollback_or_lost_file(context):
    (context.config.node.runtime_dir / "cluster.new").write_bytes(b"left by a death" * 99)
    first = saved_state.load_clusterer_state_file(context, WALL)
    assert first.start_epoch == WALL
    second = saved_state.load_clusterer_state_file(context, 5)
    assert second.start_epoch == WALL + 1
    assert second.file.stat().st_mode & 0o007 == 0
    second.file.unlink()
    context.tables.cluster_state.set_clusterer_instance_id(second.start_epoch)
    third = saved_state.load_clusterer_state_file(context, 5)
    assert third.start_epoch == WALL + 2
    nonsense = b'{"epoch": %d, "nodes": [[1]], "synced": 1, "standing": [7, ["x"], ["x", 5]]}'
    more = b'{"epoch": "1", "nodes": [["1"], 1], "reached": [[2], "3"], "standing": [[[1], {}]]}'
    for damaged in (b"[1]", nonsense % saved_state.MAX_START_EPOCH, more):
        third.file.write_bytes(damaged)
        state = saved_state.load_clusterer_state_file(context, WALL + 9)
        assert (state.start_epoch, state.node_rows, state.synced_clusters, state.operator_commands_in_effect) == (
            WALL + 9,
            None,
            [],
            [],
        )
        assert not state.reachable_peers


def test_state_file_write_failure_is_logged_once(context, lines):
    memory = saved_state.load_clusterer_state_file(context, WALL)
    good, bad = memory.file, memory.file / "below a file"
    logged = []
    for memory.file in (bad, bad, good, bad):
        memory.write()
        logged.append((memory.write_error != "", sum("cannot write" in line for line in lines)))
    assert logged == [(True, 1), (True, 1), (False, 1), (True, 2)]
    assert re.search(r'file=".*below a file" reason=.*Not a directory', lines[-1])


def test_synced_state_survives_restart(clusterer, context):
    clusterer.topology.clusters[1].anti_entropy.mark_initial_sync_complete("an operator said so")
    clusterer.topology.clusters[1].link_by_peer[2].receiver.state = ReplicationLinkState.CATCHING_UP
    ClusterStatusReporter(clusterer.topology, {}).tick(0, WALL)
    assert saved_state.load_clusterer_state_file(context, WALL).synced_clusters == [1]
    clusterer.topology.clusters[1].anti_entropy.has_completed_initial_sync = False
    ClusterStatusReporter(clusterer.topology, {}).tick(0, WALL)
    assert saved_state.load_clusterer_state_file(context, WALL).synced_clusters == [], (
        "a cluster that is no longer synced is not saved as synced"
    )


def test_each_cluster_event_has_its_log_level(clusterer, lines):
    levels = {
        "error": ["node rejected"],
        "warning": ["node down", "clock leads", "changes lost", "bad frame"],
        "notice": ["node up", "node removed", "synced", "sharing tag changed"],
        "info": ["next hop"],
    }
    expected = [(level, event) for level, events in levels.items() for event in events]
    for _, event in expected:
        clusterer.topology.clusters[2].outbox.log_event(event, "node 3")
    del lines[:]
    ClusterStatusReporter(clusterer.topology, {}).tick(0, WALL)
    logged = [line.removesuffix(' cluster=2 what="node 3"\n').split(maxsplit=3) for line in lines]
    assert [(level, event) for _, level, _, event in logged] == expected


def test_failed_state_file_write_is_retried(clusterer):
    memory, report = clusterer.topology.saved_state, ClusterStatusReporter(clusterer.topology, {})
    memory.reachable_peers, good = [], memory.file
    memory.file = good / "below a file"
    memory.write(), report.tick(0, WALL)
    memory.file, failures = good, []
    for now in (saved_state.WRITE_RETRY_DELAY_MS - 1, saved_state.WRITE_RETRY_DELAY_MS):
        report.tick(now, WALL)
        failures.append(memory.write_error != "")
    assert failures == [True, False]
    good.unlink(), report.tick(9 * saved_state.WRITE_RETRY_DELAY_MS, WALL)
    assert not good.exists(), "a successful write is not repeated"


@pytest.mark.parametrize("is_same", [True, False])
def test_recreated_table_is_not_synced(is_same, context):
    before = saved_state.load_clusterer_state_file(context, WALL)
    before.synced_clusters = [1, "2"]
    before.replicated_table_hash_seeds = before.replicated_table_hash_seeds if is_same else [5]
    before.node_rows, before.reachable_peers = [["1", None]], [2, 3]
    before.write()
    after = saved_state.load_clusterer_state_file(context, WALL)
    expected = ([1] if is_same else [], before.node_rows, before.reachable_peers)
    assert (after.synced_clusters, after.node_rows, after.reachable_peers) == expected
    clusters = Clusterer(context).topology.clusters.values()
    assert [cluster.anti_entropy.has_completed_initial_sync for cluster in clusters] == [is_same, False]


def test_node_that_lost_a_policy_table_is_not_synced(context, tmp_path):
    context.config = context.config.model_copy(update={"tables": {"notes": None}})
    results = []
    for number, seed in enumerate((5, 5, 6)):
        context.tables.script_tables = {"notes": SharedKeyValueStore.create(f"{tmp_path}/{number}", 9, seed=seed)}
        memory = saved_state.load_clusterer_state_file(context, WALL)
        results.append(memory.synced_clusters)
        memory.synced_clusters = [1]
        memory.write()
    assert results == [[], [1], []]
    assert len(memory.replicated_table_hash_seeds) == 3, (
        "location, gateway states and the policy table; other tables do not matter"
    )
    settings = Clusterer(context).topology.clusters[1].settings
    assert (settings.tables, settings.optional_tables) == (
        (LOCATION_TABLE_ID, GATEWAY_STATES_TABLE_ID),
        (SCRIPT_TABLES_TABLE_ID,),
    ), "policy tables are optional"
    cluster = context.config.cluster.model_copy(update={"contents": ("location",)})
    context.config = context.config.model_copy(update={"cluster": cluster})
    assert saved_state.read_replicated_table_hash_seeds(context) == [context.tables.location.hash_seed], (
        "only the replicated tables"
    )


def test_synced_state_is_kept_while_node_list_is_unknown(clusterer):
    """The database that lists the nodes may be unreachable."""
    memory = clusterer.topology.saved_state
    memory.synced_clusters = [1]
    clusterer.topology.clusters.clear()
    ClusterStatusReporter(clusterer.topology, {}).tick(0, WALL)
    assert memory.synced_clusters == [1]


def test_gateway_channels_are_divided_in_one_cluster_only(context):
    context.config = context.config.model_copy(update={"dialog": DialogSettings(enabled=True)})
    context.tables.dialog_profiles = DialogProfileTable.create(None, 16, 16)
    topology = Clusterer(context).topology
    assert [topology.clusters[cluster_id].replication.this_node_supports_gateway_quotas for cluster_id in (1, 2)] == [
        True,
        False,
    ]
    assert [topology.replicated_counter_types(cluster_id) for cluster_id in (1, 2)] == [
        [COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT],
        [COUNT_KIND_RATE_LIMIT],
    ]
    ClusterStatusReporter(topology, {}).tick(0, WALL)
    clusters = orjson.loads(context.tables.cluster_status.read())["clusters"][0]["capabilities"]
    assert [capability["name"] for capability in clusters["Capabilities"][-2:]] == [
        OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[COUNT_KIND_DIALOG_PROFILE],
        OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[COUNT_KIND_RATE_LIMIT],
    ]


def test_first_gateway_reports_resized_limit_and_channel_demand(context):
    context.config = context.config.model_copy(update={"gateways": SETS})
    gateways = context.tables.gateways = GatewayTable.create(None, 1)
    counters, results = GatewayChannelCounters(context, DialogProfileTable.create(None, 16, 16)), []
    for refused in (3, 3, -6, 0):  # the statistics may be reset
        results.append(counters.active_calls_by_gateway(frozenset())[b"north"])
        row = gateways.find_or_allocate_row(b"north", 1)
        gateways.write_u32(row, CALL_LIMIT_OVERRIDE_FIELD, 1 + 20)
        gateways.increment_counter(row, OVER_CALL_LIMIT_COUNTER, refused)
    assert [(result.max_calls, result.rejected_calls) for result in results] == [(30, 0), (20, 3), (20, 3), (20, 0)]


def test_removed_or_unlimited_gateway_rejects_no_calls(context, monkeypatch):
    members = DialogProfileTable.create(None, 16, 1_000)
    context.config = context.config.model_copy(update={"gateways": SETS})
    counters = GatewayChannelCounters(context, members)
    assert members.add_dialog_within_limit(gateway_quota_key(b"gone"), call_of(1), 7, 0, 1)
    assert counters.set_quota(b"gone", 10 * COUNT_WHEN_QUOTA_IS_FULL) == 1
    # so one pass covers 950 of 1,000 members
    monkeypatch.setattr(BackgroundGatewayCallCounter, "CALLS_PER_SCAN_BATCH", 19)
    assert counters.active_calls_by_gateway(frozenset()) is None, "usage is unknown until the scan is complete"
    trunks = counters.active_calls_by_gateway(frozenset())
    assert {name: each[:2] for name, each in trunks.items()} == {b"north": (30, 0), b"gone": (UNLIMITED_QUOTA, 1)}


def test_gateway_limits_follow_last_reload(context):
    counters, results = GatewayChannelCounters(context, DialogProfileTable.create(None, 16, 16)), []
    north, both = GatewayEntry("north", "sip:192.0.2.8", calls=30), "pstn=4;transcoding=2"
    with_resources = GatewayEntry("lb", "sip:192.0.2.9", resource=both)
    for members in ([north, with_resources], [north]):
        groups = {"carriers": SimpleNamespace(members=members)}
        counters._gateway_definitions = SimpleNamespace(reload_if_changed=lambda sets: True, gateway_sets=groups)
        results.append({name: each.max_calls for name, each in counters.active_calls_by_gateway(frozenset()).items()})
    assert results == [{b"north": 30, **with_resources.resource_limits}, {b"north": 30}]


@pytest.mark.parametrize("is_full", [True, False])
def test_gateway_channel_assignment_is_retried(is_full):
    members, north = DialogProfileTable.create(None, 16, 2), frozenset({b"north"})
    survey, quota_key, placed = (BackgroundGatewayCallCounter(members, 7), gateway_quota_key(b"north"), [])
    survey.tick(frozenset(), frozenset(), 0.0)
    assert members.add_dialog_within_limit(GATEWAY_CALLS_PROFILE + b"\0north", call_of(1), 7, 0, 1)
    if is_full:
        for number in range(2, members.member_slot_count + 1):
            members.add_dialog_within_limit(b"other\0", call_of(number), 7, 0, 1)
        free_slot = partial(members.remove_dialog_from_profile, b"other\0", call_of(2), 1)
    else:
        stripe_at = layout.HEADER_BYTES + (members.hash_profile_key(quota_key) & 255) * layout.CACHE_LINE_BYTES
        members.arena.lock(stripe_at)
        free_slot = partial(members.arena.unlock, stripe_at)
    for now, action in (
        (90.0, free_slot),
        (95.0, partial(members.remove_dialog_from_profile, quota_key, call_of(1), 1)),
        (999.0, int),
    ):
        assert survey.tick(north, frozenset(), now)
        placed.append(members.member_count(quota_key, 1))
        assert {row[3] for row in members.scan_members(0, 99)[0]} == {7}, (
            "the dialog hash, by which the sweep finds the call"
        )
        action()
    assert placed == [0, 1, 0], "no further attempt follows"


@pytest.mark.parametrize("by_another_node", [False, True])
def test_ended_call_releases_gateway_channel(by_another_node, context, tmp_path):
    dialog = {"enabled": True, "profiles": ["caller"], "profiles_no_value": ["abroad"]}
    context.config = context.config.model_copy(update={"dialog": DialogSettings(**dialog)})
    calls = context.tables.dialogs = DialogTable.create(str(tmp_path / "calls"), 64)
    members = context.tables.dialog_profiles = DialogProfileTable.create(None, 16, 16)
    leg = LegRecord(state=DialogState.CONFIRMED)
    call = DialogRecord(b"call\0a", state=DialogState.CONFIRMED, callees=[leg])
    call.profiles = [(GATEWAY_CALLS_PROFILE, b"north"), (b"caller", b"alice"), (b"abroad", b"")]
    payload = encode_dialog(call)
    assert calls.commit(call.key, 0, payload, 2**31, 0)
    keys = (GATEWAY_CALLS_PROFILE + b"\0north", gateway_quota_key(b"north"), b"caller\0alice", b"abroad\0")
    for key in keys:
        assert members.add_dialog_within_limit(key, read_dialog_id(payload), calls.hash_key(call.key), 0, 1)
    if by_another_node:
        ended = encode_dialog(replace(call, state=DialogState.DELETED))
        adapter = create_dialog_adapter(context)
        assert adapter is not None
        assert adapter.write_merged_record(call.key, calls.read_with_cas_token(call.key)[1], payload, ended)
    else:
        tracker = create_dialog_tracker(context, HybridClock())
        assert tracker is not None
        dialog = tracker.get_dialog(call.key)
        assert dialog is not None
        assert dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert [members.member_count(key, 1) for key in keys] == [0, 0, 0, 0]


def test_node_attributes_are_applied_to_cluster(clusterer, context):
    assert [each.settings.is_seed_node for each in clusterer.topology.clusters.values()] == [True, False]
    nodes = [
        node._replace(priority=99 - node.node_id, is_seed_node=True, ping_retry_count=6, db_id=1)
        for node in clusterer.topology.nodes
    ]
    woken: list[bool] = []
    topology = ClusterTopology(context, clusterer.bus, clusterer.topology.saved_state, lambda: woken.append(True))
    topology.set_nodes([each for each in nodes if each.node_id != 7])
    assert (woken, [each.enabled for each in topology.clusters.values()]) == ([True], [False] * 2)
    topology.set_nodes(nodes)
    ahead = [
        topology.record_version_clock.observe_peer_version((WALL + lead_s * 1_000) << 16, WALL) for lead_s in (29, 31)
    ]
    assert ahead == [True, False]
    for cluster in topology.clusters.values():
        assert (cluster.settings.is_seed_node, cluster.replication.version_clock) == (
            True,
            topology.record_version_clock,
        )
        assert cluster.membership.failure_timeout_ms == 2 * context.config.cluster.silence_ms
        assert [*cluster.membership.peers] == sorted(cluster.link_by_peer, reverse=True)
        assert cluster.settings.secret_fingerprint == make_secret_fingerprint(context.secret, cluster.settings.cluster)
        for node, expected in ((2, (True, False)), (7, (False, True))):
            topology.set_nodes([each._replace(enabled=each.node_id != node) for each in nodes])
            assert (cluster.enabled, 2 in cluster.link_by_peer) == expected
        topology.set_nodes(nodes)


def test_database_row_makes_running_node_a_seed(clusterer):
    topology, cluster = clusterer.topology, clusterer.topology.clusters[2]
    events = []
    for now, seed in ((0, False), (9_000, False), (10_000, True)):
        topology.set_nodes([node._replace(is_seed_node=seed) for node in topology.nodes])
        cluster.tick(now, WALL + now)
        events.append(
            (
                cluster.anti_entropy.has_completed_initial_sync,
                ClusterHeartbeat.decode(decode_frame(cluster.drain_outbox()[0][2]).body).is_seed_node,
            )
        )
    assert events == [(False, False), (False, False), (True, True)]


def test_node_loss_and_return_are_recorded_as_events(clusterer, context):
    report = ClusterStatusReporter(clusterer.topology, {})
    recorded = []
    for now, reachable in enumerate([(2, 3), (2,), (2, 3), (2, 3), (2,), (2,), (3,), (3,)]):
        clusterer.set_reachable(*reachable)
        report.tick(now * PEER_DISCOVERY_GRACE_MS // 3, WALL)
        events = iter(context.tables.history_event_inbox.peek, None)
        recorded.append([])
        for body in events:
            event = HistoryEvent.decode(body)
            recorded[-1].append((event.kind, event.user))
            assert event[1] == WALL
            context.tables.history_event_inbox.remove_peeked_message()
    lost, node_back = EventKind.NODE_LOST, EventKind.NODE_BACK
    assert recorded == [*([], [], [], []), [(lost, b"node 3")], [], [(lost, b"node 2"), (node_back, b"node 3")], []]


def test_node_returning_right_after_start_raises_event(clusterer, context):
    """Peers that a new node reaches for the first time raise no event."""
    memory = clusterer.topology.saved_state
    for saved_peers, expected in ((None, []), ([2], [b"node 3"])):
        memory.reachable_peers = saved_peers
        report = ClusterStatusReporter(clusterer.topology, {})
        clusterer.set_reachable(2, 3)
        report.tick(0, WALL), report.tick(PEER_DISCOVERY_GRACE_MS, WALL)
        events = [HistoryEvent.decode(each) for *_, each in context.tables.history_event_inbox.pop_batch(9)]
        assert [(event.kind, event.user) for event in events] == [(EventKind.NODE_BACK, name) for name in expected]
        assert saved_state.load_clusterer_state_file(context, WALL).reachable_peers == [2, 3]


def test_new_node_saves_all_peers_it_has_reached(clusterer, context):
    report = ClusterStatusReporter(clusterer.topology, {})
    for node in (2, 3):
        clusterer.set_reachable(node), report.tick(node, WALL)
    assert saved_state.load_clusterer_state_file(context, WALL).reachable_peers == [2, 3]


def test_status_shows_time_since_last_peer_frame(clusterer, context):
    one = clusterer.topology.clusters[1]
    one.tick(0, WALL)
    beat = decode_frame(one.drain_outbox()[0][2]).body
    one.on_frame(encode_frame(ClusterFrame(FrameKind.HEARTBEAT, 1, 2, 7, 5, 1, beat)), 1_000, WALL)
    ClusterStatusReporter(clusterer.topology, {}).tick(1_300, WALL)
    status = orjson.loads(context.tables.cluster_status.read())["clusters"][0]["status"]
    assert status["peers"][0]["heard_ms_ago"] == 300


def test_peer_without_key_is_logged(context, lines):
    Clusterer(context)
    assert lines == [], "no peer needs a key"
    cluster = context.config.cluster.model_copy(update={"insecure": False})
    context.config = context.config.model_copy(update={"cluster": cluster})
    Clusterer(context)
    logged = [line for line in lines if "no public key for node" in line]
    assert len(logged) == 2
    assert all(f"node={node}" in line for node, line in zip((2, 3), logged, strict=True))
    topology = Clusterer(context).topology
    del lines[:]
    topology.peer_public_keys = {2: "x" * 40}
    topology.set_nodes(topology.nodes)
    assert ["node=3" in line for line in lines] == [True]


def test_removed_node_is_not_reported_as_lost(clusterer, context):
    report = ClusterStatusReporter(clusterer.topology, {})
    clusterer.set_reachable(2, 3)
    report.tick(0, WALL), report.tick(PEER_DISCOVERY_GRACE_MS, WALL)
    assert clusterer.run_command("remove_node", cluster=2, node=3) == ""
    report.tick(PEER_DISCOVERY_GRACE_MS + 1, WALL)
    assert context.tables.history_event_inbox.is_empty
    assert saved_state.load_clusterer_state_file(context, WALL).reachable_peers == [2]


def test_status_of_slow_clusterer_is_used_but_not_of_hung_one(clusterer, context):
    report, now = ClusterStatusReporter(clusterer.topology, {}), time.time_ns() // 1_000_000
    commands = CommandRegistry(context)
    report.tick(0, now - 9_000)
    clusters = commands.call("cluster_status", {})["Clusters"]
    assert [cluster["cluster_id"] for cluster in clusters] == [1, 2]
    (second,) = commands.call("cluster_status", {"cluster_id": 2})["Clusters"]
    assert second["cluster_id"] == 2
    for each, reported in zip(clusters, commands.call("sr_list_status", ["clusterer"]), strict=True):
        status = {"Readiness": False, "Status": -1, "Details": each["why"]}
        assert reported == {"Name": str(each["cluster_id"]), **status}
    report.tick(0, now - 11_000)
    for name in ("cluster_status", "clusterer_list", "clusterer_reload"):
        with pytest.raises(CommandError, match="is not responding"):
            commands.call(name, {})


def test_cluster_shares_only_configured_tables(context):
    context.tables = replace(context.tables, subscriptions=context.tables.location)
    tables = {kind.name: kind.table_id for kind in REPLICATED_DATA_KINDS if kind.table_id}
    tables_by_content = {
        name: [*open_replicated_table_store(context, [name]).record_codec_by_table_id] for name in tables
    }
    nothing = {"dialogs": [], "tables": []}  # dialog tracking is off and there are no policy tables
    assert tables_by_content == {name: [table] for name, table in tables.items()} | nothing


def test_all_policy_tables_are_compared(context, tmp_path):
    names = ("a", "b", "c")
    context.tables.script_tables = {n: SharedKeyValueStore.create(str(tmp_path / n), 64) for n in names}
    expected = [b"%b\0%d" % (name.encode(), number) for name in names for number in range(9)]
    for key in expected:
        assert context.tables.script_tables[key[:1].decode()].commit(key, 0, b"record", 99, 1)
    adapter = create_script_table_adapter(context)
    assert adapter is not None
    results = [key for rows in iter_batches(adapter.scan, 2) for key, _ in rows]
    assert sorted(results) == expected
    tables = [adapter.table_for_key(b"%b\0a\0key" % name) for name in (b"a", b"b", b"c", b"of others")]
    assert tables == [*context.tables.script_tables.values(), None]
    assert adapter.encode_record_for_peers(expected[0], b"record") is None, "a peer would reject the whole frame"
    remote = encode_record(ScriptTableRecord().with_value(b"text", NEVER_EXPIRES, (5, 2), 0))
    assert adapter.write_merged_record(b"b\0key", 0, None, remote)
    assert context.tables.script_tables["b"].read(b"b\0key") == remote
    store, cutoffs = (open_replicated_table_store(context, ["location", "tables"]), RecordExpiryCutoffs(7, 0, 0, 0))
    keys = b"c\0key", b"of others\0key"
    assert [store.merge_peer_record(SCRIPT_TABLES_TABLE_ID, key, remote, cutoffs) for key in keys] == [remote, None]
    assert [store.read_record(SCRIPT_TABLES_TABLE_ID, key) for key in keys] == [remote, None]
    scanned = [key for results in iter_batches(store.scan_records, 1_000) for _, key, _ in results]
    assert scanned == [b"b\0key", b"c\0key"]
    for excluded, included in (
        ({SCRIPT_TABLES_TABLE_ID}, (LOCATION_TABLE_ID,)),
        (set(), (LOCATION_TABLE_ID, SCRIPT_TABLES_TABLE_ID)),
    ):
        store.set_tables_excluded_from_replication(excluded)  # while a reachable node lacks them
        assert store.tables == included
    encoder = ChangeEncoder(AntiEntropyDigests(), store.record_codec_by_table_id, set())
    encoder.begin_change_batch(0)
    for key in (*keys, expected[0]):
        context.tables.change_ring.append_change(SCRIPT_TABLES_TABLE_ID, key)
    assert (store.encode_unread_changes(9, 0, encoder), encoder.change_count) == (3, 1)


def test_reload_applies_nodes_from_file_but_keeps_database_nodes(context):
    calls: list[object] = []
    for is_of_database in (False, True):
        cluster = context.config.cluster.model_copy(update={"from_database": is_of_database})
        context.config = context.config.model_copy(update={"cluster": cluster})
        process: Any = SimpleNamespace(
            cluster_topology=SimpleNamespace(nodes="known", peer_public_keys={9: b"old"}, set_nodes=calls.append),
            syncer_of_profile_and_rate_counts=SimpleNamespace(set_sites=lambda _: None),
            command_executor=SimpleNamespace(
                discard_saved_remove_node_commands=lambda: calls.append("removed ones are back")
            ),
        )
        commit = ClustererProcess.prepare_reload(process, context)
        assert process.cluster_topology.peer_public_keys, "the reload is not committed yet"
        commit()
        assert process.cluster_topology.peer_public_keys == {}
    assert calls == ["removed ones are back", configured_nodes(context.config), "known"]


@pytest.mark.parametrize(
    ("command", "params", "order"),
    [
        ("clusterer_set_status", [1, 0], ("set_status", 1, 7, False)),
        ("clusterer_set_status", [1, 1, 2], ("set_status", 1, 2, True)),
        ("clusterer_set_cap_status", [1, "location", 0], ("set_cap_status", 1, "location", False)),
        ("clusterer_remove_node", [1, 2], ("remove_node", 1, 2)),
        ("clusterer_shtag_set_active", ["vip/1"], ("activate", "vip/1")),
        ("clusterer_reload", [], ("reload",)),
        ("ul_cluster_sync", [], ("synchronize", LOCATION_TABLE_ID)),
        ("dlg_cluster_sync", [], ("synchronize", DIALOGS_TABLE_ID)),
    ],
)
def test_each_control_command_sends_matching_clusterer_command(context, monkeypatch, command, params, order):
    monkeypatch.setattr(ClusterCommands, "_send_to_clusterer", lambda _, name, **arguments: (name, *arguments.values()))
    assert CommandRegistry(context).call(command, params) == order


@pytest.mark.parametrize(("error", "code"), [("Node not found", 404), ("It is the only one", 500), ("", 0)])
def test_control_command_returns_clusterer_result(context, error, code):
    def put(data: bytes) -> bool:
        results = {str(orjson.loads(data[1:])["number"]): error}
        page = {"at": time.time_ns() // 1_000_000, "clusters": [], "answers": results}
        return context.tables.cluster_status.write(orjson.dumps(page)) is not False

    context.tables.cluster_status.write(orjson.dumps({"at": time.time_ns() // 1_000_000}))
    context.clusterer_mailbox = SimpleNamespace(put=put)
    commands = CommandRegistry(context)
    if not code:
        assert commands.call("clusterer_reload", []) == "OK"
        return
    with pytest.raises(CommandError, match=error) as refused:
        commands.call("clusterer_reload", [])
    assert refused.value.code == code


def test_shutdown_waits_only_for_workers(context):
    process: Any = SimpleNamespace(process_context=context)
    assert ClustererProcess._has_workers(process)
    context.tables.process_table.release_row(3)
    assert not ClustererProcess._has_workers(process)


@pytest.mark.parametrize("stay", [False, True])
def test_final_worker_changes_are_replicated_before_leaving(stay, monkeypatch):
    """A node whose workers still run says so, because they may still route calls to gateways."""
    if stay:
        monkeypatch.setattr("workers.clusterer.process.SHUTDOWN_REPLICATION_TIMEOUT_S", 0.0)
    calls: list[str] = []
    sending = SimpleNamespace(is_sending_changes=True, acked_backlog_position=4)
    cluster = SimpleNamespace(
        announce_shutdown=lambda has_stopped_routing_calls: calls.append(f"leave, idle={has_stopped_routing_calls}"),
        replication=SimpleNamespace(backlog_of_local_changes=SimpleNamespace(next_change_position=5)),
        link_by_peer={
            2: SimpleNamespace(next_hop_node_id=2, sender=sending),
            3: SimpleNamespace(
                next_hop_node_id=0, sender=SimpleNamespace(is_sending_changes=True, acked_backlog_position=0)
            ),
            4: SimpleNamespace(
                next_hop_node_id=4, sender=SimpleNamespace(is_sending_changes=False, acked_backlog_position=0)
            ),
        },
    )
    workers = iter([True] * 2 if stay else [True, False, False, False])
    poller = SimpleNamespace(unregister=lambda fd: None, poll=lambda wait_ms: frozenset())
    process: Any = SimpleNamespace(
        process_context=SimpleNamespace(stop_fd=1, supervisor_liveness_fd=2),
        bus=SimpleNamespace(poller=poller, close=lambda: calls.append("close")),
        clusters_by_id={1: cluster, 2: SimpleNamespace(**vars(cluster) | {"links": {}})},
        send_frames=lambda: calls.append("send"),
        status_reporter=SimpleNamespace(tick=lambda now, wall: None),
        _has_workers=lambda: next(workers),
    )

    def attend(_ready: object) -> None:
        calls.append("turn")
        sending.acked_backlog_position += calls.count("turn") == 4  # the peer has everything

    process.run_iteration = attend
    process._shutdown_iteration = lambda: ClustererProcess._shutdown_iteration(process)
    assert ClustererProcess.shut_down(process) == 0
    assert calls == [*["turn"] * 4, *[f"leave, idle={not stay}"] * 2, "send", "close"]


@pytest.mark.parametrize(
    ("version", "is_rejected"),
    [("1.3.0", True), ("1.1.0.post5+g3fcbb6ca", True), ("1.4.0", False), ("1.10.0", False), ("not installed", False)],
)
def test_node_report_of_an_unsupported_release_rejects_the_peer(clusterer, version, is_rejected):
    FailoverReadiness(clusterer.topology, Mock(), Mock())
    cluster, body = clusterer.topology.clusters[1], NodeReport(version=version).model_dump_json().encode()
    clusterer.topology.cluster_created_callbacks[-1](cluster)
    cluster.on_frame(encode_frame(ClusterFrame(FrameKind.NODE_REPORT, 1, 2, 7, 5, 1, body)), 0, WALL)
    assert cluster.link_by_peer[2].unsupported_version == (version if is_rejected else "")


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b'{"version": "1.4.0"}', WALL // 1_000 + ROLLBACK_PERIOD_S),
        (b'{"version": "1.4.0.post5+g3fcbb6ca", "cipher_switch_time": 1}', NO_TRANSITION),
        (b'{"version": "2.0.0", "cipher_switch_time": 99}', 99),
        (b'{"version": "2.1.0"}', NO_TRANSITION),
    ],
)
def test_node_report_postpones_the_switch_to_aes_siv(clusterer, body, expected):
    topology = clusterer.topology
    FailoverReadiness(topology, Mock(), Mock())
    topology.cluster_created_callbacks[-1](topology.clusters[1])
    topology.clusters[1].on_frame(encode_frame(ClusterFrame(FrameKind.NODE_REPORT, 1, 2, 7, 5, 1, body)), 0, WALL)
    assert read_switch_time(topology.process_context.tables.location.arena) == expected


def test_silent_relay_is_reported_as_unchecked_only_by_a_standby_that_has_not_reported_it_as_down(clusterer, context):
    readiness, conditions = FailoverReadiness(clusterer.topology, Mock(), Mock()), context.tables.periodic_task_runs

    def list_kinds(is_standby):
        return [fault.kind for fault in readiness._find_takeover_faults(False, is_standby)]

    assert list_kinds(True) == []
    publish_health_value(conditions, RELAY_UNTRIED_KEY, 1)
    assert (list_kinds(True), list_kinds(False)) == (["unchecked"], [])
    publish_health_value(conditions, NO_MEDIA_RELAY_KEY, 1)
    assert list_kinds(True) == []
