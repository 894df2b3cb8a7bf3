"""Tests for a complete UDP worker on a real socket, stepped and commanded by the test."""

from __future__ import annotations

import gc
import os
import select
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.phones.scripted_phone import ScriptedPhone
from loadtests.phones.wire import build_register
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, UDP, WS
from proxy.core.history import add_rejection_event
from proxy.core.proxy_request import make_proxy_request
from proxy.dialog.billing.rejection_sources import REJECTED_BY_OVERLOAD_CONTROL
from proxy.dialog.states import DialogState
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.limits import counters as counter_ids
from proxy.limits import measures
from proxy.limits.causes import CAUSES
from proxy.limits.source_keys import parse_source_key
from proxy.shm.worker_table import WorkerCommand, WorkerPhase
from proxy.sip.address import Address, address_with_transport
from proxy.sip.message import parse
from proxy.sip.scanner import datagram_call_id_hash, hash_call_id
from proxy.tracing.traces import STATUS_PAGE_AS_TRACE_DESTINATION, Trace, encode_traces
from proxy.transaction.layer import TransactionUser
from tests.support.calls.call_messages import invite, response
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.forked_process import forked_process
from tests.support.workers.udp_worker import Harness
from workers.control.commands.dialog_base import mark_dialog_for_termination
from workers.policy.policy_script import compile_script
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, send_internal_message
from workers.settings.node import ListenSettings
from workers.settings.routing import ResolverSettings
from workers.settings.sections import Config
from workers.settings.streams import StreamSettings
from workers.tables.streams import StreamListenersAndQueues
from workers.udp.event_loop import HEARTBEAT_INTERVAL_S
from workers.udp.lifecycle import SHUTDOWN_RESPONSE_WAIT_S
from workers.udp.process import run
from workers.udp.shutdown import wrap_policy_to_reject_new_requests
from workers.udp.socket_filter import attach_socket_filter, build_shedding_filter

BYE = (
    b"BYE sip:a@example.com SIP/2.0\r\nVia: SIP/2.0/UDP 127.0.0.1;branch=z9hG4bKbye;rport\r\n"
    b"From: <sip:b@example.com>;tag=b\r\nTo: <sip:a@example.com>;tag=a\r\n"
    b"Call-ID: of-before\r\nCSeq: 7 BYE\r\nMax-Forwards: 70\r\n\r\n"
)
BATCH = 64
SOMEWHERE = Address.parse(b"192.0.2.2", 5060)
LOGGING_POLICY = b"""
import sipherd
@sipherd.on_every_request(default_checks=False)
async def route(request): request.hide_topology(), request.park("1"), request.change_from()
@sipherd.password_source
async def find_password(server, user, realm): return None
@sipherd.on_reply
def on_reply(request, reply): pass
@sipherd.every(60)
async def work(server): pass
"""


@pytest.fixture
def config(config: Config) -> Config:
    base = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    flood = {"enabled": True, "sampling_time_unit": 60, "reqs_density_per_unit": 9}
    dialog = {"enabled": True, "capacity": 100}
    limits = {"transactions": 3_000}
    sections = {"flood": flood, "dialog": dialog, "nat": {"ping": 0}, "limits": limits}
    return Config.model_validate(base | sections | {"routing": {"emergency": ["112"]}})


@pytest.fixture
def harness(context: ChildProcessContext) -> Iterator[Harness]:
    with ExitStack() as open:
        yield Harness(context, open)


def test_worker_reads_sockets_once_told_to_serve(harness):
    assert harness.worker_table.lifecycle_phase(0) is WorkerPhase.BEGINNING
    assert harness.worker.transaction_layer.capacity == 3_000
    assert harness.command(WorkerCommand.SERVE)
    assert harness.worker_table.lifecycle_phase(0) is WorkerPhase.SERVING
    assert harness.worker_table.last_acknowledged_command_number(0) == harness.worker_table.latest_command_number
    assert harness.worker_table.last_kernel_drop_count(0) == 0, "stored for a replacement worker"
    assert [response.status for response in harness.send()] == [200]
    assert harness.count(counter_ids.RECEIVED_DATAGRAMS) == 1
    harness.send()
    assert harness.worker.loop.queue_delay_ns > 0, "the time spent in the socket's queue"
    assert harness.worker.loop.last_received_at == harness.worker.worker_context.now


