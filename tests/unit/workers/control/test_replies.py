"""Control commands and their complete results, compared with replies.txt.

Each command is followed by its result or error, then after `->` by the records it changed and the
messages it sent to other processes.
`.venv/bin/pytest tests/unit/workers/control/test_replies.py --rewrite` regenerates the file; review
the diff before accepting it.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sqlite3
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from textwrap import wrap
from typing import Any
from urllib.parse import parse_qsl

import orjson
import pytest
from prometheus_client.parser import text_string_to_metric_families

from proxy.constants import TCP, TLS
from proxy.dialog.billing.rejection_sources import REJECTED_BY_AUTHENTICATION
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.encoding.opensips_fields import VARIABLE_NAME_FOR_OPENSIPS_DATA
from proxy.dialog.encoding.record import dialog_key, packed_early_and_active_count
from proxy.dialog.feature_state.bridge import ParkingState
from proxy.dialog.states import DialogState
from proxy.features.auth import subscriber
from proxy.features.auth.result_cache import RESULT_FOUND, RESULT_NOT_FOUND, UserCache
from proxy.features.gateways.registration import STATE_REGISTERED
from proxy.gateways import health
from proxy.limits import counters
from proxy.limits.algorithms import ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_TAILDROP
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.registrar.layout import (
    FIRST_USER_DEFINED_FLAG_BIT,
    FLAG_BEHIND_NAT,
    PUSH_TOKEN_FIELD,
    REGISTERED_SINCE_FIELD,
)
from proxy.registrar.tombstones import make_binding_tombstone
from proxy.script_tables import record as script_record
from proxy.shm import gateway_table, rate_limit_admin, table_ids
from proxy.shm.changes import ENTRY_RECORD_CHANGED, MAX_RING_READERS
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.policy_counters import PolicyCounters
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.worker_table import WorkerCommand, WorkerPhase
from proxy.sip.address import parse_address
from proxy.sip.digest import compute_all_ha1s
from proxy.storage.queries import QueryKind, decode_storage_query
from proxy.subscriptions.subscriptions import EVENT_FIELD, WATCHER_URI_FIELD, subscription_id
from proxy.versions.hlc import HybridClock
from sipherd.cli.quick_commands import parse_params
from tests.support.recorded import recorded, sections
from tests.support.workers.child_fixtures import is_readable
from tests.support.workers.console_pages import page, visible_text
from workers.control.commands import CommandRegistry, script_tables
from workers.control.commands.command import CommandError
from workers.control.metrics import NodePrometheusCollector
from workers.runtime import internal_messages
from workers.runtime.bans import create_ban_manager
from workers.runtime.child import ChildProcessContext
from workers.runtime.dialogs import create_subscription_store
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW
from workers.runtime.mailbox import IpcMailbox
from workers.settings.routing import DEFAULT_SCRIPT
from workers.settings.sections import Config
from workers.storage.database import Database
from workers.storage.gateway_tables import GatewayTableLoader, configured_gateway_tables
from workers.storage.setup import create_tables
from workers.system.version import VERSION
from workers.tables.streams import StreamListenersAndQueues
from workers.tables.users import ADDRESS_CACHED_TABLE_ID, DIALPLAN_CACHED_TABLE_ID, DOMAIN_CACHED_TABLE_ID
from workers.timekeeper.history import EventHistoryWriter
from workers.tracer.process import Tracer
from workers.tracer.trace_store import TracedMessageRecorder

REPLIES = Path(__file__).parent / "replies.txt"
WIDTH = 140
INLINE_RESULT_MARKER = "  =>  "  # precedes a result that fits on its command's line
TABLES = {
    number: name.removesuffix("_TABLE_ID").lower()
    for name, number in vars(table_ids).items()
    if name.endswith("_TABLE_ID")
}
NOW = 1_700_000_000  # 2023-11-14 23:13:20 at UTC+1
SETTINGS = """
listen.udp = ["192.0.2.10:5060", "192.0.2.11:5060"]
dialog.enabled = true
dialog.capacity = 100
dialog.db_mode = "realtime"
dialog.profiles = ["caller"]
dialog.profiles_no_value = ["all"]
metrics.counters = ["abroad", "others"]
trace = { hep = "udp:127.0.0.1:9", longest_seconds = 77 }
storage = { list_bytes = 4096, wait_seconds = 2, urls = ["sqlite:///a.db", "sqlite:///b.db"] }
auth = { enabled = true, nonces = 100, cache = 100 }
media.rtpengine = ["192.0.2.7", "192.0.2.8:2223=2", "3 == 192.0.2.7"]
flood.enabled = true
tables.kept.seconds = 100
tables.spent.capacity = 100
tables.brief = { seconds = 7, capacity = 100 }
registrar = { min_expires = 60, default_expires = 90, max_expires = 900, max_contacts = 3 }
[gateways.trunk.members.north]
uri = "sip:192.0.2.50"
listener = "192.0.2.10:5060"
calls = 5
per_second = 9
weight = 2
priority = 3
attrs = "x=1"
description = "by sea"
[gateways.trunk.members.south]
uri = "sip:192.0.2.51"
username = "us"
password = "x"
register_seconds = 300
aor = "sip:us@b.example"
registrar = "sip:reg.example"
contact = "sip:us@192.0.2.10"
contact_params = ";ob"
third_party_registrant = "sip:admin@b.example"
[gateways.other]
probe = 0
[gateways.other.members]
west = { uri = "sip:192.0.2.52:5070", calls = 9, username = "we", register_seconds = 60 }
"""
FROM_ROWS = """
auth.enabled = false
media.table = "rtpengine"
gateways.lines.table = "registrant"
gateways.media.table = "load_balancer"
gateways.routes.table = "dr_gateways"
gateways.servers.table = "dispatcher"
"""
ROWS = """
INSERT INTO rtpengine (socket, set_id) VALUES ('udp:192.0.2.9:2223', 5);
INSERT INTO registrant (registrar, aor, binding_URI, forced_socket, cluster_shtag)
    VALUES ('sip:192.0.2.4', 'sip:us@x', 'sip:us@192.0.2.11', 'udp:192.0.2.11:5060', 'vip/1');
