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

from loadtests.machine.ports import free_port
from loadtests.phones.wire import build_register
from proxy.constants import FIRST_STREAM_LISTENER, TCP, UDP, WS
from proxy.dialog.states import DialogState
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.policy_tools.toolbox import PolicyServices
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.limits import counters as ids
from proxy.limits import measures
from proxy.limits.source import parse_source_key
from proxy.shm.worker_table import WorkerCommand, WorkerPhase
from proxy.sip.address import Address, address_with_transport
from proxy.sip.message import parse
from proxy.sip.scanner import datagram_call_id_hash, hash_call_id
from proxy.tracing.traces import STATUS_PAGE_COLLECTOR, Trace, encode_traces
from proxy.transaction.layer import TransactionUser
from tests.support.calls.call_messages import invite, response
from tests.support.calls.telephone import Telephone
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.forked_process import process
from tests.support.workers.udp_worker import Office
from workers.control.commands.dialog_base import mark_for_termination
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, send_internal_message
from workers.settings.node import ListenSettings
from workers.settings.phones import RegistrarSettings
from workers.settings.policy_script import compile_script
from workers.settings.routing import ResolverSettings
from workers.settings.sections import Config
from workers.settings.streams import StreamSettings
from workers.tables.streams import StreamTables
from workers.udp.event_loop import IDLE_SECONDS
from workers.udp.lifecycle import RESPONSE_WAIT_S, reject_new_requests
from workers.udp.process import UdpWorker, run
from workers.udp.socket_filter import attach_socket_filter, build_shedding_filter

BYE = (
    b"BYE sip:a@example.com SIP/2.0\r\nVia: SIP/2.0/UDP 127.0.0.1;branch=z9hG4bKbye;rport\r\n"
    b"From: <sip:b@example.com>;tag=b\r\nTo: <sip:a@example.com>;tag=a\r\n"
    b"Call-ID: of-before\r\nCSeq: 7 BYE\r\nMax-Forwards: 70\r\n\r\n"
)
BATCH = 64
SOMEWHERE = Address.parse(b"192.0.2.2", 5060)
REFUSES = b"async def on_request(request): request.reply(499)"
SAYS_ALL = b"""
async def on_request(request): request.hide(), request.park(), request.change_from()
async def find_password(user): return None
def on_reply(reply): pass
def work(server): pass
work.every = 60, ""
"""


@pytest.fixture
def config(config: Config) -> Config:
    kept = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    flood = {"enabled": True, "sampling_time_unit": 60, "reqs_density_per_unit": 9}
    dialog = {"enabled": True, "capacity": 100}
    limits = {"transactions": 3_000}
    sections = {"flood": flood, "dialog": dialog, "nat": {"ping": 0}, "limits": limits}
    return Config.model_validate(kept | sections | {"routing": {"emergency": ["112"]}})


@pytest.fixture
def office(child: ChildProcessContext) -> Iterator[Office]:
    with ExitStack() as open:
        yield Office(child, open)


def test_worker_reads_sockets_once_told_to_serve(office):
    assert office.places.phase(0) is WorkerPhase.BEGINNING
    assert office.worker.layer.capacity == 3_000
    assert office.order(WorkerCommand.SERVE)
    assert office.places.phase(0) is WorkerPhase.SERVING
    assert office.places.acknowledged_version(0) == office.places.version
    assert office.places.socket_drop_baseline(0) == 0, "for who comes here after a kill"
    assert [each.status for each in office.ask()] == [200]
    assert office.counted(ids.RECEIVED_DATAGRAMS) == 1
    office.ask()
    assert office.worker.loop.waited_ns > 0, "in the kernel, until it was read"
    assert office.worker.loop.last_received_at == office.worker.worker.now