@pytest.mark.parametrize("is_commanded", [True, False])
def test_worker_serves_until_told_to_leave_or_supervisor_exits(harness, is_commanded):
    """On LEAVE it first processes its inbox. It also handles DNS events."""
    worker, context, received, beats = harness.worker, harness.context, [], []
    phone = Address.parse(b"127.0.0.1", harness.phone.getsockname()[1])
    requests = [build_register(f"u{n}", phone.port, domain="example.com") for n in range(200)]

    def wakings() -> Iterator[list[tuple[int, int]]]:
        yield [(server, select.EPOLLIN), (server, select.EPOLLOUT)]
        assert context.tables.process_table.read_row(context.process_table_row).last_heartbeat_at
        for data in requests:
            worker.loop.ipc_inbox.push(0, phone.sockaddr, 0, data)
        worker.resolver.query_count += 2
        context._on_ready_callback = lambda: beats.append(None)
        harness.worker_table.set_command(0, WorkerCommand.EXIT)
        os.eventfd_write(context.stop_fd, 1)
        yield [(context.stop_fd if is_commanded else context.supervisor_liveness_fd, select.EPOLLIN)]

    events, server = wakings(), 99_999
    worker.watched_fds.add(server)
    worker.resolver.process_ready_socket = lambda *arguments: received.append(arguments)
    watched: dict[int, int] = {}
    worker.poller = SimpleNamespace(register=watched.__setitem__, poll=lambda *_: next(events))
    worker.loop.poller.epoll = worker.poller
    harness.worker_table.set_command(0, WorkerCommand.SERVE)
    assert worker.serve() == 0
    eventfds = dict.fromkeys((context.stop_fd, context.supervisor_liveness_fd), select.EPOLLIN)
    assert watched == eventfds | {context.inbox_eventfds[0]: select.EPOLLIN | select.EPOLLET}
    assert received == [(server, True, False), (server, False, True)]
    assert beats or not is_commanded, "each poll for commands updates the heartbeat"
    results = context.tables.location.count, harness.count(counter_ids.DNS_QUERIES)
    assert results == ((200, 2) if is_commanded else (0, 0))
    assert worker.lifecycle.supervisor_fd_poller.poll(0) == [] or not is_commanded, (
        "the wakeup is consumed, or the worker would never sleep"
    )


@pytest.mark.optimised
def test_worker_is_ready_after_storage_and_collects_garbage(harness, monkeypatch):
    context, steps = harness.context, []
    context.config = with_setting(context.config, "workers", "memory_mb", 16_000)
    monkeypatch.setattr("workers.udp.process.wait_for_storage_ready", steps.append)
    context._on_ready_callback = lambda: steps.append((gc.isenabled(), gc.get_freeze_count() > 0))
    harness.worker_table.set_command(0, WorkerCommand.EXIT)

    def action() -> None:
        gc.unfreeze(), gc.disable()
        assert (run(context), steps) == (0, [context, (True, True)])

    with forked_process(action) as pid:
        assert os.sched_getscheduler(pid) == os.SCHED_OTHER


def test_worker_told_to_leave_before_serving_handles_nothing(harness):
    request = build_register("u", harness.phone.getsockname()[1], domain="example.com")
    harness.worker.loop.ipc_inbox.push(0, harness.context.listeners[0].sockaddr, 0, request)
    harness.worker_table.set_command(0, WorkerCommand.EXIT)
    assert (harness.worker.serve(), harness.context.tables.location.count) == (0, 0)


def test_leaving_worker_drains_inbox_messages_without_timestamp(harness):
    """Such messages, like REGISTERs handed over for state, never mark a batch as full."""
    harness.worker.worker_context.internal_message_handlers[99] = (received := []).append
    for _ in range(BATCH + 1):
        send_internal_message(harness.context, 0, 99, b"")
    assert (harness.worker.finish_and_exit(), len(received)) == (0, BATCH + 1)


