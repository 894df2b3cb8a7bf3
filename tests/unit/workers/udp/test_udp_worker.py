"""Tests for how a UDP worker is assembled from its configuration."""

from __future__ import annotations

import os
import select
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from loadtests.nodes.servers import wait_for
from loadtests.phones.scripted_phone import ScriptedPhone
from loadtests.phones.wire import build_register
from proxy.cluster.gateway_states import GatewayStateStore
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, TLS, UDP
from proxy.core.async_operations import AsyncOperation
from proxy.core.registry import FeatureRegistry
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.encoding.layout import LEG_FLAG_LOST_IN_CRASH
from proxy.errors import ConfigError
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.user_lookup import UserLookup
from proxy.features.auth.user_queries import ALIAS_QUERY_KIND, ALLOWED_URIS_QUERY_KIND, SUBSCRIBER_QUERY_KIND
from proxy.features.b2bua.resume import resume_transfer
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.registration import GatewayRegistration
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.lookups.http_lookup import HttpLookupClient, HttpLookupRequest
from proxy.features.lookups.sql_query import PolicySqlClient
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.push.wake_up import PushNotifier
from proxy.features.sql_location.delayed_responses import DelayedRegisterResponses
from proxy.features.sql_location.sql_only import SqlOnlyLocationClient
from proxy.features.stored_requests.request_store import RequestStore, StoredRequest
from proxy.gateways.gateway import GatewayEntry
from proxy.gateways.route_table import RouteTable
from proxy.limits.counters import IPC_MESSAGES_LOST_TO_FULL_INBOX
from proxy.registrar.ping_counts import PingResponses
from proxy.shm.changes import MAX_RING_READERS
from proxy.shm.gateway_table import IS_DOWN_FIELD
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE
from proxy.shm.worker_table import WorkerCommand, WorkerPhase, WorkerTable
from proxy.sip.address import Address, address_with_transport, parse_address
from proxy.sip.digest_algorithms import MD5
from proxy.sip.message import parse
from proxy.sip.scanner import datagram_call_id_hash, hash_call_id
from proxy.sip.uri import parse_uri
from proxy.storage.queries import QueryKind, QueryStatus, decode_storage_query
from sipherd.testing.fake_worker import FakeWorker
from tests.support.calls.world import script_of
from tests.support.policy_text import EVERY_REQUEST
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.dns_server import DnsServer
from tests.support.workers.udp_worker import Harness
from workers.control.commands import CommandRegistry
from workers.policy.policy_script import compile_script
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import gateway_snapshot_path
from workers.runtime.internal_messages import InternalMessage, worker_index_for_call
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.media_relays import build_media_relay_sets, set_relay_enabled
from workers.runtime.rate_tables import TABLE_DATA_KEY_FOR_DECKS
from workers.runtime.revision import ConfigRevision
from workers.settings.phones import RegistrarSettings
from workers.settings.routing import ResolverSettings as Settings
from workers.settings.sections import Config
from workers.settings.storage import DialogSettings
from workers.tables.shared_files import open_shared_tables
from workers.tables.users import ADDRESS_CACHED_TABLE_ID, DIALPLAN_CACHED_TABLE_ID, DOMAIN_CACHED_TABLE_ID
from workers.udp.authentication import ROWS_SERIALIZED_PER_BATCH, setup_database_access
from workers.udp.event_loop import HEARTBEAT_INTERVAL_S
from workers.udp.gateways import GatewayConfigUpdater
from workers.udp.lifecycle import WorkerLifecycle
from workers.udp.media import MediaRelayListUpdater
from workers.udp.process import (
    MAX_DATAGRAMS_BUFFERED_AT_STARTUP,
    UdpWorker,
    create_http_lookup_client,
    create_resolver,
    create_task_scheduler,
    load_initial_policy,
    wrap_datagram_sockets,
)
from workers.udp.request_recovery import EXPIRY_SWEEP_INTERVAL_S, RequestRecoveryAfterCrash
from workers.udp.revision import build_server_identity

V4, V6 = Address.parse(b"127.0.0.1", 5060), Address.parse(b"::1", 5060)


@pytest.mark.parametrize(
    ("listeners", "record_types"), [([V4], ["A"]), ([V6], ["AAAA"]), ([V6, V4, V4], ["A", "AAAA"])]
)
def test_resolver_queries_only_address_families_of_listeners(listeners, record_types, context):
    server = DnsServer()
    settings = Settings.model_validate({"nameservers": [server.address], "timeout_seconds": 0.5})
    context.config = context.config.model_copy(update={"resolver": settings})
    context.listeners = listeners
    resolver = create_resolver(context, lambda fd, readable, writable: None)
    with server.socket:
        resolver.resolve(b"gw.example.net", 5060, b"", lambda located: None)
        server.socket.settimeout(20)
        for _ in record_types:
            server.handle()
        resolver.close()
    assert sorted(kind for _, kind in server.queries) == record_types


def test_the_resolver_knows_each_name_server_and_each_transport(context):
    context.config = with_setting(context.config, "resolver", "nameservers", ["127.0.0.2", "127.0.0.3"])
    context.stream_tables = SimpleNamespace(
        listen_addresses=[address_with_transport(V4, transport) for transport in (TLS, TCP)]
    )
    resolver = create_resolver(context, lambda fd, readable, writable: None)
    assert resolver._nameservers == ["127.0.0.2", "127.0.0.3"]
    assert resolver._supported_sip_transports == (UDP, TCP, TLS)


def test_host_name_is_recognized_as_local(context, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "Edge.example.net")
    context.listeners = [V4]
    assert build_server_identity(context).is_ours(parse_uri(b"sip:edge.example.net"))


def test_the_registrar_follows_its_settings(context):
    from workers.settings.registrar_rules import build_registrar_rules

    registrar = {
        "when_full": "replace",
        "retry_after": 7,
        "short_expires": "raise",
        "path_mode": "strict",
        "cseq_delay": 3,
        "match_call_id": True,
    }
    defaults = build_registrar_rules(context)
    assert (defaults.cseq_delay, defaults.rejects_short_expires_with_423, defaults.accepts_path) == (20, True, True)
    assert (defaults.requires_path_support, defaults.match_call_id) == (False, False)
    settings = RegistrarSettings.model_validate(registrar)
    context.config = context.config.model_copy(update={"registrar": settings})
    rules = build_registrar_rules(context)
    assert (rules.replaces_binding_at_max_contacts, rules.retry_after) == (True, b"Retry-After: 7\r\n")
    assert (rules.rejects_short_expires_with_423, rules.requires_path_support) == (False, True)
    assert (rules.cseq_delay, rules.match_call_id, rules.node) == (3, True, 7)