@pytest.mark.parametrize("is_told", [True, False])
def test_worker_serves_until_told_to_leave_or_supervisor_exits(office, is_told):
    """On LEAVE it first processes its inbox. It also handles DNS events and helps neighbours."""
    worker, child, heard, serves, beats = office.worker, office.child, [], [], []
    phone = Address.parse(b"127.0.0.1", office.phone.getsockname()[1])
    requests = [build_register(f"u{n}", phone.port, domain="example.com") for n in range(200)]

    def wakings() -> Iterator[list[tuple[int, int]]]:
        yield [(server, select.EPOLLIN), (server, select.EPOLLOUT)]
        assert child.tables.slots.read_row(child.slot).last_heartbeat_at
        for data in requests:
            worker.loop.inbox.push(0, phone.sockaddr, 0, data)
        worker.resolver.queries += 2
        child._report_ready = lambda: beats.append(None)
        office.places.set_command(0, WorkerCommand.LEAVE)
        os.eventfd_write(child.stop_fd, 1)
        yield [(child.stop_fd if is_told else child.parent_fd, select.EPOLLIN)]

    events, server = wakings(), 99_999
    worker.watched_fds.add(server)
    worker.resolver.process_ready_socket = lambda *how: heard.append(how)
    worker.neighbours.update_watch = serves.append
    watched: dict[int, int] = {}
    worker.poller = SimpleNamespace(register=watched.__setitem__, poll=lambda *_: next(events))
    office.places.set_command(0, WorkerCommand.SERVE)
    assert worker.serve() == 0
    bells = dict.fromkeys((child.stop_fd, child.parent_fd), select.EPOLLIN)
    assert watched == bells | {child.inbox_eventfds[0]: select.EPOLLIN | select.EPOLLET}
    assert heard == [(server, True, False), (server, False, True)]
    assert (serves[0], serves[-1]) == (True, not is_told)
    assert beats or not is_told, "each look at its orders is a sign of life"
    found = child.tables.location.count, office.counted(ids.DNS_QUERIES)
    assert found == ((200, 2) if is_told else (0, 0))
    assert worker.lifecycle.supervisor_poll.poll(0) == [] or not is_told, (
        "else it would never sleep again"
    )


def test_worker_is_ready_after_storage_and_runs_without_gc(office, monkeypatch):
    child, steps = office.child, []
    child.config = with_setting(child.config, "workers", "memory_mb", 16_000)
    monkeypatch.setattr("workers.udp.process.wait_for_storage_ready", steps.append)
    child._report_ready = lambda: steps.append((gc.isenabled(), gc.get_freeze_count() > 0))
    office.places.set_command(0, WorkerCommand.LEAVE)

    def act() -> None:
        gc.unfreeze(), gc.enable()
        assert (run(child), steps) == (0, [child, (False, True)])

    with process(act) as pid:
        assert os.sched_getscheduler(pid) == os.SCHED_BATCH


def test_worker_told_to_leave_before_serving_handles_nothing(office):
    request = build_register("u", office.phone.getsockname()[1], domain="example.com")
    office.worker.loop.inbox.push(0, office.child.listeners[0].sockaddr, 0, request)
    office.places.set_command(0, WorkerCommand.LEAVE)
    assert (office.worker.serve(), office.child.tables.location.count) == (0, 0)


def test_leaving_worker_drains_inbox_messages_without_timestamp(office):
    """Such messages, like REGISTERs handed over for state, never mark a batch as full."""
    office.worker.worker.internal_messages[99] = (heard := []).append
    for _ in range(BATCH + 1):
        send_internal_message(office.child, 0, 99, b"")
    assert (office.worker.finish_and_exit(), len(heard)) == (0, BATCH + 1)


