"""Tests for supervisor resources: what each child inherits and what an upgrade adopts."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import orjson
import pytest

from loadtests.machine.ports import free_port
from proxy.errors import SipherdError
from proxy.limits.counters import COUNTER_NAMES, LOG_LINES_DROPPED
from proxy.shm.changes import MAX_RING_READERS
from proxy.shm.shards import SHARD_COUNT
from proxy.shm.worker_table import MAX_WORKER_SLOTS
from proxy.sip.scanner import datagram_call_id_hash
from tests.support.workers.sockets import is_open, message_with
from workers.runtime.child import ChildSpec
from workers.runtime.log_levels import LEVEL_NUMBER_BY_NAME
from workers.settings.node import ListenSettings
from workers.settings.policy_script import compile_script
from workers.settings.reloadable import restart_only_settings
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.supervisor import signals
from workers.supervisor.generations import create_initial_slots, create_worker_slot
from workers.supervisor.reload import is_same_policy_bytecode
from workers.supervisor.resources import LogOutput, SupervisorResources
from workers.supervisor.slots import ChildProcesses, WorkerGeneration, WorkerGenerationState
from workers.supervisor.sockets import fd_store_name, open_socket_group
from workers.supervisor.systemd import SystemdNotifier
from workers.supervisor.upgrade_restore import (
    adopt_inherited_children,
    adopt_inherited_resources,
    build_upgrade_state,
)
from workers.supervisor.upgrade_state import UpgradeState, build_rollback_state
from workers.system.version import PROGRAM_DIRECTORY, VERSION
from workers.tables.runtime_dir import RuntimeDirInUse

SPECS = [
    ChildSpec("streams", int),
    ChildSpec("udp worker", int, count=3, reads_sip_udp_sockets=True),
]


@pytest.fixture
def held(config: Config, tmp_path: Path) -> Iterator[SupervisorResources]:
    """Yield the resources of a server with three workers, TCP, HTTP lookups and a peer node."""
    given = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    given["node"]["runtime_dir"] = tmp_path / "run"
    here = [f"127.0.0.1:{free_port()}"]
    given["listen"] = {"udp": here, "tcp": here, "receive_buffer": 65_536}
    given["cluster"] = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}}
    given["log"] = {"format": "json", "file": tmp_path / "log", "level": "notice"}
    config = Config.model_validate({**given, "lookups": {"enabled": True}, "workers": {"udp": 3}})
    made = SupervisorResources.open(config, LogOutput.open(config), SystemdNotifier(), {})
    yield made
    for fd in (*made.inbox_eventfds, *made.change_reader_eventfds, made.lock_fd):
        os.close(fd)
    made.stream_tables.stop_listening()


def test_second_start_reports_running_server_not_address_in_use(held, monkeypatch):
    monkeypatch.setattr("workers.tables.runtime_dir.RUNTIME_DIR_LOCK_TIMEOUT_S", 0.0)
    with pytest.raises(RuntimeDirInUse):
        SupervisorResources.open(held.config, held.log_output, SystemdNotifier(), {})


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[tuple[object, ...]]:
    """Record a child's process-wide setup calls instead of applying them to the test process."""
    found: list[tuple[object, ...]] = []
    faults = ("faulthandler.enable", "faulthandler.register")
    for name in (
        "set_process_title",
        "signals.init_child_signals",
        *faults,
        "priority.restore_priority",
    ):
        note = lambda *words, name=name, **_: found.append((name, *words))  # noqa: E731
        monkeypatch.setattr(f"workers.supervisor.resources.{name}", note)
    return found