@pytest.mark.parametrize("by_inbox", [False, True])
def test_overloaded_worker_still_handles_dns_and_media_relay_sockets(harness, by_inbox):
    """Under overload the queue never empties, but admitted calls need those responses."""
    worker, batches, received = harness.worker, [], []

    def another_comes(*_: object) -> bool:
        batches.append(None)
        if not received and len(batches) < 20 * BATCH:
            send_internal_message(harness.context, 0, 99, b"") if by_inbox else harness.phone.send(b"SIP/2.0")
        return True

    def hear(fd: int, events: int) -> None:
        received.append((fd, len(batches) < 20 * BATCH))
        os.eventfd_write(harness.context.supervisor_liveness_fd, os.eventfd_read(fd))

    worker.on_socket_event = hear
    worker.worker_context.internal_message_handlers[99] = another_comes
    worker.loop.sockets[0].anycast_router = SimpleNamespace(forward_if_owned_by_other_node=another_comes)
    worker.watch_socket(server := os.eventfd(1), True, False)
    harness.command(WorkerCommand.SERVE)
    for _ in range(BATCH):
        another_comes()
    assert (worker.serve(), received) == (0, [(server, True)])
    os.close(server)


def test_exception_in_dns_callback_does_not_end_worker(harness):
    harness.worker.resolver.process_ready_socket = lambda *_: 1 / 0
    before = time.monotonic()
    harness.worker.on_socket_event(99_999, select.EPOLLIN)
    assert before <= harness.worker.worker_context.now, "the clock is updated after the sleep"
    assert harness.count(counter_ids.INTERNAL_ERRORS) == 1


def test_closed_nameserver_port_fails_lookup_at_once(context):
    """The kernel keeps reporting the socket error until it is read."""
    settings = ResolverSettings.model_validate({"nameservers": [f"127.0.0.1:{find_free_port()}"]})
    context.config, results = context.config.model_copy(update={"resolver": settings}), []
    with ExitStack() as open:
        worker = Harness(context, open).worker
        open.callback(worker.resolver.close)
        worker.resolver.resolve(b"gw.example.com", 5060, b"", results.append)
        for _ in range(2):  # tries
            for fd, events in [] if results else worker.poller.poll(20):
                worker.on_socket_event(fd, events)
        assert [result.failure_reason for result in results] == ["DNS timeout"]
        assert worker.poller.poll(0) == []


def test_worker_has_handler_for_every_internal_message(harness):
    internal_messages = harness.worker.worker_context.internal_message_handlers
    to_others = {
        "CDR_COPY",
        "CLUSTER_COMMAND",
        "PEER_COMMAND",
        "PROVISIONED_ROWS",
        "HISTORY_EVENT",
        "HISTORY_EVENT_BATCH",
        "INVALIDATE_CREDENTIALS",
        "ANYCAST_DATAGRAM",
    }
    # it has no database, connections or anycast peers
    by_databases = {
        "DATABASE_WRITES_COMMITTED",
        "CREDENTIALS_REJECTED",
        "CREDENTIALS_RESULT",
        "RELOAD_CACHED_TABLE",
        "APPLY_AND_CONFIRM_CACHED_TABLES",
    }
    by_databases.add("CALLS_ADOPTED")  # handled once the worker serves
    unhandled = {kind.name for kind in InternalMessage if kind not in internal_messages}
    assert unhandled == to_others | by_databases | {"REQUEST_SEND_FAILED", "HTTP_RESULT", "ANYCAST_BROADCAST"}


def test_worker_ends_call_on_request_and_shares_subscription_table(harness):
    harness.command(WorkerCommand.SERVE)
    harness.send()
    worker, worker_address = (harness.worker.worker_context, b"127.0.0.1:%d" % harness.phone.getpeername()[1])
    phone = b"127.0.0.1:%d" % harness.phone.getsockname()[1]
    head = BYE.partition(b"\r\n")[2].replace(b"BYE", b"INVITE")[:-2]
    head += b"Contact: <sip:%b>\r\n\r\n" % phone
    new = b"INVITE sip:a@example.com SIP/2.0\r\n" + head.replace(b";tag=a", b"")
    call = worker.dialog_tracker.create(parse(new), worker_address)
    call.on_answer(parse(b"SIP/2.0 200 OK\r\n" + head), worker_address, phone)
    assert call.update(partial(mark_dialog_for_termination, now=0))
    worker.internal_message_handlers[InternalMessage.DIALOG_TIMER_EXPIRED](call.key)
    assert "BYE" in {message.method for message in harness.send()}
    assert worker.dialog_tracker.subscriptions.table is harness.context.tables.subscriptions