@pytest.mark.parametrize("by_inbox", [False, True])
def test_overloaded_worker_still_handles_dns_and_media_relay_sockets(office, by_inbox):
    """Under overload the queue never empties, but admitted calls need those responses."""
    worker, came, heard = office.worker, [], []

    def another_comes(*_: object) -> bool:
        came.append(None)
        if not heard and len(came) < 20 * BATCH:
            send_internal_message(office.child, 0, 99, b"") if by_inbox else office.phone.send(
                b"SIP/2.0"
            )
        return True

    def hear(fd: int, events: int) -> None:
        heard.append((fd, len(came) < 20 * BATCH))
        os.eventfd_write(office.child.parent_fd, os.eventfd_read(fd))

    worker.on_socket_event = hear
    worker.worker.internal_messages[99] = another_comes
    worker.loop.sockets[0].anycast_router = SimpleNamespace(divert_if_not_local=another_comes)
    worker.watch_socket(server := os.eventfd(1), True, False)
    office.order(WorkerCommand.SERVE)
    for _ in range(BATCH):
        another_comes()
    assert (worker.serve(), heard) == (0, [(server, True)])
    os.close(server)


def test_exception_in_dns_callback_does_not_end_worker(office):
    office.worker.resolver.process_ready_socket = lambda *_: 1 / 0
    before = time.monotonic()
    office.worker.on_socket_event(99_999, select.EPOLLIN)
    assert before <= office.worker.worker.now, "timers begin now, not when it fell asleep"
    assert office.counted(ids.INTERNAL_ERRORS) == 1


def test_closed_nameserver_port_fails_lookup_at_once(child):
    """The kernel keeps reporting the socket error until it is read."""
    settings = ResolverSettings.model_validate({"nameservers": [f"127.0.0.1:{free_port()}"]})
    child.config, found = child.config.model_copy(update={"resolver": settings}), []
    with ExitStack() as open:
        worker = Office(child, open).worker
        open.callback(worker.resolver.close)
        worker.resolver.resolve(b"gw.example.com", 5060, b"", found.append)
        for _ in range(2):  # tries
            for fd, events in [] if found else worker.poller.poll(20):
                worker.on_socket_event(fd, events)
        assert [each.failure_reason for each in found] == ["DNS timeout"]
        assert worker.poller.poll(0) == []


def test_worker_has_handler_for_every_internal_message(office):
    heard = office.worker.worker.internal_messages
    to_others = {"CLUSTER_COMMAND", "ROWS", "EVENT", "EVENTS", "AUTH_DROP", "ANYCAST_DATAGRAM"}
    # it has no database, connections or anycast peers
    by_databases = {"DURABLE", "CREDENTIALS", "RELOAD_LIST", "SYNC_LISTS"}
    unheard = {each.name for each in InternalMessage if each not in heard}
    assert unheard == to_others | by_databases | {"UNSENT", "HTTP_RESULT", "ANYCAST_COPY"}


def test_worker_ends_call_on_request_and_shares_subscription_table(office):
    office.order(WorkerCommand.SERVE)
    office.ask()
    worker, ours = office.worker.worker, b"127.0.0.1:%d" % office.phone.getpeername()[1]
    phone = b"127.0.0.1:%d" % office.phone.getsockname()[1]
    head = BYE.partition(b"\r\n")[2].replace(b"BYE", b"INVITE")[:-2]
    head += b"Contact: <sip:%b>\r\n\r\n" % phone
    new = b"INVITE sip:a@example.com SIP/2.0\r\n" + head.replace(b";tag=a", b"")
    call = worker.dialogs.create(parse(new), ours)
    call.on_answer(parse(b"SIP/2.0 200 OK\r\n" + head), ours, phone)
    assert call.edit_record(partial(mark_for_termination, now=0))
    worker.internal_messages[InternalMessage.DIALOG](call.key)
    assert "BYE" in {each.method for each in office.ask()}
    assert worker.dialogs.subscriptions.table is office.child.tables.subscriptions