def test_worker_applies_gateways_but_publishes_only_a_committed_revision(context, tmp_path_factory):
    teams = {"uri": "sip:192.0.2.50", "our_name": "sbc.example.com:5061", "enabled": False}

    sets = {"phones": {"members": {"teams": teams}, "silence": 3}}
    media = {"rtpengine": ["192.0.2.8:2223"], "music": "/192.0.2.8:2223.wav"}
    config = Config.model_validate({"node": context.config.node, "gateways": sets, "media": media})
    context.config_reload_state.ask_processes_to_prepare_reload()
    context.pin_revision(ConfigRevision(config, b""))
    directory, calls = tmp_path_factory.mktemp("worker"), DialogSettings(enabled=True)
    worker = FakeWorker(directory, script_of(empty_policy), dialogs=calls).worker
    relay_updater = MediaRelayListUpdater(context, worker, SimpleNamespace(send=lambda *_: None))
    follower = GatewayConfigUpdater(context, worker, relay_updater)
    gateways = worker.features.get(Gateways)
    assert [*gateways.index_by_source_address.addresses_by_gateway_name()] == ["teams"], (
        "its requests are recognised by source address"
    )
    assert gateways.timeouts_by_set_name["phones"].response_timeout == 3
    assert not gateways.state_table.is_disabled(gateways.state_table.find_row(b"teams"))
    context.config_reload_state.commit_or_abort_reload(should_commit=True)
    follower.publish_disabled_flags()
    assert gateways.state_table.is_disabled(gateways.state_table.find_row(b"teams"))
    follower.tick()
    assert worker.features.get(Gateways) is gateways
    assert worker.server_identity.advertised_name_by_hostport == {(b"sbc.example.com", 5061): b"sbc.example.com:5061"}
    assert [member.name for member in worker.features[MediaAnchor].relay_client.relay_sets_by_number[0].members] == [
        "192.0.2.8:2223"
    ]
    assert worker.features[MediaAnchor].music_on_hold_path == "/192.0.2.8:2223.wav"


async def empty_policy(request: object) -> None:
    """Do nothing; a placeholder policy."""


# -- A worker serves once it has the data from the database ---------------------------------------


class Lists:
    """Fake list holder that becomes complete when refreshed after publication."""

    def __init__(self) -> None:
        self.is_published = self.is_initial_load_done = False

    def apply_updates_from_shared_memory(self) -> None:
        self.is_initial_load_done = self.is_published


def run_initial_wait(
    listen: Callable[[], list[Any]],
    lists: tuple[Lists, Lists],
    beaten_at: float = 0.0,
    commands: tuple[WorkerCommand | None, ...] = (),
    is_supervised: bool = True,
) -> tuple[list[Any], list[Any]]:
    """Run `wait_for_initial_data`; return the processed datagrams and what it reported."""
    processed, reported, ordered = [], [], chain(commands, repeat(None))
    worker: Any = SimpleNamespace(
        process_context=SimpleNamespace(
            predecessor_last_heartbeat_at=beaten_at, log=SimpleNamespace(warning=reported.append)
        ),
        database_lists=lists[0],
        gateways=lists[1],
        _wait_for_task_processes=lambda *_: None,
        worker_context=SimpleNamespace(set_time=lambda *_: None),
        policy_tasks=SimpleNamespace(run_start_handlers=lambda: None),
        loop=SimpleNamespace(
            process_ipc_messages_at_startup=listen,
            proxy_core=SimpleNamespace(receive_batch=processed.extend),
            counters=SimpleNamespace(add=lambda *counted: reported.append(counted)),
        ),
    )
    worker_table = SimpleNamespace(get_supervisor_command=lambda _: next(ordered))
    worker.lifecycle = SimpleNamespace(
        worker_table=worker_table, worker_index=0, wait_for_supervisor=lambda _: is_supervised
    )
    UdpWorker.wait_for_initial_data(worker)
    return processed, reported


def test_lists_are_applied_in_iteration_in_which_they_arrive():
    lists, iterations = (Lists(), Lists()), []

    def listen() -> list[int]:
        iterations.append(len(iterations))
        for each, iteration in zip(lists, (1, 2), strict=True):
            each.is_published = len(iterations) > iteration
        return iterations[-1:]

    assert run_initial_wait(listen, lists) == ([0, 1, 2], [])


def test_replacement_worker_waits_only_briefly_for_lists(monkeypatch):
    monkeypatch.setattr("workers.udp.process.RESTART_DATA_LOAD_TIMEOUT_S", 0.01)
    reported = run_initial_wait(list, (Lists(), Lists()), beaten_at=5.0)
    assert reported == ([], ["serving before the database is fully loaded"])
    monkeypatch.setattr("workers.udp.process.RESTART_DATA_LOAD_TIMEOUT_S", -1.0)
    assert run_initial_wait(list, (Lists(), Lists()), commands=(None, WorkerCommand.EXIT)) == ([], [])