@pytest.mark.parametrize(("silent_s", "waited_s", "dropped"), [(90, 60, 1), (90, -60, 0), (-60, 60, 0), (None, 60, 0)])
def test_replacement_worker_drops_datagrams_queued_during_stall(context, monkeypatch, silent_s, waited_s, dropped):
    context.predecessor_last_heartbeat_at = 0.0 if silent_s is None else time.monotonic() - silent_s
    clock = SimpleNamespace(monotonic=time.monotonic, time=lambda: time.time() + waited_s)
    monkeypatch.setattr("workers.udp.lifecycle.time", clock)
    with ExitStack() as open:
        harness = Harness(context, open)
        harness.worker_table.set_command(0, WorkerCommand.SERVE)
        assert harness.send() == [], "the first iteration precedes the first poll for commands"
        harness.worker.loop.run_iteration()
        results = (context.tables.location.count, harness.count(counter_ids.DATAGRAMS_DROPPED_AFTER_WORKER_STALL))
        assert results == (1 - dropped, dropped)


def test_each_counter_is_incremented_once_per_request(harness):
    harness.command(WorkerCommand.SERVE)
    harness.send()
    replies = ("registrar:accepted_regs", "sl:2xx_replies", "sl:sent_replies")
    each = ("core:rcv_requests", *replies, "sipherd:sent_datagrams", "sipherd:turns")
    received = {"sipherd:received_datagrams": 1}
    assert harness.statistics() == dict.fromkeys(each, 1) | received
    phone = Address.parse(b"127.0.0.1", harness.phone.getsockname()[1])
    second = build_register("second", phone.port, domain="example.com")
    harness.worker.loop.ipc_inbox.push(0, phone.sockaddr, 0, second)  # handed over by another worker
    harness.worker.loop.run_iteration()
    assert harness.statistics() == dict.fromkeys(each, 2) | received | {"sipherd:handed_in": 1}
    assert (
        harness.count(measures.BASE_COLUMN_OF_REQUESTS_RECEIVED + measures.COUNTED_SIP_METHODS.index("REGISTER")) == 2
    )


@pytest.mark.parametrize(("shed_fraction", "recorded_per_second"), [(0.0, 150), (0.4, 100)])
def test_only_an_overloaded_worker_omits_history_events_and_counts_them(harness, shed_fraction, recorded_per_second):
    worker, queue = harness.worker.worker_context, harness.context.tables.history_event_inbox
    worker.load_shedder.shed_fraction = shed_fraction
    for second in (1, 2):
        worker.set_time(second, 1_000 * second)
        for _ in range(150):
            request = make_proxy_request(worker, invite(), SOMEWHERE, 0)
            add_rejection_event(request, {b"refuser": REJECTED_BY_OVERLOAD_CONTROL}, 503)
        assert len(queue.pop_batch(200)) == recorded_per_second
    assert harness.count(measures.BASE_COLUMN_OF_FAILURE_CAUSES + CAUSES[b"overload"].position) == 300
    assert harness.count(counter_ids.CALL_AND_REGISTRATION_EVENTS_LOST) == 300 - 2 * recorded_per_second


def test_worker_checks_overload_and_traces_each_second(harness):
    harness.worker.worker_context.load_shedder.shed_fraction = 0.4
    harness.context.tables.traces.write(encode_traces([Trace(1, "page", STATUS_PAGE_AS_TRACE_DESTINATION)]))
    harness.worker.loop.run_timers(1.0)
    assert harness.count(counter_ids.OVERLOAD_EPISODES) == 1
    assert harness.worker.loop.traffic_stats.sip_trace_tap is not None