@pytest.mark.parametrize(
    ("silent_s", "waited_s", "dropped"), [(90, 60, 1), (90, -60, 0), (-60, 60, 0), (None, 60, 0)]
)
def test_replacement_worker_drops_datagrams_queued_during_stall(
    child, monkeypatch, silent_s, waited_s, dropped
):
    child.previous_heartbeat_at = 0.0 if silent_s is None else time.monotonic() - silent_s
    clock = SimpleNamespace(monotonic=time.monotonic, time=lambda: time.time() + waited_s)
    monkeypatch.setattr("workers.udp.lifecycle.time", clock)
    with ExitStack() as open:
        office = Office(child, open)
        office.places.set_command(0, WorkerCommand.SERVE)
        assert office.ask() == [], "its first turn comes before its first look at the orders"
        office.worker.loop.run_iteration()
        found = child.tables.location.count, office.counted(ids.STALE_DATAGRAMS)
        assert found == (1 - dropped, dropped)


def test_each_counter_is_incremented_once_per_request(office):
    office.order(WorkerCommand.SERVE)
    office.ask()
    replies = ("registrar:accepted_regs", "sl:2xx_replies", "sl:sent_replies")
    each = ("core:rcv_requests", *replies, "sipherd:sent_datagrams", "sipherd:turns")
    received = {"sipherd:received_datagrams": 1}
    assert office.statistics() == dict.fromkeys(each, 1) | received
    phone = Address.parse(b"127.0.0.1", office.phone.getsockname()[1])
    second = build_register("second", phone.port, domain="example.com")
    office.worker.loop.inbox.push(0, phone.sockaddr, 0, second)  # handed over by another worker
    office.worker.loop.run_iteration()
    assert office.statistics() == dict.fromkeys(each, 2) | received | {"sipherd:handed_in": 1}
    assert (
        office.counted(measures.RECEIVED_BY_METHOD_COLUMN + measures.METHODS.index("REGISTER")) == 2
    )


def test_worker_checks_overload_and_traces_each_second(office):
    office.worker.worker.shedder.pressure = 0.4
    office.child.tables.traces.write(encode_traces([Trace(1, "page", STATUS_PAGE_COLLECTOR)]))
    office.worker.loop.run_timers(1.0)
    assert office.counted(ids.OVERLOADS) == 1
    assert office.worker.loop.traffic.tap is not None


def test_worker_runs_periodic_tasks_while_serving_and_clears_old_filter(office):
    worker, done = office.worker, []
    worker.periodic_tasks = SimpleNamespace(run_due_jobs=lambda: done.append("work"))
    worker.memory_trimmer = SimpleNamespace(record_transaction_count=done.append)
    # left by a killed worker
    attach_socket_filter(office.child.sockets[0][0], build_shedding_filter(1, 65_536))
    office.order(WorkerCommand.SERVE)
    worker.layer.create_server_transaction(invite(), SOMEWHERE, 0, TransactionUser())
    worker.loop.run_iteration()
    assert office.ask(build_register("u" * 60, office.phone.getsockname()[1], domain="example.com"))
    office.order(WorkerCommand.DRAIN)
    done[2:] = []
    worker.loop.run_timers(worker.worker.now + 1.0)
    assert done == [worker.layer.slots_used, "work", worker.layer.slots_used]


def test_sleeping_processes_are_woken_for_their_work(office):
    """Another worker is woken for its calls, and a change ring reader for each registration."""
    tables, bells = office.child.tables, [os.eventfd(0, os.EFD_NONBLOCK) for _ in range(2)]
    office.child.inbox_eventfds[1] = bells[1]
    office.child.readers.eventfds.append(bells[0])
    office.order(WorkerCommand.SERVE)
    assert tables.inbox(1).request_wakeup()
    assert tables.changes.request_reader_wakeup(0, tables.changes.head_position)
    theirs = next(n for n in range(99) if tables.shards.owning_worker(hash_call_id(b"%d" % n)) == 1)
    assert office.ask(BYE.replace(b"of-before", b"%d" % theirs)) == []
    assert [each.status for each in office.ask()] == [200]
    assert [os.eventfd_read(bell) for bell in bells] == [1, 1]
    assert len(tables.inbox(1).pop_batch(9)) == 1
    worker, request = office.worker.worker, BYE.replace(b"of-before", b"%d" % theirs)
    assert not worker.features[PolicyServices].owns_call_id(b"%d" % theirs)
    assert worker.hand_over(0, SOMEWHERE.sockaddr, request), "what needs state after all"
    assert len(tables.inbox(1).pop_batch(9)) == 1
    for bell in bells:
        os.close(bell)