INSERT INTO load_balancer (group_id, dst_uri, resources) VALUES (4, 'sip:192.0.2.5', 'a=3;b=2');
INSERT INTO dispatcher (setid, destination) VALUES (4, 'sip:192.0.2.5');
INSERT INTO dr_gateways (gwid, address) VALUES ('a', '192.0.2.1');
INSERT INTO dr_carriers (carrierid, gwlist, attrs) VALUES ('cheap', 'a', 'c=1');
INSERT INTO dr_carriers (carrierid, gwlist, state) VALUES ('dear', 'a', 1);
INSERT INTO dr_rules (groupid, prefix, gwlist, attrs)
    VALUES ('0', '49', '#cheap,a', 'r=1'), ('0', '1', 'a,#dear,#cheap', '');
"""
DATABASES = """
policy = "parallel"
pending = 0
written = true
[[databases]]
url = "a.db"
state = "up"
allowed = true
in_use = false
current = true
pending = 0
[[databases]]
url = "b.db"
state = "down"
allowed = false
in_use = false
current = true
pending = 17
error = "no file"
"""
CLUSTERS = """
epoch = 3
[[clusters]]
list = { cluster_id = 1, Nodes = [{ node_id = 2, link_state = "Up" }] }
topology = { cluster_id = 1, Topology = [{ node_id = 7, Neighbours = [2] }] }
capabilities = { cluster_id = 1, capabilities = [{ name = "usrloc", state = "Ok" }] }
tags = [{ Tag = "vip", Cluster = 1, State = "active" }]
[clusters.status]
cluster_id = 1
enabled = true
synced = true
why = "all have told"
records = 9
tombstones = 2
nodes = { "node 2" = "has everything", "node 3" = "late" }
[[clusters.status.peers]]
node_id = 2
next_hop = 2
heard_ms_ago = 90
lag_ms = 250
it_is_behind = 3
behind = 4
clock_offset_ms = -5
"""


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Freeze the clock and make random values deterministic."""
    monkeypatch.setenv("TZ", "CET-1")
    time.tzset()
    monkeypatch.setattr(time, "time", lambda: NOW)
    monkeypatch.setattr(time, "time_ns", lambda: NOW * 10**9)
    monkeypatch.setattr(time, "monotonic_ns", lambda: 10**15)
    monkeypatch.setattr("secrets.randbits", lambda _: 7)  # fixes the iteration order of tables
    counter = count(1)
    monkeypatch.setattr("secrets.token_hex", lambda _: f"dice{next(counter)}")
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.fixture
def config(config: Config, clock: None, title: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Config:
    monkeypatch.chdir(tmp_path)  # the databases have relative paths
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    settings = tomllib.loads(SETTINGS) if "nothing" not in title else {}
    settings |= tomllib.loads(FROM_ROWS) if "rows" in title else {}
    return Config.model_validate(sections | settings)


# -- state that commands cannot create -------------------------------------------------------------


def make_calls(context: ChildProcessContext) -> None:
    """Create calls: Anna talks to Bob, Ben and Carl are parked, Dora's rings, two have ended."""
    states = {b"dora": DialogState.EARLY, b"emil": DialogState.DELETED, b"fritz": DialogState.DELETED}
    slot_by_user = {b"carl": b"701@example.com", b"ben": b"702@example.com", b"dora": b""}
    for number, name in enumerate((b"anna", b"ben", b"carl", *states), 1):
        state = states.get(name, DialogState.CONFIRMED)
        record = DialogRecord(dialog_key(b"call-" + name, b"tag-" + name), 7, 16, number, state)
        record.owner_node, record.user_flags = 7, 4 * number - 4
        record.created_ms, record.timeout_at = NOW * 1_000 - 60_005, NOW + 60
        record.answered_ms = (NOW - 60) * 1_000 * (name != b"dora")
        record.ended_ms = {b"emil": NOW - 1, b"fritz": NOW - 6}.get(name, 0) * 1_000
        record.from_uri, record.to_uri = b"sip:%b@example.com" % name, b"sip:bob@example.com"
        record.caller = LegRecord(b"", b"sip:a@192.0.2.1", b"<sip:q;lr>", b"192.0.2.10:5060", sdp=b"v=0")
        listener = b"192.0.2.10:5061;transport=tls"
        callee = LegRecord(b"bob", b"sip:b@192.0.2.2", b"<sip:p;lr>", listener, state, 0, 5, 2)
        record.callees = [callee]
        if name == b"ben":  # this call was forked to two contacts
            record.callees += [LegRecord(b"desk", b"sip:d@192.0.2.2", b"", b"", DialogState.EARLY, 0, 9)]
            callee.sdp, record.variables = b"v=1", {VARIABLE_NAME_FOR_OPENSIPS_DATA: b"of OpenSIPS"}
        if name == b"dora":
            record.caller_account = b"4930777@example.com"
        if name in slot_by_user:
            record.transferred_by = b"bob@example.com"
            record.parking_state = ParkingState(b"bob", slot_by_user[name], 60, NOW + 30).encode()
        assert context.tables.dialogs.commit(
            record.key, 0, encode_dialog_record(record), 2**31, packed_early_and_active_count(state)
        )


def make_gateways(context: ChildProcessContext) -> None:
    """Create gateway state (north has traffic, south is down, west is new) and limiting pipes."""
    table, pipes, now_ms = context.tables.gateways, context.tables.rate_limits, 10**9
    north, south, west = (table.find_or_allocate_row(name, 1) for name in (b"north", b"south", b"west"))
    counts = {
        "CALLS_ATTEMPTED_COUNTER": 40,
        "CALLS_ANSWERED_COUNTER": 39,
        "CALLS_RINGING_OR_ANSWERED_COUNTER": 3,
        "POST_DIAL_DELAY_MS_COUNTER": 2_600,
        "RESPONSE_TIMEOUTS_COUNTER": 5,
        "OVER_CALL_LIMIT_COUNTER": 6,
    }
    for column, number in (counts | {"OVER_CPS_LIMIT_COUNTER": 7, "OTHER_STATUS_FAILURES_COUNTER": 8}).items():
        table.increment_counter(north, getattr(gateway_table, column), number)
    for code in (503, 486, 404):
        table.count_failure(north, code)
    table.write_u64(south, gateway_table.PAUSED_UNTIL_FIELD, NOW * 1_000 + 12_500)
    for row, down in ((south, True), (west, True), (west, False)):
        health.set_gateway_health(table, row, down, b"no answer" if down else b"200", (NOW - 50) * 1_000)
    table.write_u32(south, gateway_table.REGISTRATION_STATE_FIELD, STATE_REGISTERED)
    for column, at in (("REGISTERED_AT_FIELD", NOW - 9), ("REGISTERED_UNTIL_FIELD", NOW + 291)):
        table.write_u64(south, getattr(gateway_table, column), at)
    for ago_ms in (200, 0, 0):
        pipes.check_request(b"trunk1", 10, ALGORITHM_SLOT_BASED_TAILDROP, now_ms - ago_ms)
        pipes.check_request(b"calls", 5, ALGORITHM_TAILDROP, now_ms)
    for node in (3, 2):
        rate_limit_admin.store_peer_request_count(pipes, b"trunk1", node, 1, 2 * node, now_ms)
    for host in ("192.0.2.66", "2001:db8::1", "192.0.2.7", "192.0.2.200"):
        assert create_ban_manager(context).ban(host, 60)
    # Two nodes have started the same counter, each with its own expiry.
    parts = tuple(script_record.NodeShareOfTableValue((n, n), 1, (NOW + n) * 1_000, n) for n in (2, 3))
    counted = script_record.encode_script_table_record(script_record.ScriptTableRecord(node_values=parts))
    context.tables.script_tables["brief"].commit(b"brief\0calls", 0, counted, 2**31, 1)


def make_users(context: ChildProcessContext) -> None:
    """Create bindings, cached users and addresses, and subscriptions."""
    phone = Binding(b"sip:carol@10.0.0.1;ob", b"1@10.0.0.1", 7)
    phone.received, phone.path, phone.q = b"192.0.2.3:1024", b"<sip:edge.example.com;lr>", 500
    phone.socket, phone.instance = b"192.0.2.10:5061;transport=tls", b"<urn:uuid:1>"
    phone.flags, phone.user_agent, phone.expires_at = (
        FLAG_BEHIND_NAT | 5 << FIRST_USER_DEFINED_FLAG_BIT,
        b"Snom",
        NOW + 60,
    )
    phone.optional_fields = {REGISTERED_SINCE_FIELD: b"%d" % (NOW - 7_200)}
    lost, asleep = Binding(b"sip:carol@10.0.0.2"), Binding(b"sip:dave@192.0.2.4")
    lost.expires_at, asleep.expires_at = NOW, NOW + 60
    lost.is_unresponsive = asleep.is_unresponsive = True
    asleep.optional_fields = {PUSH_TOKEN_FIELD: b"apns x y"}
    tombstone = make_binding_tombstone(Binding(b"sip:carol@10.0.0.3"), NOW, 7)
    phones = ((b"carol", [lost, tombstone, phone]), (b"dave", [lost, asleep]), (b"erna", [tombstone]))
    for name, contacts in phones:
        commit_bindings(context.tables.location, name + b"@example.com", 0, contacts)
    tables = context.tables.access_control_tables
    user_cache = UserCache(tables.query_cache, ttl=100, negative_ttl=10, max_age_while_db_down_s=1_000)
    record = subscriber.pack_ha1s((None, *compute_all_ha1s(b"alice", b"example.com", b"x")[1:]))
    user_cache.store_result(b"sexample.com\0alice", RESULT_FOUND, record, NOW - 5)
    user_cache.store_result(b"aexample.com\0sales", RESULT_FOUND, b"alice\0example.com", NOW)
    for key in (b"sexample.com\0nobody", b"aexample.com\0nobody"):
        user_cache.store_result(key, RESULT_NOT_FOUND, b"", NOW)
    for user in (b"ben", b"carl"):
        user_cache.store_result(b"uexample.com\0" + user, RESULT_FOUND, b"", NOW)
    for serial in range(16, 200, 16) if tables.nonces else ():  # twelve nonces for ten slots
        tables.nonces.check_and_record_nonce_count(serial, NOW * 1_000 + serial, 1, 1, NOW + 1)
    addresses = [
        [b"1", b"192.0.2.9", b"32", b"5060", b"udp", None, b"trunk"],
        [b"2", b"198.51.100.77", b"24", b"0", b"any", b"sip:*", None],
        [b"3", b"2001:db8::9", b"128", b"0", b"any", None, None],
        [b"3", b"2001:db8::9", b"32", b"0", b"any", None, None],
        [b"2", b"no address", b"24", b"0", b"any", None, None],
    ]
    for number, rows in (
        (DOMAIN_CACHED_TABLE_ID, [[b"a.example", b"x=1", b"2"], [b"b.example", None, b"0"], [None] * 3]),
        (ADDRESS_CACHED_TABLE_ID, addresses),
        (DIALPLAN_CACHED_TABLE_ID, [[b"1", b"0", b"1", b"^0", b"0", b"^0(.*)", rb"+49\1", None, b"0", b"de"]]),
    ):
        page, index = tables.locate_cached_database_table(number)
        page.publish_rows(index, rows)
    make_subscriptions(context)


def make_subscriptions(context: ChildProcessContext) -> None:
    """Create a damaged record and three subscriptions, one of them expired."""
    context.tables.subscriptions.commit(b"damaged", 0, b"?", 2**31, 0)
    subscriptions = create_subscription_store(context, HybridClock())
    for name, left, subscriptions.node_id in ((b"104", 600, 7), (b"105", 7_200, 2), (b"106", -1, 7)):
        watcher = Binding(b"sip:%b@192.0.2.4" % name, name, 1)
        watcher.instance, watcher.expires_at = subscription_id(name, b"t"), NOW + left
        watcher.optional_fields = {WATCHER_URI_FIELD: b"sip:%b@example.com" % name, EVENT_FIELD: b"dialog"}
        assert subscriptions.save_subscription(b"103@example.com", watcher, 1_000)


def make_connections(context: ChildProcessContext) -> None:
    """Create flows: two over TCP, one over TLS with a registration, and a closed one."""
    flows = [FlowTable.create(index, 5) for index in (0, 1)]
    for index, transport in enumerate((TCP, TLS)):
        flows[index].reset()
        phone = parse_address(b"192.0.2.%d" % (7 + index), 5060).sockaddr
        flow = flows[index].add_connection(0, 1, transport, index == 0, NOW - 9, phone)
    flows[0].add_connection(1, 1, TCP, False, NOW - 3, phone)
    flows[1].mark_flow_as_used_by_registration(flow)
    lost = Binding(b"sip:gina@192.0.2.8")
    lost.received, lost.expires_at = b"192.0.2.8:5060;transport=tls;flow=%x" % (flow + 1), NOW + 60
    commit_bindings(context.tables.location, b"gina@example.com", 0, [lost])
    context.stream_tables = StreamListenersAndQueues(
        (), (IpcMailbox.open(4_096), IpcMailbox.open(4_096)), FlowTables(flows)
    )


def make_history(context: ChildProcessContext) -> None:
    """Create a history with one successful and three failed calls, and phones that have left."""
    timekeeper = EventHistoryWriter(context)
    context.tables.history_event_inbox.pop_batch(9)  # discard the ban events
    timekeeper.tick(0.0, NOW * 1_000)
    call = HistoryEvent(EventKind.CALL, (NOW - 600) * 1_000, b"4930@a.example", b"4940@a.example")
    call = call._replace(source=b"203.0.113.8:5060", call_id=b"c@x", gateways=b"west north")
    timekeeper.record_event(call._replace(code=200, duration_ms=65_000))
    refused = call._replace(code=403, rejected_by=b"gateway north", gateways=b"north", phrase=b"<No>")
    for number in range(3):
        user = b"%d@a.example" % (4_930 + number // 2)
        timekeeper.record_event(refused._replace(at_ms=call.at_ms + 9_000, call_id=b"%d@x" % number, user=user))
    for number, user in enumerate((b"gone@a.example", b"x@a.example", b"carol@example.com")):
        event = HistoryEvent(EventKind.EXPIRED, NOW * 1_000 - 9 + number, user, source=b"203.0.113.9:5060")
        timekeeper.record_event(event._replace(phrase=b"Snom"))
        if number:
            wrong = event._replace(kind=EventKind.REFUSED, rejected_by=REJECTED_BY_AUTHENTICATION, phrase=b"No")
            timekeeper.record_event(wrong._replace(at_ms=NOW * 1_000))
    memory, invite = (TracedMessageRecorder(context), b"INVITE sip:b@x SIP/2.0\r\nCall-ID: c@x\r\n\r\n")
    caller, proxy, callee = (
        parse_address(host, 5060).sockaddr for host in (b"203.0.113.8", b"192.0.2.10", b"192.0.2.8")
    )
    busy = invite.replace(b"INVITE sip:b@x SIP/2.0", b"SIP/2.0 486 Busy")
    hops = caller, proxy, callee, proxy, caller
    for number, (source, to) in enumerate(pairwise(hops)):
        data = busy if number > 1 else invite
        memory.store_message(source, to, call.at_ms * 1_000 + number * 1_500, data)
    memory.store_message(caller, proxy, NOW * 1_000_000, invite.replace(b"c@x", b"d@x"))
    trying = busy.replace(b"486 Busy", b"100 Trying").replace(b"c@x", b"d@x")
    memory.store_message(proxy, caller, NOW * 1_000_000 + 999, trying)


class Clusterer:
    """Fake clusterer that accepts every command except those on node 9 or removing itself."""

    def __init__(self, page: SharedByteString) -> None:
        self.page = page
        self.commands: list[str] = []
        self.publish_results({})

    def publish_results(self, results: dict[str, str]) -> None:
        status = tomllib.loads(CLUSTERS) | {"at": NOW * 1_000, "answers": results}
        self.page.write(orjson.dumps(status))

    def put(self, message: bytes) -> bool:
        if message[0] == InternalMessage.INVALIDATE_CREDENTIALS:
            self.commands.append(f"AUTH_DROP {orjson.loads(message[1:])[:3]}")  # without the time
            return True
        command = orjson.loads(message[1:])
        self.commands.append(f"{InternalMessage(message[0]).name} {command['name']} {command['arguments']}")
        error = "Node not found" if 9 in command["arguments"].values() else ""
        if command["arguments"] == {"cluster": 1, "node": 7}:
            error = "This node cannot remove itself"
        self.publish_results({str(command["number"]): error})
        return True


class OtherProcesses:
    """Simulation of the other processes while a command waits for them."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.page, self.access, self.flushes = (context.tables.storage_status, context.tables.access_control_tables, 0)
        self.read_rows: Callable[[], None] = lambda: None
        self.beat()
        self.tracer = Tracer(context)

    def find_rows(self, context: ChildProcessContext) -> None:
        """From now on, load the gateway tables whenever a command waits."""
        file = context.config.node.runtime_dir / "rows.db"
        create_tables(f"sqlite:///{file}")
        with closing(sqlite3.connect(file)) as database:
            database.executescript(ROWS)
        tables = GatewayTableLoader(context, [Database(f"sqlite:///{file}", context.log)])
        down = context.tables.gateways.find_or_allocate_row(b"lb1", 1)
        health.set_gateway_health(context.tables.gateways, down, True, b"no answer", NOW * 1_000)
        self.read_rows = partial(tables._load, configured_gateway_tables(context.config))

    def beat(self) -> None:
        self.read_rows()
        self.flushes += 1
        self.page.write(orjson.dumps(tomllib.loads(DATABASES) | {"flushes": self.flushes}))
        for number in (
            (DOMAIN_CACHED_TABLE_ID, ADDRESS_CACHED_TABLE_ID, DIALPLAN_CACHED_TABLE_ID) if self.flushes > 1 else ()
        ):
            page, index = self.access.locate_cached_database_table(number)
            page.publish_rows(index, page.read_rows(index)[1])
        if self.flushes > 1:
            self.tracer.run_iteration(0.0, NOW * 1_000)

    def close(self) -> None:
        for collector in self.tracer._collectors.values():
            collector.close()


def fill(context: ChildProcessContext) -> None:
    """Populate the node with every kind of state."""
    tables = context.tables
    tables.process_table.claim_row(0, 100, "supervisor", NOW - 90, "1.0", "/opt")
    for index, command in enumerate((WorkerCommand.SERVE, WorkerCommand.DRAIN)):
        tables.process_table.claim_row(
            FIRST_WORKER_PROCESS_TABLE_ROW + index, 50 + index, f"udp worker {index + 1}", 1_001
        )
        tables.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW + index, 10**9)
        tables.process_table.counters(FIRST_WORKER_PROCESS_TABLE_ROW + index).add(counters.REQUESTS_RECEIVED, 5 + index)
        tables.worker_table.init_slot(index, 4, command)
        phase = (WorkerPhase.SERVING, WorkerPhase.DRAINING)[index]
        tables.worker_table.report_phase(index, phase, 2 + index)
    for make in (make_calls, make_gateways, make_users, make_connections, make_history):
        make(context)
    context.eventfds_of_change_readers = [-1] * MAX_RING_READERS
    PolicyCounters(tables.policy_counters, context.config.metrics.counters).increment("abroad", 4)
    tables.cluster_status = SharedByteString.create(None, 1 << 16)
    context.clusterer_mailbox = Clusterer(tables.cluster_status)


def hang_other_processes(context: ChildProcessContext, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the other processes hang, and advance the clock a second at each heartbeat."""
    passed: list[None] = []
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: passed.append(None))
    monkeypatch.setattr(time, "monotonic", lambda: len(passed))
    monkeypatch.setattr(time, "time", lambda: NOW + len(passed))
    context.clusterer_mailbox.put = lambda _: True
    context.tables.worker_by_call_id_shard.distribute_shards([1])  # the first worker no longer serves
    # one generation ahead of the address list
    context.tables.domain_and_address_rows.publish_rows(DOMAIN_CACHED_TABLE_ID, [])


# -- formatting of results -------------------------------------------------------------------------


def format_result(reply: Any) -> Iterator[str]:
    """Yield the result as JSON with unquoted keys, each list item on its own lines."""
    text = reply if isinstance(reply, str) else json.dumps(reply, ensure_ascii=False)
    text = re.sub(
        r'"([\w -]+)": ', r"\1: ", text.replace(VERSION, "VERSION").replace(str(DEFAULT_SCRIPT), "routing.py")
    )
    for row in (text if len(text) <= WIDTH else text.replace("}, {", "},\n {")).splitlines():
        yield from wrap(row, WIDTH, subsequent_indent="    ", break_on_hyphens=False)


def fields(reply: Any, name: str) -> Iterator[Any]:
    """Yield every value of a field called `name`, at any depth."""
    if isinstance(reply, dict) and name in reply:
        yield reply[name]
    elif isinstance(reply, dict | list):
        for item in reply.values() if isinstance(reply, dict) else reply:
            yield from fields(item, name)


def metrics_text(context: ChildProcessContext, group: str) -> str:
    """Return the metrics of `group` as text, without families that are zero."""
    lines = []
    for family in text_string_to_metric_families(NodePrometheusCollector(context).render_text().decode()):
        samples = [f"{'/'.join(sample.labels.values())}={sample.value:g}" for sample in family.samples]
        if family.name.startswith(f"sipherd_{group}") and samples != ["=0"]:
            lines.append(f"{family.name[8:]} {' '.join(samples)}")
    return "; ".join(lines)


def page_text(context: ChildProcessContext, path: str, query: str) -> str:
    """Return the text of a console page, without its navigation and its dialogs."""
    return visible_text(page(context, path, **dict(parse_qsl(query))).partition("<main")[2].partition(">")[2])


def changes_and_messages(context: ChildProcessContext, since: int) -> Iterator[str]:
    """Yield the table changes after `since` and the messages sent to other processes."""
    tables, ring = context.tables, context.tables.change_ring
    while ring.read_entry(since) == ENTRY_RECORD_CHANGED:
        since = ring.next_read_position
        key = ring.last_read_key.replace(bytes(1), b" ").decode()
        yield f"{TABLES[ring.last_read_table_id]} {key}"
    for slot in tables.worker_table.active_slots():
        for *_, data in tables.inbox(slot).pop_batch(99):
            text = re.sub("[\1-\x1f]", lambda sign: str(ord(sign[0])), data[1:].decode())
            text = text.replace("\0", " ")
            yield f"worker {slot + 1}: {InternalMessage(data[0]).name} {text}"
    for *_, data in tables.storage_query_inbox.pop_batch(99):
        query = decode_storage_query(data)
        yield f"storage: {QueryKind(query.kind).name} {b' '.join(query.fields).decode()}"
    for *_, data in tables.history_event_inbox.pop_batch(99):
        event = HistoryEvent.decode(data)
        yield f"history: {EventKind(event.kind).name} {event.user.decode()} {event.phrase.decode()}"
    for number, mailbox in enumerate(context.stream_tables.outgoing_message_queues if context.stream_tables else ()):
        for *_, data in mailbox.inbox.pop_batch(99):
            yield f"streams {number + 1}: {int.from_bytes(data, 'little'):x}"
    if is_readable(context.wakeup_fd) and os.eventfd_read(context.wakeup_fd):
        yield "bell"
    while context.clusterer_mailbox is not None and context.clusterer_mailbox.commands:
        yield f"clusterer: {context.clusterer_mailbox.commands.pop(0)}"


def run_command(context: ChildProcessContext, commands: CommandRegistry, line: str) -> Any:
    """Run the command in `line` and return its result, or the field named after a |."""
    command_text, _, expected = line.partition(" | ")
    name, *params = shlex.split(command_text)
    if name == "GET":
        path, _, query = params[0].partition("?")
        return metrics_text(context, query) if path == "/metrics" else page_text(context, path, query)
    if name == "LATER":  # run the command that many seconds later
        with pytest.MonkeyPatch.context() as later:
            later.setattr(time, "time", lambda: NOW + int(params[0]))
            return run_command(context, commands, line.split(maxsplit=2)[2])
    try:
        is_json = params[:1] == ["JSON"]
        reply = commands.call(name, json.loads(params[1]) if is_json else parse_params(params))
    except CommandError as error:
        return f"{error.code} {error}. {error.advice}".strip()
    return [*fields(reply, expected)] if expected else reply


def play_section(context: ChildProcessContext, lines: str) -> Iterator[str]:
    """Run the commands of a section and yield each with its result."""
    commands = CommandRegistry(context)
    for line in lines.splitlines():
        if line.startswith("$ "):
            command, since = (line.partition(INLINE_RESULT_MARKER)[0], context.tables.change_ring.head_position)
            reply = run_command(context, commands, command[2:])
            effects = "; ".join(dict.fromkeys(changes_and_messages(context, since)))
            rows = [*format_result(f"{reply} -> {effects}" if effects else reply)]
            is_short = len(rows) == 1 and len(command + INLINE_RESULT_MARKER + rows[0]) <= WIDTH
            yield from [command + INLINE_RESULT_MARKER + rows[0]] if is_short else [command, *rows]
        elif line.startswith("#") or not line:
            yield line


SECTIONS = sections(REPLIES)


@pytest.mark.parametrize(("title", "text"), SECTIONS, ids=[title for title, _ in SECTIONS])
def test_command_results_match_transcript(
    title: str, text: str, context: ChildProcessContext, monkeypatch: pytest.MonkeyPatch, request: Any
) -> None:
    others = None
    if "nothing" not in title:
        fill(context)
        others = OtherProcesses(context)
        monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: others.beat())
        if "are busy" in title:
            monkeypatch.setattr(IpcMailbox, "put", lambda *_: False)
            monkeypatch.setattr(internal_messages, "enqueue_message_and_wake_reader", lambda *_: False)
            context.clusterer_mailbox.put = lambda _: False
        monkeypatch.setattr(script_tables, "MAX_LISTED_RECORDS", 3)
        if title in {"gateways", "calls in profiles"}:  # counts reported by a departed node
            for group in (b"caller\0x", b"gateway\0north"):
                assert context.tables.dialog_profiles.store_peer_dialog_count(group, 2, 1, 50, NOW - 1, NOW - 9)
        if "not synchronised" in title:
            context.tables.cluster_status.write(b"")
        if "rows" in title:
            others.find_rows(context)
        if "do not respond" in title:
            hang_other_processes(context, monkeypatch)
        [*changes_and_messages(context, context.tables.change_ring.head_position)]
    actual = "\n".join(play_section(context, text)).strip("\n")
    if others is not None:
        others.close()
    assert actual == recorded(request, REPLIES, title, text, actual)