def test_worker_keeps_its_resources_and_predecessor_heartbeat_time(held, asked):
    held.child_nice_value = 3
    family, (group,) = (
        create_initial_slots(SPECS, held.config.listen.udp),
        held.socket_groups.values(),
    )
    for each in family.slots:
        held.open_stop_eventfd(each)
        first = each.stop_fd
        held.open_stop_eventfd(each)
        assert first == each.stop_fd or not is_open(first)
    slot, output = family.slots[2], held.log_output
    slot.was_ever_ready, slot.heartbeat_at = True, 77.0
    ready = os.dup(held.readiness_pipe[0])
    child = held.init_forked_child(slot, family.slots, family.generations)
    assert (
        child.index,
        child.is_first_process_of_role,
        child.process_row,
        child.predecessor_last_heartbeat_at,
    ) == (
        1,
        False,
        slot.row,
        77.0,
    )
    assert (child.role, child.log_levels) == ("udp worker", output.log_levels)
    assert (child.sockets, child.next_worker_sockets) == ([group.fds[1:2]], [group.fds[2:]])
    assert [is_open(each.stop_fd) for each in family.slots] == [False, False, True, False]
    assert [*map(is_open, group.fds)] == [False, True, True]
    assert not any(
        map(is_open, (held.liveness_pipe[1], held.readiness_pipe[0], output.pipe.reader))
    )
    assert [each.fd for each in held.stream_tables.listeners] == [-1]
    assert (child.config, child.tables is held.tables) == (held.config, True)
    assert is_same_policy_bytecode(
        child.policy_bytecode, compile_script(held.config.routing.script)
    )
    shared = (
        "lookups_mailbox clusterer_mailbox stream_tables inbox_eventfds change_reader_eventfds "
        "wakeup_fd secret policy_bytecode "
        "config_reload_state"
    )
    assert [name for name in shared.split() if getattr(child, name) != getattr(held, name)] == []
    assert (child.stop_fd, child.supervisor_liveness_fd) == (slot.stop_fd, held.liveness_pipe[0])
    child.log.error("nobody reads this")
    assert held.tables.process_table.counters(slot.row).get(LOG_LINES_DROPPED) == 1
    child.heartbeat()
    assert os.read(ready, 9) == os.getpid().to_bytes(4, "little")
    assert asked == [
        ("set_process_title", "udp worker 2", held.config.path),
        ("signals.init_child_signals",),
        ("faulthandler.enable",),
        ("faulthandler.register", signals.DUMP_STACK_SIGNAL),
        ("priority.restore_priority", 3),
    ]
    for fd in (ready, *group.fds[1:]):
        os.close(fd)


def test_streams_process_keeps_its_listeners_and_no_udp_socket(held, asked):
    family = create_initial_slots(SPECS, held.config.listen.udp)
    held.allocate_for_workers([Endpoint("127.0.0.2", free_port())], [3])
    events = [*held.inbox_eventfds, *held.change_reader_eventfds, held.wakeup_fd]
    assert (len(events), any(map(os.get_blocking, events))) == (
        MAX_WORKER_SLOTS + MAX_RING_READERS + 1,
        False,
    )
    assert not any(map(os.get_inheritable, (*events, *held.liveness_pipe, *held.readiness_pipe)))
    child = held.init_forked_child(family.slots[0], family.slots, family.generations)
    assert (child.sockets, is_open(child.stream_tables.listeners[0].fd)) == ([], True)
    assert not any(is_open(fd) for group in held.socket_groups.values() for fd in group.fds)


def test_closed_stop_fd_is_cleared_even_if_new_one_fails(monkeypatch):
    slot = create_worker_slot(SPECS[1], 0, 1, 0)
    slot.stop_fd = os.eventfd(0)
    monkeypatch.setattr(os, "EFD_NONBLOCK", -1)
    with pytest.raises(OSError, match="Invalid argument"):
        SupervisorResources.__new__(SupervisorResources).open_stop_eventfd(slot)
    assert slot.stop_fd == -1


def test_later_generation_worker_uses_its_number_and_own_addresses(held, asked):
    (old,), other = create_initial_slots(SPECS, held.config.listen.udp).generations, free_port()
    slots = [create_worker_slot(SPECS[1], 3 + number, 2, number) for number in range(2)]
    endpoints = (Endpoint("127.0.0.2", other), Endpoint("127.0.0.3", other))
    new = WorkerGeneration(2, endpoints, slots, WorkerGenerationState.PREPARING)
    held.allocate_for_workers(new.endpoints, [3, 4])
    (one, two), slots[0].heartbeat_at = (held.socket_groups[each].fds for each in endpoints), 77.0
    child = held.init_forked_child(slots[0], slots, [old, new])
    assert (child.index, child.is_first_process_of_role, child.predecessor_last_heartbeat_at) == (
        3,
        True,
        0.0,
    )
    assert (child.sockets, child.next_worker_sockets) == ([one[:1], two[:1]], [one[1:], two[1:]])
    assert [each.hostport.decode() for each in child.listeners] == [*map(str, endpoints)]
    assert child.listener_ids_by_draining_worker == dict.fromkeys(range(3), (-1, -1))
    for row, role in ((0, "supervisor"), (slots[0].row, "udp worker 4")):
        found = held.tables.process_table.read_row(row)
        assert (found.pid, found.role, found.version) == (os.getpid(), role, VERSION)
        assert found.program_directory[-9:] == PROGRAM_DIRECTORY[-9:]
        assert 1e9 < found.started_at <= time.time()
    for fd in (*one, *two):
        os.close(fd)