def test_reload_applies_new_settings_and_policy(office, tmp_path):
    def granted() -> int:
        (answer,) = office.ask()
        return int(answer.named(b"Contact")[0].rpartition(b"expires=")[2])

    office.order(WorkerCommand.SERVE)
    assert granted() > 600
    child, file = office.child, tmp_path / "policy.py"
    registrar = {"min_expires": 60, "default_expires": 90, "max_expires": 90}
    child.config = child.config.model_copy(update={"registrar": RegistrarSettings(**registrar)})
    child.prepare(child)()
    assert granted() <= 90
    file.write_bytes(REFUSES)
    child.policy_bytecode = compile_script(file)
    commit = child.prepare(child)
    assert granted() <= 90, "not before all processes are ready"
    commit()
    assert [each.status for each in office.ask()] == [499]


def test_reload_applies_all_policy_features_and_releases_old_policy(office, tmp_path):
    worker, core, file = office.worker.worker, office.worker.loop.core, tmp_path / "policy.py"
    file.write_bytes(SAYS_ALL)
    office.child.policy_bytecode = compile_script(file)
    before = office.worker.script.namespace
    office.child.prepare(office.child)()
    script = office.worker.script
    held = (
        worker.on_reply,
        worker.features[PolicyServices].find_password,
        office.worker.periodic_tasks._jobs,
    )
    assert held == (script.on_reply, script.find_password, script.periodic_tasks)
    assert None not in held
    assert (
        worker.features[TopologyHiding].used_by_policy,
        worker.features[CallTracker].stores_sdp,
        core.rewrites_caller,
    ) == (True, True, True)
    assert before
    office.worker.loop.run_timers(worker.now + 1.0)
    assert (before, office.worker.old_scripts) == ({}, [])


def test_old_policies_are_released_after_their_last_request(office):
    worker, calls, names = office.worker, [], []
    for _ in range(2):
        calls.append(worker.script.on_request)  # the reference that a running request holds
        names.append(worker.script.namespace)
        office.child.prepare(office.child)()
    for second, left in enumerate(([True, True], [True, False], [False, False]), 1):
        worker.loop.run_timers(worker.worker.now + 2.0 * second)
        assert [*map(bool, names)] == left
        if calls:
            calls.pop()


def test_stopping_worker_rejects_new_requests_and_reports_when_empty(office):
    office.order(WorkerCommand.SERVE)
    assert office.ask()
    office.places.set_stopping()
    assert office.order(WorkerCommand.REFUSE)
    (answer,) = office.ask()
    assert answer.status == 503
    assert 5 <= int(answer.named(b"Retry-After")[0]) <= 15
    (answer,) = office.ask(BYE)
    assert answer.status == 404, "what the policy says, for there may be such a call"
    assert office.counted(ids.REFUSED_STOPPING) == 1
    assert office.places.phase(0) is WorkerPhase.EMPTY
    worker, phases = office.worker.worker, []
    office.worker.layer.create_server_transaction(invite(), SOMEWHERE, 0, TransactionUser())
    for seconds in (0.0, RESPONSE_WAIT_S - 1.0, 1.0):
        worker.set_time(worker.now + seconds, worker.wall_ms)
        office.worker.lifecycle.poll_command()
        phases.append(office.places.phase(0))
    assert phases == [WorkerPhase.DRAINING, WorkerPhase.DRAINING, WorkerPhase.EMPTY], "it rings on"
    assert not office.order(WorkerCommand.LEAVE)