def test_starting_worker_queues_limited_datagrams_and_obeys_leave():
    waiting, commands = ([b"x"] * (MAX_DATAGRAMS_BUFFERED_AT_STARTUP // 2), (None, None, None, WorkerCommand.EXIT))
    results = run_initial_wait(waiting.copy, (Lists(), Lists()), commands=commands)
    assert results == ([], [(IPC_MESSAGES_LOST_TO_FULL_INBOX, MAX_DATAGRAMS_BUFFERED_AT_STARTUP // 2)] * 2), (
        "drops start with the third batch"
    )
    assert run_initial_wait(waiting.copy, (Lists(), Lists()), is_supervised=False) == ([], [])
    lists = Lists(), Lists()
    lists[0].is_published = lists[1].is_published = True
    processed, _ = run_initial_wait(lambda: [*range(MAX_DATAGRAMS_BUFFERED_AT_STARTUP + 2)], lists)
    assert processed == [*range(MAX_DATAGRAMS_BUFFERED_AT_STARTUP)], (
        "the newest datagrams are dropped, as by a full socket"
    )


def test_latest_gateways_are_loaded_before_first_call():
    lists = Lists(), Lists()
    lists[0].is_initial_load_done = lists[1].is_initial_load_done = True
    lists[1].apply_updates_from_shared_memory = lambda: results.append("gateways")
    results: list[str] = []
    run_initial_wait(list, lists)
    assert results == ["gateways"]


def test_first_worker_rejects_policy_with_missing_await(context, tmp_path):
    """A worker that replaces a crashed one skips the check, because calls are waiting."""
    file = tmp_path / "policy.py"
    file.write_text(f"{EVERY_REQUEST}    if request.authorize(): request.relay()")
    context.config = with_setting(context.config, "routing", "script", file)
    context.policy_bytecode = compile_script(file)
    with pytest.raises(ConfigError, match="await"):
        load_initial_policy(context)
    for context.is_first_process_of_role, context.predecessor_last_heartbeat_at in ((False, 0.0), (True, 5.0)):
        assert load_initial_policy(context).on_request


@pytest.mark.parametrize(
    ("command", "serves"),
    [(WorkerCommand.SERVE, True), (WorkerCommand.REJECT_NEW_REQUESTS, True), (WorkerCommand.EXIT, False)],
)
def test_ready_worker_stands_by_until_next_command(context, tmp_path, command, serves):
    with worker_with_settings(context, tmp_path / "own") as harness:
        worker_table, lifecycle, notifications = harness.worker_table, harness.worker.lifecycle, []
        worker_table.set_command(0, command)
        context._on_ready_callback = lambda: notifications.append("up")
        assert (lifecycle.wait_until_started(), notifications) == (serves, ["up"])
        assert worker_table.lifecycle_phase(0) is WorkerPhase.READY
        worker_table.set_command(0, WorkerCommand.INITIALIZE)
        os.eventfd_write(context.stop_fd, 1)
        assert lifecycle.wait_for_supervisor(20_000), "a command is waiting"
        assert lifecycle.supervisor_fd_poller.poll(0) == [], "the wakeup has been consumed"
        os.eventfd_write(context.supervisor_liveness_fd, 1)
        assert not lifecycle.wait_until_started(), "the supervisor has exited"


# -- Unfinished work at shutdown ------------------------------------------------------------------


def stopping(ringing: int) -> WorkerLifecycle:
    """Return the lifecycle of a worker with this many ringing calls, whose server stops at t = 100."""
    worker = SimpleNamespace(
        now=100.0,
        transaction_layer=None,
        features=FeatureRegistry(),
        pending_policy_operations=SimpleNamespace(count=0),
    )
    lifecycle = WorkerLifecycle.__new__(WorkerLifecycle)
    lifecycle.worker, lifecycle.worker_table = worker, SimpleNamespace(is_stopping=True)  # type: ignore[assignment]
    lifecycle.stopping_since, lifecycle.acks_expected_until = 100.0, 0.0
    lifecycle.census = SimpleNamespace(pending_count=ringing, pending_invite_count=ringing)
    return lifecycle


def test_newer_worker_at_predecessor_position_is_not_a_predecessor():
    worker_table, results = WorkerTable.create(), []
    for index in (0, 1):
        worker_table.init_slot(index, index + 1, WorkerCommand.DRAIN)
    dispatch = SimpleNamespace(set_draining_workers=lambda them: results.append(len(them)))
    lifecycle = WorkerLifecycle.__new__(WorkerLifecycle)
    lifecycle.worker_table, lifecycle.worker_index, lifecycle.current_supervisor_command = (
        worker_table,
        1,
        WorkerCommand.SERVE,
    )
    lifecycle.draining_workers = [SimpleNamespace(worker_index=0)]  # type: ignore[list-item]
    lifecycle.event_loop = SimpleNamespace(call_dispatcher=dispatch)  # type: ignore[assignment]
    lifecycle.on_worker_table_change()
    for order in (WorkerCommand.DRAIN_WITHOUT_NEW_MESSAGES, WorkerCommand.NO_WORKER):
        worker_table.set_command(0, order)
        lifecycle.on_worker_table_change()
    for generation in (2, 3):
        worker_table.init_slot(0, generation, WorkerCommand.DRAIN)
        lifecycle.on_worker_table_change()
    worker_table.arena.close()
    assert results == [1, 0, 0, 0, 0]


def test_answered_calls_are_no_unfinished_work():
    lifecycle = stopping(0)
    assert (lifecycle.count_unfinished_requests(), lifecycle.expects_acks_or_retransmissions()) == (0, False)
    lifecycle.worker.features[DelayedRegisterResponses] = SimpleNamespace(queue=["phone"])  # type: ignore[assignment]
    assert lifecycle.count_unfinished_requests() == 1, "a REGISTER that waits for the database counts"
    lifecycle.worker.pending_policy_operations.count = 2
    assert lifecycle.count_unfinished_requests() == 3, "a policy's pending lookups count too"


@pytest.mark.parametrize(
    ("answered_after_s", "empty_after_s"),
    [(0.0, 0.0), (0.25, 1.0), (1.5, 2.25), (2.75, 3.0), (60.0, 3.0)],
    ids=["idle", "answered at once", "answered later", "answered at the last moment", "still ringing"],
)
def test_stopping_worker_waits_for_the_ack_but_for_three_seconds_at_most(answered_after_s, empty_after_s):
    lifecycle, phases = stopping(0), {}
    lifecycle.worker_index, lifecycle._update_census = 0, lambda: None
    lifecycle.worker_table.report_phase = lambda _index, phase, _count: phases.setdefault(phase, elapsed_s)
    for elapsed_s in (step / 4 for step in range(20)):
        lifecycle.worker.now = lifecycle.stopping_since + elapsed_s
        lifecycle.census = stopping(int(elapsed_s < answered_after_s)).census
        lifecycle._report_drain_progress()
    assert phases[WorkerPhase.EMPTY] == empty_after_s


def test_replaced_worker_waits_for_as_long_as_a_call_rings():
    lifecycle = stopping(1)
    lifecycle.worker.now, lifecycle.worker_table.is_stopping = 160.0, False
    assert lifecycle.count_unfinished_requests() == 1


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    yield ends
    for end in ends:
        end.close()


# -- Recovering stored requests after a worker or node failure -------------------------------------


def test_stored_request_is_orphaned_when_its_worker_or_node_is_gone():
    """No process has the highest possible PID."""
    active_tags = {(b"vip", 7), (b"vip", 8)}
    recovery = RequestRecoveryAfterCrash.__new__(RequestRecoveryAfterCrash)
    recovery.process_context = SimpleNamespace(config=SimpleNamespace(node=SimpleNamespace(id=7)))
    recovery.sharing_tag, recovery.request_store = b"vip", SimpleNamespace(worker_pid=os.getppid())
    results = []
    for recovery.cluster_state in (
        None,
        SimpleNamespace(is_this_node_responsible_for_record=lambda tag, node: (tag, node) in active_tags),
    ):
        rows = [(7, os.getpid()), (7, 2**31 - 1), (8, os.getpid()), (9, 2**31 - 1)]
        results.append([recovery._is_orphaned(SimpleNamespace(owner_node=o, owner_pid=p)) for o, p in rows])
    assert results == [[False, True, False, False], [False, True, True, False]]
    active_tags.clear()  # a node that has restarted as the standby
    assert not recovery._is_orphaned(SimpleNamespace(owner_node=7, owner_pid=2**31 - 1))


def test_replacement_worker_answers_stored_requests(context, tmp_path):
    """Requests that have a live worker, belong to another worker or have expired are left alone."""
    with worker_with_settings(context, tmp_path / "own") as harness:
        own, core, request_store = (
            harness.phone.getsockname(),
            harness.worker.loop.proxy_core,
            harness.worker.stored_requests,
        )
        phone, now = Address.parse(b"127.0.0.1", own[1]), int(time.time())
        requests = [build_register(f"u{n}", own[1], domain="example.com") for n in range(20)]
        owned = [
            request
            for request in requests
            if worker_index_for_call(context, datagram_call_id_hash(request)) == context.index
        ]
        others = [request for request in requests if request not in owned]
        dead = 2**31 - 1
        rows = [(owned[0], dead, 60), (owned[1], os.getppid(), 60), (others[0], dead, 60)]
        for number, (data, process, left) in enumerate([*rows, (owned[2], dead, -1)]):
            row = StoredRequest(now + left, 7, process, 0, phone.sockaddr, data)
            assert request_store._write(b"%016d" % number, row.encode_in_location_table_format())
        recovery = RequestRecoveryAfterCrash(context, core, request_store)
        # the other traffic was stale
        core.worker.load_shedder.observe_queue_delay(9.0, 0.0, core.worker.now)
        core.worker.load_shedder.update_max_queueing_age(9.0, 0.0, time.time_ns())
        recovery.resume_orphaned_requests()
        harness.worker.loop.send_queued_messages()
        (response,) = (parse(harness.phone.recv(4_096)),)
        assert (response.status, response.call_id) == (200, parse(owned[0]).call_id)
        with pytest.raises(BlockingIOError):
            harness.phone.recv(4_096)
        recovery.last_expiry_sweep_at = core.worker.now
        counts = []
        for _ in range(2):
            recovery.tick()
            counts.append(request_store.shared_request_table.count)
            core.worker.set_time(core.worker.now + EXPIRY_SWEEP_INTERVAL_S, core.worker.wall_ms)
        assert counts == [4, 3]
        assert (recovery.last_expiry_sweep_at + EXPIRY_SWEEP_INTERVAL_S, recovery._expiry_cutoffs()[0]) == (
            core.worker.now,
            7,
        )


def test_worker_resumes_orphaned_requests_of_any_listener_at_start(context, tmp_path):
    """It does so after loading its lists, and later removes the expired ones."""
    with worker_with_settings(context, tmp_path / "own", 2, nat={"ping": 0}) as harness:
        worker, own, slept = harness.worker, harness.phone.getsockname()[1], []
        context.tables.worker_by_call_id_shard.distribute_shards([0])
        harness.phone.connect(("127.0.0.1", context.listeners[1].port))
        phone = Address.parse(b"127.0.0.1", own)
        for number, left in enumerate((60, 60, -1)):
            request = build_register(f"u{number}", own, domain="example.com")
            row = StoredRequest(int(time.time()) + left, 7, 2**31 - 1, 1, phone.sockaddr, request)
            assert worker.stored_requests._write(b"%016d" % number, row.encode_in_location_table_format())
        worker.wait_for_initial_data = lambda: slept.append(worker.transaction_layer.outbox.copy())

        def poll(seconds: float, limit: int) -> list[tuple[int, int]]:
            slept.append(seconds)
            return [(context.supervisor_liveness_fd, select.EPOLLIN)]

        worker.poller = SimpleNamespace(register=lambda *_: None, poll=poll)
        worker.loop.poller.epoll = worker.poller
        worker.max_idle_between_heartbeats_s = lambda: 0.005
        assert (worker.serve(), slept) == (0, [[], 0.005])
        statuses = [parse(harness.phone.recv(4_096)).status for _ in range(2)]
        assert (statuses, worker.stored_requests.shared_request_table.count) == ([200, 200], 2)


def test_stored_requests_of_peer_expire_by_location_sharing_tag(context, tmp_path):
    with worker_with_settings(context, tmp_path / "own") as harness:
        page = context.tables.cluster_state = SharedClusterState.create(None, 7, ["vip"])
        page.set_expiry_cutoffs(77, 88, 5)
        context.config = with_setting(context.config, "location", "sharing_tag", "vip")
        before = int(time.time())
        node, now, *rest = RequestRecoveryAfterCrash(context, harness.worker.loop.proxy_core, None)._expiry_cutoffs()
        assert (node, before <= now <= time.time(), rest) == (0, True, [5, 77])


def test_ringing_leg_of_crashed_worker_is_marked_lost(context, tmp_path):
    """Otherwise an anycast peer would leave the answer to the crashed worker."""
    with worker_with_settings(context, tmp_path / "own", dialog={"enabled": True}) as harness:
        ann = ScriptedPhone("ann", Address.parse(b"127.0.0.1", harness.phone.getsockname()[1]))
        harness.send(ann.register())
        names = (f"call-{n}" for n in range(99))
        own = (n for n in names if worker_index_for_call(context, hash_call_id(n.encode())) == context.index)
        invites = []
        for number in range(2):
            ann.received += harness.send(ann.request("INVITE", ann.aor, call_id=next(own)))
            harness.send(ann.reply(180, "INVITE"))
            row = StoredRequest(int(time.time()) + 60, 7, 2**31 - 1, 0, ann.at.sockaddr, ann.invite.data)
            assert harness.worker.stored_requests._write(b"%016d" % number, row.encode_in_location_table_format())
            invites.append(ann.invite)
        RequestRecoveryAfterCrash(
            context, harness.worker.loop.proxy_core, harness.worker.stored_requests
        ).resume_orphaned_requests()
        for invite in invites:
            dialog = harness.worker.worker_context.dialog_tracker.find_dialog_created_by_invite(invite, invite.branch)
            assert [leg.flags & LEG_FLAG_LOST_IN_CRASH for leg in dialog.record().callees] == [LEG_FLAG_LOST_IN_CRASH]
        bridges = harness.worker.worker_context.features[CallTracker].bridged_calls
        assert bridges.resume_transfer_callback.func is resume_transfer, "transfers are resumed too"


def test_tag_takeover_resumes_stored_requests_at_once(context, tmp_path, monkeypatch):
    resumed: list[int] = []
    with worker_with_settings(context, tmp_path / "own") as harness:
        page = context.tables.cluster_state = SharedClusterState.create(None, 7, ["vip"])
        monkeypatch.setattr(
            RequestRecoveryAfterCrash,
            "_resume_all",
            lambda _: resumed.append(page.version_of_sharing_tag(b"vip")),
        )
        recovery = RequestRecoveryAfterCrash(context, harness.worker.loop.proxy_core, harness.worker.stored_requests)
        recovery.tick()
        page.set_sharing_tag_state(b"vip", 5, True)
        recovery.tick()
        recovery.tick()
    assert resumed == [5]


# -- Waiting for the database ----------------------------------------------------------------------


@contextmanager
def worker_with_settings(
    context: ChildProcessContext, directory: Path, listeners: int = 1, **sections: Any
) -> Iterator[Harness]:
    """Yield a serving UDP worker built from these configuration sections."""
    directory.mkdir()
    node = context.config.node.model_copy(update={"runtime_dir": directory}).model_dump()
    context.config = Config.model_validate({"node": node, **sections})
    context.tables = open_shared_tables(context.config, context.log)
    context.eventfds_of_change_readers = [-1] * MAX_RING_READERS  # no reader needs a wakeup
    with ExitStack() as opened:
        harness = Harness(context, opened, listeners)
        opened.callback(context.tables.close, is_clean_shutdown=True)
        assert harness.command(WorkerCommand.SERVE)
        yield harness


def test_register_gets_503_when_database_write_times_out(context, tmp_path):
    storage = {"mode": "single-instance-sql-write-through", "wait_seconds": 0.1, "parked": 77}
    sections = {"storage": storage, "nat": {"ping": 0}, "registrar": {"retry_after": 0}}
    with worker_with_settings(context, tmp_path / "own", **sections) as harness:
        worker = harness.worker.worker_context
        assert (
            worker.internal_message_handlers[InternalMessage.DATABASE_WRITES_COMMITTED]
            == worker.features[DelayedRegisterResponses].send_responses_for_stored_bindings
        )
        parked = worker.features.get(DelayedRegisterResponses)
        assert (parked.storage_process_reader_index, parked.max_wait_s, parked.max_queue_length) == (
            CHANGE_LOG_READER_ID_FOR_STORAGE,
            0.1,
            77,
        )
        parked.counters.add(IPC_MESSAGES_LOST_TO_FULL_INBOX, 1)
        assert worker.counters.get(IPC_MESSAGES_LOST_TO_FULL_INBOX) == 1, "counted in the worker's own row"
        assert harness.send() == []
        harness.worker.worker_context.set_time(time.monotonic() + 2.0, time.time_ns() // 1_000_000)
        assert harness.worker.max_idle_between_heartbeats_s() == HEARTBEAT_INTERVAL_S
        (response,) = wait_for(lambda: harness.send(b"\r\n\r\n"))
    assert response.status == 503
    assert response.named(b"Retry-After")[0] == b"1", "the phone should not retry at once"


def test_a_worker_has_the_parts_that_its_settings_ask_for(context, tmp_path):
    push, storage = {"url": "http://127.0.0.1:1/"}, {"mode": "sql-only", "urls": ["sqlite:///x.db"]}
    with worker_with_settings(context, tmp_path / "one", push=push, limits={"timer_c_seconds": 500}) as harness:
        first = harness.worker.worker_context
        assert (first.features[RequestStore].worker_pid, PolicySqlClient in first.features) == (os.getpid(), True)
        assert (PushNotifier in first.features, first.timer_c_s) == (True, 500.0)
        assert (first.features.get(RegistrarNodeRouter), first.branch_and_route_signer.mac_key_first_half) == (
            None,
            BranchAndRouteSigner(context.secret).mac_key_first_half,
        )
    sections = {"storage": storage, "nat": {"ping": 0}, "registrar": {"retry_after": 12}}
    with worker_with_settings(context, tmp_path / "two", **sections) as harness:
        worker = harness.worker.worker_context
        assert (
            worker.features.get(PushNotifier),
            worker.features[SqlOnlyLocationClient].expire_fetched_records
            in harness.worker.loop.timeout_check_callbacks,
        ) == (None, True)
        worker.set_time(time.monotonic() + 2.0, worker.wall_ms)
        assert harness.worker.max_idle_between_heartbeats_s() == HEARTBEAT_INTERVAL_S
        assert worker.registrar.location_table is not context.tables.location
        assert worker.features[SqlOnlyLocationClient].retry_after_header == b"Retry-After: 12\r\n"
        assert harness.worker.storage_client.last_query_id >> 16 == os.getpid(), "query IDs differ from a predecessor's"
        assert worker.load_shedder.hash_salt != first.load_shedder.hash_salt, "one worker may admit what another sheds"


def test_cluster_worker_knows_home_nodes_and_anycast_peers(context, tmp_path):
    cluster = {"bind": "tcp://127.0.0.1", "peers": {3: "tcp://127.0.0.3"}, "insecure": True}
    cluster |= {"anycast": True, "homes": {"10.0.0.10": [7], "10.1.0.10": [3]}}
    far = {"id": 2, "contents": [], "homes": {"10.2.0.10": [4, 5], "10.3.0.10": [6]}}
    cluster["further"] = [far | {"peers": {n: f"tcp://127.0.0.{n}" for n in (4, 5, 6)}}]
    others = {node: b"10.%d.0.10:5060" % site for node, site in ((3, 1), (4, 2), (5, 2), (6, 3))}
    with worker_with_settings(context, tmp_path / "own", 2, cluster=cluster, tables={"kept": {}}) as harness:
        worker, sockets = harness.worker.worker_context, harness.worker.loop.sockets
        assert (
            worker.features[RegistrarNodeRouter].own_address,
            worker.features[RegistrarNodeRouter].peer_addresses,
        ) == (b"10.0.0.10:5060", others)
        assert [*worker.features[PolicyServices].tables] == ["kept"]
        assert worker.features[PolicyServices].tables["kept"]._context.node_id == 7, (
            "peers can tell which node wrote a record"
        )
        assert [socket.anycast_router.broadcast_message_to_peers for socket in sockets] == [
            worker.send_to_anycast_peers
        ] * 2
        assert worker.nat_ping_scheduler.cluster is context.tables.cluster_state is not None
        by_tcp = address_with_transport(V4, TCP)
        context.listeners[1] = Address.parse(b"192.0.2.1", 5060)
        listener = SimpleNamespace(advertised_address=by_tcp)
        context.stream_tables = SimpleNamespace(listen_addresses=(by_tcp,), listeners=[listener])
        identity = build_server_identity(context)
        assert (identity.routable_listener_mask_getter(V4), identity.stream_listeners) == (
            1 | 1 << FIRST_STREAM_LISTENER_ID,
            (by_tcp,),
        )


def test_worker_uses_inbox_eventfd_and_shards_of_its_position(context, tmp_path):
    with worker_with_settings(context, tmp_path / "own", 2) as harness:
        context.index, context.listener_ids_by_draining_worker = 1, {0: (0, 1), 1: (1, 0)}
        context.inbox_eventfds[1] = 99_999
        context.tables.worker_by_call_id_shard.distribute_shards([1])
        context.tables.inbox(1).push(0, V4.sockaddr, 0, b"\r\n")
        second = UdpWorker(context)
        assert (second.loop.wake_fd, second.loop.ipc_inbox.is_empty) == (99_999, False)
        assert second.loop.call_dispatcher.owns_call_id(b"any")
        assert [worker.old_listener_id_by_current_id for worker in second.lifecycle.draining_workers] == [
            (0, 1),
            (1, 0),
        ]
        one, other = (sock.fd for sock in harness.worker.loop.sockets)
        both = [(sock.fd, sock.listener) for sock in wrap_datagram_sockets([[], [one, other]])]
        assert both == [(one, 1), (other, 1)], "as after a reduction of the worker count"


def test_http_lookup_carries_worker_position_and_unique_number(context, tmp_path):
    """The number includes the PID, so results for a previous worker do not match."""
    context.lookups_mailbox = IpcMailbox.open(1 << 16)
    with worker_with_settings(context, tmp_path / "own") as harness:
        worker, context.index = harness.worker.worker_context, 1
        assert (
            worker.internal_message_handlers[InternalMessage.HTTP_RESULT] == worker.features[HttpLookupClient].on_result
        )
        create_http_lookup_client(context, context.lookups_mailbox, worker).start_lookup(
            "http://127.0.0.1/", None, "", 1.0, worker.now
        )
    (query,) = map(HttpLookupRequest.decode, context.lookups_mailbox.pop_messages(9))
    assert (query.worker_index, query.lookup_id >> 32) == (1, os.getpid())


def test_user_lookups_query_database_and_are_shared_with_other_workers(context, tmp_path):
    sections, queries = {"storage": {"urls": ["sqlite:///x.db"]}, "workers": {"udp": 3}}, []
    auth = {"enabled": True, "nonce_lifetime": 77}
    with worker_with_settings(context, tmp_path / "own", auth=auth, **sections) as harness:
        worker, context.index = harness.worker.worker_context, 1
        context.tables.access_control_tables.domain_and_address_rows.publish_rows(
            DOMAIN_CACHED_TABLE_ID, [[b"new.example", None, b"0"]]
        )
        setup_database_access(context, worker, lambda kind, fields, pending: queries.append((kind, fields)))
        assert worker.server_identity.domains.is_local_host(b"new.example"), "known from the start"
        assert worker.features[Authentication].nonce_issuer.lifetime_ms == 77_000
        for kind in (SUBSCRIBER_QUERY_KIND, ALIAS_QUERY_KIND, ALLOWED_URIS_QUERY_KIND):
            worker.features[UserLookup].user_query_sender(kind, [kind], AsyncOperation())
        assert queries == [
            (QueryKind.SUBSCRIBER, [SUBSCRIBER_QUERY_KIND]),
            (QueryKind.ALIASES, [ALIAS_QUERY_KIND]),
            (QueryKind.READ_URI_TABLE, [ALLOWED_URIS_QUERY_KIND]),
        ]
        worker.features[UserLookup].other_workers_notifier(b"news")
        assert [len(context.tables.inbox(index).pop_batch(9)) for index in range(3)] == [1, 0, 1]


def test_response_to_other_workers_ping_is_broadcast(context, tmp_path):
    with worker_with_settings(context, tmp_path / "own", workers={"udp": 3}) as harness:
        harness.worker.loop.call_dispatcher.received_keepalive_responses = PingResponses([200 << 32 | 7])
        harness.worker.loop.run_iteration()
        assert [len(context.tables.inbox(index).pop_batch(9)) for index in range(3)] == [0, 1, 1]


def test_reload_keeps_domains_from_database(context, tmp_path):
    storage = {"urls": ["sqlite:///x.db"]}
    with worker_with_settings(context, tmp_path / "own", storage=storage, auth={"enabled": True}) as harness:
        worker = harness.worker.worker_context
        context.tables.access_control_tables.domain_and_address_rows.publish_rows(
            DOMAIN_CACHED_TABLE_ID, [[b"new.example", None, b"0"]]
        )
        harness.worker.loop.run_timers(worker.now + 1.0)
        worker = harness.replace_worker().worker_context
        assert worker.server_identity.domains.is_local_host(b"new.example")
        assert worker.registrar.rules.domains.is_local_host(b"new.example")
        queries = context.tables.storage_query_inbox
        queries.pop_batch(99)
        worker.internal_message_handlers[InternalMessage.RELOAD_CACHED_TABLE](bytes((ADDRESS_CACHED_TABLE_ID,)))
        ((*_, query),) = queries.pop_batch(99)
        assert decode_storage_query(query).kind == QueryKind.READ_ADDRESS_TABLE
        assert (
            worker.internal_message_handlers[InternalMessage.CREDENTIALS_RESULT]
            == worker.features[UserLookup].on_worker_notification
        )
        assert worker.features.get(Authentication) is not None
        context.tables.access_control_tables.domain_and_address_rows.publish_rows(DOMAIN_CACHED_TABLE_ID, [])
        harness.worker.loop.run_timers(worker.now + 2.0)
        assert not worker.server_identity.domains.is_local_host(b"new.example"), "the list is checked every second"


def test_address_is_untrusted_after_last_table_row_is_removed(context, tmp_path):
    """This holds even though the dialplan list has been empty all along."""
    storage, groups = {"urls": ["sqlite:///x.db"]}, []
    with worker_with_settings(context, tmp_path / "own", storage=storage, auth={"enabled": True}) as harness:
        page, index = context.tables.access_control_tables.locate_cached_database_table(DIALPLAN_CACHED_TABLE_ID)
        page.publish_rows(index, [])
        for rows in ([[b"4", b"192.0.2.9", b"32", b"0", b"any", None, None]], []):
            context.tables.access_control_tables.domain_and_address_rows.publish_rows(ADDRESS_CACHED_TABLE_ID, rows)
            harness.worker.database_lists.apply_updates_from_shared_memory()
            groups.append(
                harness.worker.worker_context.features[AddressGroups].group_id_for_address(
                    parse_address(b"192.0.2.9", 5060)
                )
            )
    assert groups == [4, -1]


def test_reload_keeps_offered_digest_algorithms(context, tmp_path):
    """The database may be slow or unreachable when asked again."""
    storage = {"urls": ["sqlite:///x.db"]}
    with worker_with_settings(context, tmp_path / "own", storage=storage, auth={"enabled": True}) as harness:
        result = SimpleNamespace(status=QueryStatus.ANSWERED, rows=[[b"0", b"0"]])
        harness.worker.database_lists.on_digest_algorithm_query_result(SimpleNamespace(result=result))
        harness.replace_worker()
        assert harness.worker.worker_context.features[Authentication].offered_algorithms == (MD5,)


def test_later_of_two_list_loads_wins(context, tmp_path):
    """This holds even if the first list is longer and is published incrementally."""
    storage = {"urls": ["sqlite:///x.db"]}
    with worker_with_settings(context, tmp_path / "own", storage=storage, auth={"enabled": True}) as harness:
        worker, lists = harness.worker.worker_context, harness.worker.database_lists
        lists.tick()
        for rows in ([[b"old.example", None, b"0"]] * (ROWS_SERIALIZED_PER_BATCH + 1), []):
            lists.on_table_loaded(DOMAIN_CACHED_TABLE_ID, SimpleNamespace(status=QueryStatus.ANSWERED, rows=rows))
        for step in range(1, 4):
            worker.transaction_layer.timers.fire_due(worker.now + step)
        assert context.tables.access_control_tables.domain_and_address_rows.read_rows(DOMAIN_CACHED_TABLE_ID)[1] == []
        rows = [[b"%d.example" % n, None, b"0"] for n in range(ROWS_SERIALIZED_PER_BATCH + 1)]
        steps = lists.write_table_to_shared_memory(DOMAIN_CACHED_TABLE_ID, rows)
        # publishing another list does not interfere
        (next(steps), deque(lists.write_table_to_shared_memory(ADDRESS_CACHED_TABLE_ID, [])), deque(steps))
        assert context.tables.access_control_tables.domain_and_address_rows.read_rows(DOMAIN_CACHED_TABLE_ID)[1] == rows


def test_tagged_periodic_task_runs_on_active_node_only(context):
    page = SharedClusterState.create(None, 7, ["vip"])
    results = []
    for context.tables.cluster_state in (None, page):
        results.append(create_task_scheduler(context, None)._is_active_for_sharing_tag("vip"))  # type: ignore[arg-type]
    page.set_sharing_tag_state(b"vip", 1, is_active=True)
    results.append(create_task_scheduler(context, None)._is_active_for_sharing_tag("vip"))  # type: ignore[arg-type]
    assert results == [True, False, True]


def test_periodic_task_run_blocks_next_while_its_process_lives(context):
    results = []
    for context.process_table_row in (5, 3, 0):  # the first row has no process
        works = create_task_scheduler(context, None)  # type: ignore[arg-type]
        results.append(
            works._job_runs_of_all_workers.try_begin_task_run(b"work", 1, 1_000 + len(results), works._is_process_alive)
        )
    assert results == [True, True, False]


def test_worker_waits_for_first_load_of_gateway_and_relay_tables(context, tmp_path):
    gateway_settings = {"gateways": {"out": {"members": {"a": {"uri": "sip:192.0.2.1"}}}}}
    gateways = {"gateways": {"out": {"table": "dispatcher"}}}
    media_settings = {"media": {"table": "rtpengine"}, "dialog": {"enabled": True}}
    results = []
    for n, sections in enumerate((gateway_settings, gateways, media_settings)):
        storage = {"urls": ["sqlite:///x.db"]}
        with worker_with_settings(context, tmp_path / f"own{n}", storage=storage, **sections) as harness:
            results.append(harness.worker.gateways.is_initial_load_done)
            context.tables.gateways.count_db_load_attempt()
            results.append(harness.worker.gateways.is_initial_load_done)
    assert results == [False, True] * 3, "configured gateways wait for their rate decks"


def test_worker_of_an_upgrade_waits_for_no_decks_that_its_predecessor_lacked(context, tmp_path):
    sections = {"gateways": {"out": {"members": {"a": {"uri": "sip:192.0.2.1"}}}}}
    with worker_with_settings(context, tmp_path / "own", storage={"urls": ["sqlite:///x.db"]}, **sections) as harness:
        assert not harness.worker.gateways.is_initial_load_done
        context.listener_ids_by_draining_worker = {1: (0,)}
        assert harness.worker.gateways.is_initial_load_done


# -- Periodic checks -------------------------------------------------------------------------------


def test_gateways_and_relays_from_tables_are_used_within_a_second(context, tmp_path):
    sections = {"gateways": {"out": {"table": "dispatcher"}}, "media": {"table": "rtpengine"}}
    sections |= {"dialog": {"enabled": True}, "storage": {"urls": ["sqlite:///x.db"]}}
    with worker_with_settings(context, tmp_path / "own", **sections) as harness:
        worker = harness.worker.worker_context
        read = {"groups": {"out": {"1": [["a", "sip:192.0.2.1"]]}}, "engines": ["127.0.0.7:2223"]}
        read[TABLE_DATA_KEY_FOR_DECKS] = {}
        route_table = RouteTable.create_table_file(
            str(gateway_snapshot_path(tmp_path / "own", 1)), {}, 0, orjson.dumps(read)
        )
        context.tables.gateways.publish_gateway_list_version(1)
        harness.worker.loop.run_timers(worker.now + 1.0)
        assert (harness.worker.gateways.is_initial_load_done, context.tables.gateways.db_load_attempts) == (True, 0)
        config, groups = context.config, context.config.gateways
        for more, is_complete in (({}, True), ({**groups, "new": groups["out"]}, False)):
            context.config = config.model_copy(update={"gateways": more})
            assert harness.worker.gateways.is_initial_load_done == is_complete, (
                "the snapshot predates the new gateway set"
            )
        context.config = config
        assert [*worker.features[Gateways].index_by_source_address.addresses_by_gateway_name()] == ["a"]
        assert [*worker.features[MediaAnchor].relay_client.relays_by_name] == ["127.0.0.7:2223"]
        worker.features[MediaAnchor].relays_with_playback_error.add("127.0.0.7:2223")
        harness.worker.gateways.tick()
        assert worker.features[MediaAnchor].relays_with_playback_error, (
            "kept, so that the error is not logged every second"
        )
        route_table.arena.close()


def test_reload_applies_gateways_and_worker_registers_trunk_on_request(context, tmp_path):
    with worker_with_settings(context, tmp_path / "own") as harness:
        worker, uri = (harness.worker.worker_context, f"sip:127.0.0.1:{harness.phone.getsockname()[1]}")
        gateways = {"out": {"members": {"a": {"uri": uri}}}}
        context.config = Config.model_validate({"node": context.config.node, "gateways": gateways})
        worker = harness.replace_worker().worker_context
        assert [*worker.features[Gateways].sets] == ["out"]
        entry = GatewayEntry("a", uri, register=60, registrar=uri, aor="sip:we@example.com")
        worker.internal_message_handlers[InternalMessage.REGISTER_TRUNK](GatewayRegistration("c", 1, 0, entry).as_json)
        assert harness.send(b"\r\n")[0].method == "REGISTER"


def test_disabled_media_relay_is_unused_within_a_second(context, tmp_path):
    media = {"rtpengine": ["127.0.0.7", "127.0.0.8", "3 == 127.0.0.7"]}
    with worker_with_settings(context, tmp_path / "own", dialog={"enabled": True}, media=media) as harness:
        worker = harness.worker.worker_context
        assert CommandRegistry(context).call("rtpengine_enable", ["127.0.0.7:2223", "0", "0"]) == "OK"
        harness.worker.loop.run_timers(worker.now + 1.0)
        used = {
            n: [e.name for e in gateway_set.members]
            for n, gateway_set in worker.features[MediaAnchor].relay_client.relay_sets_by_number.items()
        }
        table, off = context.tables.gateways, []
        # disabled by another node
        states = GatewayStateStore(context.tables.gateway_states, 9, worker.record_version_clock)
        for entry in build_media_relay_sets(context.config.media, {})[0]:
            set_relay_enabled(0, entry, False, states, worker.wall_ms)
            harness.worker.media_relay_updater.tick()
            off.append(table.is_disabled(table.find_row(entry.name.encode())))
    assert used == {0: ["127.0.0.8:2223"], 3: ["127.0.0.7:2223"]}
    assert off == [False, True], "the state of a relay that is in no set is cleared"


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
def test_media_relay_that_is_down_is_pinged(context, tmp_path, host):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as relay:
        relay.bind((host.strip("[]"), 0))
        relay.settimeout(5)
        name, received = f"{host}:{relay.getsockname()[1]}", []
        sections = {"dialog": {"enabled": True}, "media": {"rtpengine": [name]}}
        with worker_with_settings(context, tmp_path / "own", **sections) as harness:
            worker = harness.worker.worker_context
            context.tables.gateways.write_u32(
                worker.features[MediaAnchor].relay_client.relays_by_name[name].state_table_row, IS_DOWN_FIELD, 1
            )
            harness.worker.loop.run_timers(worker.now + 1.0)
            ping, source = relay.recvfrom(999)
            assert b"ping" in ping
            harness.worker.resolver.process_ready_socket = lambda *arguments: received.append(arguments)
            harness.worker.on_socket_event(99_999, select.EPOLLIN)
            assert received == [(99_999, True, False)], "resolver sockets are still handled"
            relay.sendto(ping.split()[0] + b" d6:result4:ponge", source)
            assert harness.worker.poller.poll(20)
            assert harness.worker.loop.wait_for_events() is None
            harness.worker.loop.run_iteration()
            assert not context.tables.gateways.read_u32(
                worker.features[MediaAnchor].relay_client.relays_by_name[name].state_table_row, IS_DOWN_FIELD
            )
            for opened in harness.worker.media_relay_sockets.socket_by_fd.values():
                opened.close()


def test_foreign_sockets_are_watched_for_requested_events(context, tmp_path, pair):
    own, peer = pair
    with worker_with_settings(context, tmp_path / "own") as harness:
        worker, results = harness.worker, []
        peer.send(b"an answer")
        for readable, writable in ((False, True), (True, False), (True, True), (False, False)):
            worker.watch_socket(own.fileno(), readable, writable)
            events = dict(worker.poller.poll(0)).get(own.fileno(), 0)
            results.append((events, own.fileno() in worker.watched_fds))
    reads, writes = select.EPOLLIN, select.EPOLLOUT
    assert results == [(writes, True), (reads, True), (reads | writes, True), (0, False)]


@pytest.mark.parametrize(
    ("settings", "seconds"),
    [
        ({"nat": {"ping": 0}}, 0.5),
        ({"nat": {"ping": 0}, "workers": {"slow_seconds": 1.0}}, 0.25),
        ({"nat": {"ping": 30}}, HEARTBEAT_INTERVAL_S),
    ],
)
def test_worker_sleeps_longer_while_no_timer_is_pending(context, tmp_path, settings, seconds):
    with worker_with_settings(context, tmp_path / "own", **settings) as harness:
        harness.worker.loop.run_iteration()
        assert harness.worker.max_idle_between_heartbeats_s() > HEARTBEAT_INTERVAL_S, "there is no phone to ping"
        responses = harness.worker.loop.call_dispatcher.received_keepalive_responses
        assert responses.count == 0 if settings["nat"]["ping"] else responses is None
        assert harness.send(), "register a phone, which may be behind NAT"
        worker, rests = (harness.worker.worker_context, [harness.worker.max_idle_between_heartbeats_s()])
        for later in (0.9, 0.2):
            worker.set_time(worker.now + later, worker.wall_ms)
            rests.append(harness.worker.max_idle_between_heartbeats_s())
        query = AsyncOperation()
        worker.pending_policy_operations.try_add_with_timeout(query, 1.0, worker.now)
        rests.append(harness.worker.max_idle_between_heartbeats_s())
        query.finish(None)
        harness.worker.resolver.active_lookups[b"gw"] = query
        rests.append(harness.worker.max_idle_between_heartbeats_s())
        harness.worker.resolver.active_lookups.clear()
        harness.command(WorkerCommand.DRAIN)
        rests.append(harness.worker.max_idle_between_heartbeats_s())
    assert rests == [HEARTBEAT_INTERVAL_S, HEARTBEAT_INTERVAL_S, seconds, *[HEARTBEAT_INTERVAL_S] * 3]