def test_kernel_steers_calls_to_owner_for_any_worker_count(held):
    """This holds on every address, with the Call-ID at the earliest offset that is searched."""
    endpoints = [*held.socket_groups, Endpoint("127.0.0.2", free_port())]
    messages = [message_with(call_id).replace(b"a@b", b"b") for call_id in "abcdefgh"]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as phone:
        for workers in (3, 2, 4):
            if workers != held.config.workers.udp:
                held.allocate_for_workers(endpoints, [*range(3, 3 + workers)])
                held.bind_sockets(workers)
            for (endpoint, group), sent in product(held.socket_groups.items(), messages):
                phone.sendto(sent, (endpoint.host, endpoint.port))
                assert (
                    os.read(group.fds[datagram_call_id_hash(sent) % SHARD_COUNT % workers], 999)
                    == sent
                )
    assert [*held.socket_groups] == endpoints
    held.close_unused_sockets(set())
    assert held.socket_groups == {}


def test_socket_failure_for_more_workers_gives_readable_error(held, tmp_path, monkeypatch):
    ((endpoint, group),) = held.socket_groups.items()
    held.allocate_for_workers([endpoint], [3, 4, 5, 6])
    with socket.socket(fileno=os.dup(group.fds[3])) as fourth:
        fourth.bind(("127.0.0.1", 0))  # a socket cannot be bound twice
    held.bind_sockets(4)
    assert "cannot bind socket" in (tmp_path / "log").read_text()
    monkeypatch.setattr(socket, "SOCK_DGRAM", 99)  # an invalid socket type
    with pytest.raises(SipherdError, match=f"udp {endpoint} cannot be bound"):
        held.allocate_for_workers([endpoint], [*range(3, 8)])
    held.close_unused_sockets(set())


def test_child_logs_through_supervisor_with_own_name_and_level(held, tmp_path):
    slot, output = create_worker_slot(SPECS[1], 4, 2, 0), held.log_output
    assert output.log_levels.get_level(slot.row) == LEVEL_NUMBER_BY_NAME["notice"]
    (
        output.log_levels.set_level(LEVEL_NUMBER_BY_NAME["debug"], 0),
        held.log.debug("of the supervisor"),
    )
    assert "of the supervisor" in (tmp_path / "log").read_text()
    output.log_levels.set_level(LEVEL_NUMBER_BY_NAME["debug"], slot.row)
    output.create_child_log(slot, int).debug("its own")
    output.forward_child_lines()
    said = orjson.loads((tmp_path / "log").read_bytes().splitlines()[-1])
    assert {"udp worker 5", "its own"} <= {*said.values()}
    held.close_unused_sockets(set())


def test_unused_resources_are_not_created_or_needed_by_upgrade(config, tmp_path):
    """The server has only UDP, on a socket that the service manager has kept."""
    listen = ListenSettings(udp=(Endpoint("127.0.0.1", free_port()),))
    config = config.model_copy(update={"listen": listen})
    kept, manager = open_socket_group(listen.udp[0], 1, 65_536, []), SystemdNotifier()
    held = SupervisorResources.open(
        config, LogOutput.open(config), manager, {fd_store_name(kept.endpoint): kept.fds}
    )
    assert (held.socket_groups[kept.endpoint].fds[:1], held.systemd_notifier) == (kept.fds, manager)
    state = build_upgrade_state(
        held, create_initial_slots(SPECS, listen.udp), is_reload_pending=True
    )
    taken = adopt_inherited_resources(config, state, SystemdNotifier(), tmp_path)
    assert [
        (each.lookups_mailbox, each.clusterer_mailbox, each.stream_tables) for each in (held, taken)
    ] == [(None, None, None)] * 2
    assert state.is_reload_pending
    # a listener that the previous program did not have
    listen = listen.model_copy(update={"tcp": listen.udp})
    with_tcp = config.model_copy(update={"listen": listen})
    streams = adopt_inherited_resources(
        with_tcp, state.model_copy(update={"settings": {}}), held.systemd_notifier, tmp_path
    ).stream_tables
    assert len(streams.listener_descriptors()) == 1
    streams.stop_listening()
    for change, said in (
        ({"format_version": 0}, "different inter-process protocol"),
        ({"settings": {"node": {"id": 8}, "location": {"capacity": 9}}}, "id can.*capacity can"),
    ):
        with pytest.raises(SipherdError, match=said):
            adopt_inherited_resources(
                config, state.model_copy(update=change), SystemdNotifier(), tmp_path
            )
    held.close_unused_sockets(set())
    for fd in (*held.inbox_eventfds, *held.change_reader_eventfds, held.lock_fd):
        os.close(fd)