def test_closing_worker_rejects_requests_on_both_listeners(child):
    with ExitStack() as open:
        office, found = Office(child, open, listeners=2), []
        office.order(WorkerCommand.CLOSE, 0b11)
        for listener in child.listeners:
            office.phone.connect(("127.0.0.1", listener.port))
            found += [each.status for each in office.ask()]
    assert found == [503, 503]


@pytest.mark.parametrize(("left", "answers"), [(0, []), (1, [503])])
def test_draining_worker_reads_only_listeners_left_to_it(office, left, answers):
    office.order(WorkerCommand.SERVE)
    assert office.order(WorkerCommand.DRAIN, left)
    assert [each.status for each in office.ask()] == answers
    assert office.places.phase(0) is WorkerPhase.EMPTY
    layer, request = office.worker.layer, BYE.replace(b"of-before", b"of-now")
    phone = Address.parse(b"127.0.0.1", office.phone.getsockname()[1])
    loop, now, kept = office.worker.loop, office.worker.worker.now, office.child.tables.kept[0]
    assert office.worker.poller.poll(0) == [], "nor is it woken for that"
    layer.send_request(b"z9hG4bKbye", "BYE", request, phone, 0, TransactionUser(), now)
    loop.run_iteration()
    assert kept.contains_call(datagram_call_id_hash(request)), "its answer comes back here"
    office.worker.lifecycle.poll_command()
    assert (office.places.phase(0), office.places.active_calls(0)) == (WorkerPhase.DRAINING, 1)
    layer.match_received_message(parse(b"SIP/2.0 200 OK\r\n" + request.partition(b"\n")[2]), now)
    office.worker.lifecycle.poll_command()
    assert (office.places.phase(0), office.places.active_calls(0)) == (WorkerPhase.DRAINING, 0), (
        "repeated"
    )
    loop.run_timers(now + 40.0)
    assert not kept.contains_call(datagram_call_id_hash(request)), "nobody waits for it any more"
    layer.create_server_transaction(invite(), phone, 0, TransactionUser()).send_response(
        486, response(486).data, now
    )
    office.worker.lifecycle.poll_command()
    assert (office.places.phase(0), office.places.active_calls(0)) == (WorkerPhase.DRAINING, 0), (
        "its ACK"
    )
    shards = office.child.tables.shards
    calls = {
        shards.owning_worker(hash_call_id(each)): each for each in (b"%d" % n for n in range(99))
    }
    shards.distribute_shards([1])
    keeping = loop.draining_publisher
    assert office.order(WorkerCommand.CLOSE, left)
    owned = [loop.dispatch.owns_call_id(calls[place]) for place in (0, 1)]
    assert (owned, loop.draining_publisher) == ([True, False], keeping)


@pytest.mark.parametrize("left", [0, 1])
def test_draining_worker_keeps_only_the_removed_listener(child, left):
    """Requests passed back from the other listener are served normally."""
    with ExitStack() as open:
        office, found = Office(child, open, listeners=2), []
        for order in (WorkerCommand.SERVE, WorkerCommand.DRAIN):
            office.order(order, 1 << left)
            for listener in (left, 1 - left):
                office.phone.connect(("127.0.0.1", child.listeners[listener].port))
                found.append([each.status for each in office.ask()])
        assert found == [[200], [200], [503], []]
        phone = Address.parse(b"127.0.0.1", office.phone.getsockname()[1])
        request = build_register("back", phone.port, domain="example.com")
        office.worker.loop.inbox.push(1 - left, phone.sockaddr, 0, request)
        assert [each.status for each in office.ask()] == [200]