def test_worker_runs_periodic_tasks_while_serving_and_clears_old_filter(harness):
    worker, done = harness.worker, []
    worker.periodic_tasks = SimpleNamespace(run_due_jobs=lambda: done.append("work"))
    worker.memory_trimmer = SimpleNamespace(record_transaction_count=done.append)
    # left by a killed worker
    attach_socket_filter(harness.context.sockets[0][0], build_shedding_filter(1, 65_536))
    harness.command(WorkerCommand.SERVE)
    worker.transaction_layer.create_server_transaction(invite(), SOMEWHERE, 0, TransactionUser())
    worker.loop.run_iteration()
    assert harness.send(build_register("u" * 60, harness.phone.getsockname()[1], domain="example.com"))
    harness.command(WorkerCommand.DRAIN)
    done[2:] = []
    worker.loop.run_timers(worker.worker_context.now + 1.0)
    assert done == [worker.transaction_layer.capacity_slots_used, "work", worker.transaction_layer.capacity_slots_used]


def test_sleeping_processes_are_woken_for_their_work(harness):
    """Another worker is woken for its calls, and a change ring reader for each registration."""
    tables, eventfds = harness.context.tables, [os.eventfd(0, os.EFD_NONBLOCK) for _ in range(2)]
    harness.context.inbox_eventfds[1] = eventfds[1]
    harness.context.waker_for_table_change_readers.reader_eventfds.append(eventfds[0])
    harness.command(WorkerCommand.SERVE)
    assert tables.inbox(1).request_wakeup()
    assert tables.change_ring.request_reader_wakeup(0, tables.change_ring.head_position)
    other_call = next(
        n for n in range(99) if tables.worker_by_call_id_shard.owning_worker(hash_call_id(b"%d" % n)) == 1
    )
    assert harness.send(BYE.replace(b"of-before", b"%d" % other_call)) == []
    assert [response.status for response in harness.send()] == [200]
    assert [os.eventfd_read(eventfd) for eventfd in eventfds] == [1, 1]
    assert len(tables.inbox(1).pop_batch(9)) == 1
    worker, request = harness.worker.worker_context, BYE.replace(b"of-before", b"%d" % other_call)
    assert not worker.features[PolicyServices].is_call_id_owned_by_worker(b"%d" % other_call)
    assert worker.hand_over_to_call_id_owner(0, SOMEWHERE.sockaddr, request), (
        "a request that turns out to need state is handed over"
    )
    assert len(tables.inbox(1).pop_batch(9)) == 1
    for eventfd in eventfds:
        os.close(eventfd)


def test_worker_installs_all_policy_features(harness, tmp_path):
    (file := tmp_path / "policy.py").write_bytes(LOGGING_POLICY)
    harness.context.policy_bytecode = compile_script(file)
    script = harness.replace_worker().policy_script
    worker, core = harness.worker.worker_context, harness.worker.loop.proxy_core
    handlers = (
        worker.policy_reply_handler,
        worker.features[PolicyServices].find_password,
        harness.worker.periodic_tasks._jobs,
    )
    assert handlers == (script.on_reply, script.find_password, script.periodic_tasks)
    assert None not in handlers
    assert (
        worker.features[TopologyHiding].policy_uses_topology_hiding,
        worker.features[CallTracker].forks.stores_sdp,
        core.policy_rewrites_caller_id,
    ) == (True, True, True)


def test_stopping_worker_serves_then_drops_new_requests_and_reports_when_empty(harness):
    harness.command(WorkerCommand.SERVE)
    assert harness.send()
    harness.worker_table.set_stopping()
    assert harness.command(WorkerCommand.REJECT_NEW_REQUESTS)
    assert [response.status for response in harness.send()] == [200]
    assert harness.worker_table.lifecycle_phase(0) is WorkerPhase.EMPTY
    worker, phases = harness.worker.worker_context, []
    harness.worker.transaction_layer.create_server_transaction(invite(), SOMEWHERE, 0, TransactionUser())
    for seconds in (0.0, SHUTDOWN_RESPONSE_WAIT_S - 1.0, 1.0):
        worker.set_time(worker.now + seconds, worker.wall_ms)
        harness.worker.lifecycle.execute_supervisor_command()
        phases.append(harness.worker_table.lifecycle_phase(0))
    assert phases == [WorkerPhase.DRAINING, WorkerPhase.DRAINING, WorkerPhase.EMPTY], (
        "the worker drains while the call rings"
    )
    assert (harness.send(), harness.count(counter_ids.DROPPED_DURING_SHUTDOWN)) == ([], 1)
    assert [response.status for response in harness.send(BYE)] == [404], "the policy handles in-dialog requests"
    assert not harness.command(WorkerCommand.EXIT)