def test_upgrade_state_preserves_generations_and_children(held):
    first = create_initial_slots(SPECS, held.config.listen.udp)
    (old,), slots = first.generations, [create_worker_slot(SPECS[1], 5 + n, 4, n) for n in range(2)]
    old.state, old.deadline, old.version = WorkerGenerationState.CLOSING, 99.5, 7
    endpoints = (Endpoint("127.0.0.3", 5070), Endpoint("127.0.0.2", 5060))
    new = WorkerGeneration(4, endpoints, slots, WorkerGenerationState.SERVING)
    family = ChildProcesses([*first.slots, *slots], [old, new])
    for n, slot in enumerate(family.slots):
        slot.pid, slot.stop_fd, slot.program_number, slot.is_expected_to_exit = (
            100 + n,
            50 + n,
            n,
            slot in old.slots,
        )
        slot.started_at, slot.ready_at, slot.heartbeat_at, slot.respawn_at = n, n + 1, n + 2, n + 3
        slot.failures.extend([1.5, n])
    text = build_upgrade_state(held, family, is_reload_pending=False).to_json()
    assert adopt_inherited_children(UpgradeState.model_validate_json(text), SPECS) == family
    held.close_unused_sockets(set())


def test_upgrade_adopts_all_resources_and_can_roll_back(held, tmp_path):
    family = create_initial_slots(SPECS, held.config.listen.udp)
    held.child_nice_value, held.policy_bytecode = 3, b"of this program"
    held.live_upgrade_history.resolved_command = held.live_upgrade_history.command.model_copy(
        update={"path": "/opt/1"}
    )
    (
        held.config_reload_state.propose_new_config(),
        held.config_reload_state.commit_or_abort_reload(should_commit=True),
    )
    held.config_reload_state.set_active_revision(family.slots[1].row, 1)
    held.allocate_for_workers([Endpoint("127.0.0.2", free_port())], [3])
    held.lookups_mailbox.put(b"a query"), held.clusterer_mailbox.put(b"an order")
    state = build_upgrade_state(held, family, is_reload_pending=False)
    assert (state.command, state.rollback_target.command) == (
        held.live_upgrade_history.command,
        held.live_upgrade_history.resolved_command,
    )
    state = state.model_copy(update={"log_backlog": '"\xc3\xa4 waits"\n'})
    del state.files["trace-off.state"]  # as handed over by a version without this file
    taken = adopt_inherited_resources(held.config, state, held.systemd_notifier, tmp_path)
    assert (tmp_path / "trace-off.state").exists()
    bells = [[box.eventfd for box in each.stream_tables.mailboxes] for each in (held, taken)]
    assert bells[0] == bells[1]
    same = ["child_nice_value", "socket_groups", "liveness_pipe", "readiness_pipe", "secret"]
    same += ["inbox_eventfds", "change_reader_eventfds", "lock_fd", "systemd_notifier"]
    held.log_output.log_levels.set_level(LEVEL_NUMBER_BY_NAME["debug"], 5)
    assert taken.log_output.log_levels.get_level(5) == LEVEL_NUMBER_BY_NAME["debug"]
    assert taken.log_output.pipe.fds == held.log_output.pipe.fds
    assert (state.settings, state.counters) == (
        restart_only_settings(held.config),
        COUNTER_NAMES[:163],
    )
    assert [getattr(taken, name) for name in same] == [getattr(held, name) for name in same]
    assert (taken.lookups_mailbox.pop_messages(9), taken.clusterer_mailbox.pop_messages(9)) == (
        [b"a query"],
        [b"an order"],
    )
    assert taken.stream_tables.listener_descriptors() == held.stream_tables.listener_descriptors()
    assert taken.config_reload_state.committed_revision_number == 3
    assert taken.config_reload_state.get_active_revision(family.slots[1].row) == 1
    assert is_same_policy_bytecode(
        taken.policy_bytecode, compile_script(held.config.routing.script)
    )
    now = build_upgrade_state(taken, family, is_reload_pending=False)
    assert (now.rollback_target, now.log_backlog) == (state.rollback_target, state.log_backlog)
    assert (taken.live_upgrade_history.current_program_number, now.program_number) == (2, 3)
    assert (now.pid, now.rollback_reason) == (os.getpid(), "")
    taken.log.error("new")
    waited, said = map(orjson.loads, (tmp_path / "log").read_bytes().splitlines()[-2:])
    assert (waited, said["event"]) == ("ä waits", "new")
    back = adopt_inherited_resources(
        held.config, build_rollback_state(now, state, "why"), SystemdNotifier(), tmp_path
    )
    assert back.config_reload_state.fd == held.config_reload_state.fd
    assert back.config_reload_state.committed_revision_number == 2
    assert back.policy_bytecode == held.policy_bytecode
    for each in (taken, back):
        each.stream_tables.listeners[0].sock.detach()
    held.close_unused_sockets(set())