def test_worker_answers_datagram_on_neighbours_socket(office):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as theirs:
        theirs.bind(("127.0.0.1", 0))
        office.child.neighbours, own = [[theirs.fileno()]], office.phone.getsockname()[1]
        worker = office.worker = UdpWorker(office.child)
        office.order(WorkerCommand.SERVE)
        worker.neighbours.update_watch(is_serving=True)
        office.phone.sendto(build_register("u", own, domain="example.com"), theirs.getsockname())
        worker.loop.wait_for_events(worker.poller.poll), worker.loop.run_iteration()
    assert parse(office.phone.recv(4_096)).status == 200


def test_draining_call_is_passed_to_predecessor(child):
    tables, child.predecessors = child.tables, {1: (4,)}
    bell = child.inbox_eventfds[1] = os.eventfd(0, os.EFD_NONBLOCK)
    tables.places.init_slot(0, 2, WorkerCommand.PREPARE)
    tables.places.init_slot(1, 1, WorkerCommand.DRAIN)
    tables.shards.distribute_shards([0])
    tables.kept[1].add(datagram_call_id_hash(BYE))
    assert tables.inbox(1).request_wakeup()
    with ExitStack() as open:
        open.callback(os.close, bell)
        office = Office(child, open)
        office.order(WorkerCommand.SERVE)
        assert office.ask(BYE) == []
        assert [(each[0], each[3]) for each in tables.inbox(1).pop_batch(9)] == [(4, BYE)]
        assert os.eventfd_read(bell) == 1


@pytest.mark.parametrize(
    ("by", "udp_bytes", "limit"), [("tcp", 900, 900), ("tcp", 0, None), ("ws", 900, None)]
)
def test_udp_size_limit_applies_only_with_tcp_listener(child, by, udp_bytes, limit):
    listen = ListenSettings.model_validate({by: [f"127.0.0.1:{free_port()}"]})
    update = {"listen": listen, "streams": StreamSettings(udp_bytes=udp_bytes)}
    child.config = child.config.model_copy(update=update)
    child.stream_tables = StreamTables.open(child.config)
    with ExitStack() as open:
        worker = Office(child, open).worker
        large, flows = worker.worker.large_requests, child.stream_tables.flow_tables.tables[0]
        assert (None if large is None else large.limit) == limit
        assert worker.worker.flows is child.stream_tables.flow_tables
        assert worker.resolver._transports == (UDP, TCP if by == "tcp" else WS)
        assert InternalMessage.UNSENT in worker.worker.internal_messages
        flows.reset()
        # messages that are not sent over UDP go to the streams process
        for data in (response(200).data, BYE):
            worker.layer.send_stateless(
                data, address_with_transport(SOMEWHERE, TCP), FIRST_STREAM_LISTENER
            )
        worker.loop.send_outbox()
        assert len(child.stream_tables.mailboxes[0].inbox.pop_batch(9)) == 2
        for data in (response(200).data, BYE):  # over a closed connection
            worker.layer.send_stateless(
                data, address_with_transport(SOMEWHERE, WS, 7), FIRST_STREAM_LISTENER
            )
        worker.loop.send_outbox()
        byes = measures.SENT_BY_METHOD_COLUMN + measures.METHODS.index("BYE")
        assert [worker.loop.counters.get(each) for each in (byes, ids.SEND_ERRORS)] == [2, 2]
    child.stream_tables.stop_listening()


def test_kernel_drops_after_handover_are_not_counted_here(office):
    def overflow() -> int:
        for _ in range(9):
            office.phone.send(bytes(2_000))
        return office.worker.loop.sockets[0].kernel_drop_count()

    with socket.socket(fileno=os.dup(office.child.sockets[0][0])) as ours:
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    office.places.set_socket_drop_baseline(0, 0)  # noted by a worker that died before any drops
    overflow()
    office.order(WorkerCommand.SERVE)
    dropped = overflow()
    office.order(WorkerCommand.DRAIN)
    assert 0 < dropped < overflow()
    assert office.statistics()["sipherd:receive_drops"] == dropped