def test_closing_worker_rejects_requests_on_both_listeners(context):
    with ExitStack() as open:
        harness, results = Harness(context, open, listeners=2), []
        harness.command(WorkerCommand.DRAIN_WITHOUT_NEW_MESSAGES, 0b11)
        for listener in context.listeners:
            harness.phone.connect(("127.0.0.1", listener.port))
            results += [message.status for message in harness.send()]
    assert results == [503, 503]


@pytest.mark.parametrize(("retained_listeners", "statuses"), [(0, []), (1, [503])])
def test_draining_worker_reads_only_listeners_left_to_it(harness, retained_listeners, statuses):
    harness.command(WorkerCommand.SERVE)
    assert harness.command(WorkerCommand.DRAIN, retained_listeners)
    assert [response.status for response in harness.send()] == statuses
    assert harness.worker_table.lifecycle_phase(0) is WorkerPhase.EMPTY
    layer, request = harness.worker.transaction_layer, BYE.replace(b"of-before", b"of-now")
    phone = Address.parse(b"127.0.0.1", harness.phone.getsockname()[1])
    loop, now, draining_calls = (
        harness.worker.loop,
        harness.worker.worker_context.now,
        harness.context.tables.calls_of_draining_workers[0],
    )
    assert harness.worker.poller.poll(0) == [], "the other listener does not wake it"
    layer.send_request(b"z9hG4bKbye", "BYE", request, phone, 0, TransactionUser(), now)
    loop.run_iteration()
    assert draining_calls.contains_call(datagram_call_id_hash(request)), "the response must reach this worker"
    harness.worker.lifecycle.execute_supervisor_command()
    assert (harness.worker_table.lifecycle_phase(0), harness.worker_table.active_calls(0)) == (WorkerPhase.DRAINING, 1)
    layer.match_received_message(parse(b"SIP/2.0 200 OK\r\n" + request.partition(b"\n")[2]), now)
    harness.worker.lifecycle.execute_supervisor_command()
    assert (harness.worker_table.lifecycle_phase(0), harness.worker_table.active_calls(0)) == (
        WorkerPhase.DRAINING,
        0,
    ), "a completed transaction is not an active call"
    loop.run_timers(now + 40.0)
    assert not draining_calls.contains_call(datagram_call_id_hash(request)), "the call is released after the timeout"
    layer.create_server_transaction(invite(), phone, 0, TransactionUser()).send_response(486, response(486).data, now)
    harness.worker.lifecycle.execute_supervisor_command()
    assert (harness.worker_table.lifecycle_phase(0), harness.worker_table.active_calls(0)) == (
        WorkerPhase.DRAINING,
        0,
    ), "its ACK"
    shards = harness.context.tables.worker_by_call_id_shard
    calls = {shards.owning_worker(hash_call_id(call_id)): call_id for call_id in (b"%d" % n for n in range(99))}
    shards.distribute_shards([1])
    keeping = loop.call_id_publisher_while_draining
    assert harness.command(WorkerCommand.DRAIN_WITHOUT_NEW_MESSAGES, retained_listeners)
    owned = [loop.call_dispatcher.owns_call_id(calls[index]) for index in (0, 1)]
    assert (owned, loop.call_id_publisher_while_draining) == ([True, False], keeping)


@pytest.mark.parametrize("left", [0, 1])
def test_draining_worker_keeps_only_the_removed_listener(context, left):
    """Requests passed back from the other listener are served normally."""
    with ExitStack() as open:
        harness, results = Harness(context, open, listeners=2), []
        for order in (WorkerCommand.SERVE, WorkerCommand.DRAIN):
            harness.command(order, 1 << left)
            for listener in (left, 1 - left):
                harness.phone.connect(("127.0.0.1", context.listeners[listener].port))
                results.append([response.status for response in harness.send()])
        assert results == [[200], [200], [503], []]
        phone = Address.parse(b"127.0.0.1", harness.phone.getsockname()[1])
        request = build_register("back", phone.port, domain="example.com")
        harness.worker.loop.ipc_inbox.push(1 - left, phone.sockaddr, 0, request)
        assert [response.status for response in harness.send()] == [200]


def test_draining_call_is_passed_to_predecessor(context):
    tables, context.listener_ids_by_draining_worker = context.tables, {1: (4,)}
    eventfd = context.inbox_eventfds[1] = os.eventfd(0, os.EFD_NONBLOCK)
    tables.worker_table.init_slot(0, 2, WorkerCommand.INITIALIZE)
    tables.worker_table.init_slot(1, 1, WorkerCommand.DRAIN)
    tables.worker_by_call_id_shard.distribute_shards([0])
    tables.calls_of_draining_workers[1].add(datagram_call_id_hash(BYE))
    assert tables.inbox(1).request_wakeup()
    with ExitStack() as open:
        open.callback(os.close, eventfd)
        harness = Harness(context, open)
        harness.command(WorkerCommand.SERVE)
        assert harness.send(BYE) == []
        assert [(entry[0], entry[3]) for entry in tables.inbox(1).pop_batch(9)] == [(4, BYE)]
        assert os.eventfd_read(eventfd) == 1


@pytest.mark.parametrize(("transport", "udp_bytes", "limit"), [("tcp", 900, 900), ("tcp", 0, None), ("ws", 900, None)])
def test_udp_size_limit_applies_only_with_tcp_listener(context, transport, udp_bytes, limit):
    listen = ListenSettings.model_validate({transport: [f"127.0.0.1:{find_free_port()}"]})
    update = {"listen": listen, "streams": StreamSettings(udp_bytes=udp_bytes)}
    context.config = context.config.model_copy(update=update)
    context.stream_tables = StreamListenersAndQueues.open(context.config)
    with ExitStack() as open:
        worker = Harness(context, open).worker
        large, flows = (
            worker.worker_context.tcp_selector_for_large_requests,
            context.stream_tables.flow_tables.tables[0],
        )
        assert (None if large is None else large.max_udp_bytes) == limit
        assert worker.worker_context.open_connection_tables is context.stream_tables.flow_tables
        assert worker.resolver._supported_sip_transports == (UDP, TCP if transport == "tcp" else WS)
        assert InternalMessage.REQUEST_SEND_FAILED in worker.worker_context.internal_message_handlers
        flows.reset()
        # messages that are not sent over UDP go to the streams process
        for data in (response(200).data, BYE):
            worker.transaction_layer.send_stateless(
                data, address_with_transport(SOMEWHERE, TCP), FIRST_STREAM_LISTENER_ID
            )
        worker.loop.send_queued_messages()
        assert len(context.stream_tables.outgoing_message_queues[0].inbox.pop_batch(9)) == 2
        for data in (response(200).data, BYE):  # over a closed connection
            worker.transaction_layer.send_stateless(
                data, address_with_transport(SOMEWHERE, WS, 7), FIRST_STREAM_LISTENER_ID
            )
        worker.loop.send_queued_messages()
        byes = measures.BASE_COLUMN_OF_REQUESTS_SENT + measures.COUNTED_SIP_METHODS.index("BYE")
        assert [worker.loop.counters.get(counter) for counter in (byes, counter_ids.SEND_ERRORS)] == [2, 2]
    context.stream_tables.stop_listening()


def test_kernel_drops_after_handover_are_not_counted_here(harness):
    def overflow() -> int:
        for _ in range(9):
            harness.phone.send(bytes(2_000))
        return harness.worker.loop.sockets[0].kernel_drop_count()

    with socket.socket(fileno=os.dup(harness.context.sockets[0][0])) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    harness.worker_table.set_socket_drop_baseline(0, 0)  # noted by a worker that died before any drops
    overflow()
    harness.command(WorkerCommand.SERVE)
    dropped = overflow()
    harness.command(WorkerCommand.DRAIN)
    assert 0 < dropped < overflow()
    assert harness.statistics()["sipherd:receive_drops"] == dropped