def test_replacement_worker_counts_drops_since_crash(office):
    office.places.set_socket_drop_baseline(0, office.worker.loop.sockets[0].kernel_drop_count() - 5)
    office.order(WorkerCommand.SERVE)
    assert office.statistics()["sipherd:receive_drops"] == 5


@pytest.mark.parametrize(("order", "reads"), [(WorkerCommand.REFUSE, 1), (WorkerCommand.LEAVE, 0)])
def test_worker_started_during_shutdown_rejects_or_reads_nothing(office, order, reads):
    office.order(order)
    assert [each.status for each in office.ask()] == [503] * reads


def test_draining_worker_rejects_only_on_removed_listeners(office):
    async def policy(request: SimpleNamespace) -> None:
        served.append(request.listener)

    served, decide = [], reject_new_requests(policy, frozenset({1}), office.worker.loop.counters)
    for listener in (0, 1):
        request = SimpleNamespace(in_dialog=False, listener=listener, reply=lambda *_, **__: None)
        next(decide(request).__await__(), None)
    assert (served, office.counted(ids.REFUSED_STOPPING)) == ([0], 1)


def test_iteration_with_only_other_workers_calls_is_counted(office, monkeypatch):
    shards, now = office.child.tables.shards, time.monotonic()
    theirs = next(n for n in range(99) if shards.owning_worker(hash_call_id(b"%d" % n)) == 1)
    office.order(WorkerCommand.SERVE)
    for later in (0.0, 0.001):
        monkeypatch.setattr(time, "monotonic", lambda later=later: now + later)
        office.phone.send(BYE.replace(b"of-before", b"%d" % theirs))
        office.ask(BYE.replace(b"of-before", b"%d" % theirs))
    assert (office.counted(ids.RECEIVED_DATAGRAMS), office.counted(ids.TURNS)) == (4, 2)
    assert office.worker.loop.last_received_at == now + 0.001


def test_dialog_update_blocked_by_lock_is_retried_later(office, lines):
    office.order(WorkerCommand.SERVE)
    office.ask()
    tracker, table = office.worker.worker.dialogs, office.child.tables.dialogs
    call = tracker.create(invite(), b"s:1")
    hashed = table.hash_key(call.key)
    table.lock_stripe(hashed & table.stripe_mask)
    call.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    table.arena.unlock(table.stripe_lock_offset(hashed))
    assert call.state == DialogState.UNCONFIRMED
    office.worker.worker.set_time(office.worker.worker.now + 2.0, office.worker.worker.wall_ms)
    assert office.worker.max_sleep_s() == IDLE_SECONDS, "it does not sleep long over that"
    office.worker.loop.run_timers(office.worker.worker.now + 1.0)
    assert call.state == DialogState.CONFIRMED_NA
    assert sum("dialog state changed" in line for line in lines) == 1


def test_flooding_source_is_dropped_except_emergency_calls(office):
    office.order(WorkerCommand.SERVE)
    bans = office.worker.worker.features[PolicyServices].bans
    bans.count_wrong_password("127.0.0.1")  # must not be counted
    # at the very start of a sampling interval
    bans.on_rate_exceeded(parse_source_key("127.0.0.9"), 60_000)
    heard = [len(office.ask()) for _ in range(30)]
    assert heard[:9] == [1] * 9
    assert heard[-1] == 0
    assert (office.counted(ids.FLOOD_STOPPED), office.counted(ids.FLOOD_DISPLACED)) == (
        heard.count(0),
        0,
    )
    phone = Telephone("ann", Address.parse(b"127.0.0.1", office.phone.getsockname()[1]))
    office.child.tables.shards.distribute_shards([0])
    time.sleep(0.002)  # only a few datagrams of a flood are inspected per millisecond
    assert not office.ask(phone.request("INVITE", "sip:113@example.com"))
    assert office.ask(phone.request("INVITE", "sip:112@example.com")), "but in an emergency"