def test_replacement_worker_counts_drops_since_crash(harness):
    harness.worker_table.set_socket_drop_baseline(0, harness.worker.loop.sockets[0].kernel_drop_count() - 5)
    harness.command(WorkerCommand.SERVE)
    assert harness.statistics()["sipherd:receive_drops"] == 5


@pytest.mark.parametrize(("order", "reads"), [(WorkerCommand.REJECT_NEW_REQUESTS, 1), (WorkerCommand.EXIT, 0)])
def test_worker_started_during_shutdown_serves_or_reads_nothing(harness, order, reads):
    harness.command(order)
    assert [response.status for response in harness.send()] == [200] * reads


def test_draining_worker_rejects_only_on_removed_listeners(harness):
    async def policy(request: SimpleNamespace) -> None:
        served.append(request.listener)

    served, decide = ([], wrap_policy_to_reject_new_requests(policy, frozenset({1}), harness.worker.loop.counters))
    for listener in (0, 1):
        request = SimpleNamespace(in_dialog=False, listener=listener, reply=lambda *_, **__: None)
        next(decide(request).__await__(), None)
    assert (served, harness.count(counter_ids.REJECTED_DURING_SHUTDOWN)) == ([0], 1)


def test_iteration_with_only_other_workers_calls_is_counted(harness, monkeypatch):
    shards, now = harness.context.tables.worker_by_call_id_shard, time.monotonic()
    other_call = next(n for n in range(99) if shards.owning_worker(hash_call_id(b"%d" % n)) == 1)
    harness.command(WorkerCommand.SERVE)
    for later in (0.0, 0.001):
        monkeypatch.setattr(time, "monotonic", lambda later=later: now + later)
        harness.phone.send(BYE.replace(b"of-before", b"%d" % other_call))
        harness.send(BYE.replace(b"of-before", b"%d" % other_call))
    assert (harness.count(counter_ids.RECEIVED_DATAGRAMS), harness.count(counter_ids.EVENT_LOOP_ITERATIONS)) == (4, 2)
    assert harness.worker.loop.last_received_at == now + 0.001


def test_dialog_update_blocked_by_lock_is_retried_later(harness, lines):
    harness.command(WorkerCommand.SERVE)
    harness.send()
    tracker, table = harness.worker.worker_context.dialog_tracker, harness.context.tables.dialogs
    call = tracker.create(invite(), b"s:1")
    hashed = table.hash_key(call.key)
    table.lock_stripe(hashed & table.lock_stripe_mask)
    call.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    table.arena.unlock(table.stripe_lock_offset(hashed))
    assert call.state == DialogState.UNCONFIRMED
    harness.worker.worker_context.set_time(
        harness.worker.worker_context.now + 2.0, harness.worker.worker_context.wall_ms
    )
    assert harness.worker.max_idle_between_heartbeats_s() == HEARTBEAT_INTERVAL_S, (
        "the pending retry shortens the sleep"
    )
    harness.worker.loop.run_timers(harness.worker.worker_context.now + 1.0)
    assert call.state == DialogState.CONFIRMED_NA
    assert sum("dialog state changed" in line for line in lines) == 1


def test_flooding_source_is_dropped_except_emergency_calls(harness):
    harness.command(WorkerCommand.SERVE)
    bans = harness.worker.worker_context.features[PolicyServices].bans
    bans.count_wrong_password("127.0.0.1")  # must not be counted
    # at the very start of a sampling interval
    bans.on_rate_exceeded(parse_source_key("127.0.0.9"), 60_000)
    received = [len(harness.send()) for _ in range(30)]
    assert received[:9] == [1] * 9
    assert received[-1] == 0
    assert (
        harness.count(counter_ids.DATAGRAMS_FROM_BANNED_SOURCES),
        harness.count(counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE),
    ) == (received.count(0), 0)
    phone = ScriptedPhone("ann", Address.parse(b"127.0.0.1", harness.phone.getsockname()[1]))
    harness.context.tables.worker_by_call_id_shard.distribute_shards([0])
    time.sleep(0.002)  # only a few datagrams of a flood are inspected per millisecond
    assert not harness.send(phone.request("INVITE", "sip:113@example.com"))
    assert harness.send(phone.request("INVITE", "sip:112@example.com")), "an emergency call passes"
