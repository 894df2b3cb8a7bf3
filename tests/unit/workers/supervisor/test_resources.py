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

from loadtests.machine.ports import find_free_port
from proxy.errors import SipherdError
from proxy.limits.counters import LOG_LINES_DROPPED
from proxy.shm.changes import MAX_RING_READERS
from proxy.shm.shards import SHARD_COUNT
from proxy.shm.worker_table import MAX_WORKER_SLOTS
from proxy.sip.scanner import datagram_call_id_hash
from tests.support.workers.sockets import is_open, message_with
from workers.policy.policy_script import compile_script
from workers.runtime.child import ChildProcessSpec
from workers.runtime.log_levels import LEVEL_NUMBER_BY_NAME
from workers.settings.node import ListenSettings
from workers.settings.reloadable import settings_for_upgrade
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.supervisor import signals
from workers.supervisor.generations import create_initial_process_slots, create_worker_process_slot
from workers.supervisor.reload import is_same_policy_bytecode
from workers.supervisor.resources import LogOutput, SupervisorResources
from workers.supervisor.slots import ChildProcesses, WorkerGeneration, WorkerGenerationState
from workers.supervisor.sockets import fd_store_name, open_socket_group
from workers.supervisor.systemd import SystemdNotifier
from workers.supervisor.upgrade_restore import adopt_inherited_children, adopt_inherited_resources, build_upgrade_state
from workers.supervisor.upgrade_state import UpgradeState, build_rollback_state
from workers.system.version import INSTALLATION_DIRECTORY, VERSION
from workers.tables.runtime_dir import RuntimeDirInUse

SPECS = [
    ChildProcessSpec("streams", int),
    ChildProcessSpec("udp worker", int, process_count=3, reads_sip_udp_sockets=True),
]


@pytest.fixture
def resources(config: Config, tmp_path: Path) -> Iterator[SupervisorResources]:
    """Yield the resources of a server with three workers, TCP, HTTP lookups and a peer node."""
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    sections["node"]["runtime_dir"] = tmp_path / "run"
    addresses = [f"127.0.0.1:{find_free_port()}"]
    sections["listen"] = {"udp": addresses, "tcp": addresses, "receive_buffer": 65_536}
    sections["cluster"] = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}}
    sections["log"] = {"format": "json", "file": tmp_path / "log", "level": "notice"}
    config = Config.model_validate({**sections, "lookups": {"enabled": True}, "workers": {"udp": 3}})
    opened = SupervisorResources.open(config, LogOutput.open(config), SystemdNotifier(), {})
    yield opened
    for fd in (*opened.inbox_eventfds, *opened.eventfds_of_change_readers, opened.runtime_dir_lock_fd):
        os.close(fd)
    opened.stream_tables.stop_listening()


def test_second_start_reports_running_server_not_address_in_use(resources, monkeypatch):
    monkeypatch.setattr("workers.tables.runtime_dir.RUNTIME_DIR_LOCK_TIMEOUT_S", 0.0)
    with pytest.raises(RuntimeDirInUse):
        SupervisorResources.open(resources.config, resources.log_output, SystemdNotifier(), {})


@pytest.fixture
def setup_calls(monkeypatch: pytest.MonkeyPatch) -> list[tuple[object, ...]]:
    """Record a child's process-wide setup calls instead of applying them to the test process."""
    calls: list[tuple[object, ...]] = []
    faults = ("faulthandler.enable", "faulthandler.register")
    for name in ("set_process_title", "signals.init_child_signals", *faults, "priority.restore_priority"):
        record = lambda *arguments, name=name, **_: calls.append((name, *arguments))  # noqa: E731
        monkeypatch.setattr(f"workers.supervisor.resources.{name}", record)
    return calls


def assert_context_shares_resources(context, resources) -> None:
    assert (context.config, context.tables is resources.tables) == (resources.config, True)
    assert is_same_policy_bytecode(context.policy_bytecode, compile_script(resources.config.routing.script))
    shared = (
        "lookups_mailbox clusterer_mailbox stream_tables inbox_eventfds eventfds_of_change_readers "
        "policy_bytecode config_reload_state"
    )
    assert context.secret == resources.node_secret
    assert context.wakeup_fd == resources.eventfd_for_waking_children
    assert [name for name in shared.split() if getattr(context, name) != getattr(resources, name)] == []


def test_worker_keeps_its_resources_and_predecessor_heartbeat_time(resources, setup_calls):
    resources.child_nice_value = 3
    family, (group,) = (
        create_initial_process_slots(SPECS, resources.config.listen.udp),
        resources.reuseport_groups_by_endpoint.values(),
    )
    for child_slot in family.slots:
        resources.open_stop_eventfd(child_slot)
        first = child_slot.stop_fd
        resources.open_stop_eventfd(child_slot)
        assert first == child_slot.stop_fd or not is_open(first)
    slot, output = family.slots[2], resources.log_output
    slot.was_ever_ready, slot.heartbeat_at = True, 77.0
    ready = os.dup(resources.readiness_pipe[0])
    context = resources.init_forked_child(slot, family.slots, family.generations)
    assert (context.index, context.is_first_process_of_role) == (1, False)
    assert (context.process_table_row, context.predecessor_last_heartbeat_at) == (slot.row, 77.0)
    assert (context.role, context.log_levels) == ("udp worker", output.log_levels)
    assert context.sockets == [group.fds[1:2]]
    assert [is_open(child_slot.stop_fd) for child_slot in family.slots] == [False, False, True, False]
    assert [*map(is_open, group.fds)] == [False, True, False]
    assert not any(
        map(is_open, (resources.supervisor_liveness_pipe[1], resources.readiness_pipe[0], output.pipe.reader))
    )
    assert [listener.fd for listener in resources.stream_tables.listeners] == [-1]
    assert_context_shares_resources(context, resources)
    assert (context.stop_fd, context.supervisor_liveness_fd) == (slot.stop_fd, resources.supervisor_liveness_pipe[0])
    context.log.error("nobody reads this")
    assert resources.tables.process_table.counters(slot.row).get(LOG_LINES_DROPPED) == 1
    context.heartbeat()
    assert os.read(ready, 9) == os.getpid().to_bytes(4, "little")
    assert setup_calls == [
        ("set_process_title", "udp worker 2", resources.config.path),
        ("signals.init_child_signals",),
        ("faulthandler.enable",),
        ("faulthandler.register", signals.DUMP_STACK_SIGNAL),
        ("priority.restore_priority", 3),
    ]
    for fd in (ready, group.fds[1]):
        os.close(fd)


def test_streams_process_keeps_its_listeners_and_no_udp_socket(resources, setup_calls):
    family = create_initial_process_slots(SPECS, resources.config.listen.udp)
    resources.open_worker_sockets_and_files([Endpoint("127.0.0.2", find_free_port())], [3])
    events = [*resources.inbox_eventfds, *resources.eventfds_of_change_readers, resources.eventfd_for_waking_children]
    assert (len(events), any(map(os.get_blocking, events))) == (MAX_WORKER_SLOTS + MAX_RING_READERS + 1, False)
    assert not any(map(os.get_inheritable, (*events, *resources.supervisor_liveness_pipe, *resources.readiness_pipe)))
    context = resources.init_forked_child(family.slots[0], family.slots, family.generations)
    assert (context.sockets, is_open(context.stream_tables.listeners[0].fd)) == ([], True)
    assert not any(is_open(fd) for group in resources.reuseport_groups_by_endpoint.values() for fd in group.fds)


def test_closed_stop_fd_is_cleared_even_if_new_one_fails(monkeypatch):
    slot = create_worker_process_slot(SPECS[1], 0, 1, 0)
    slot.stop_fd = os.eventfd(0)
    monkeypatch.setattr(os, "EFD_NONBLOCK", -1)
    with pytest.raises(OSError, match="Invalid argument"):
        SupervisorResources.__new__(SupervisorResources).open_stop_eventfd(slot)
    assert slot.stop_fd == -1


def test_later_generation_worker_uses_its_number_and_own_addresses(resources, setup_calls):
    (old,), other = (create_initial_process_slots(SPECS, resources.config.listen.udp).generations, find_free_port())
    slots = [create_worker_process_slot(SPECS[1], 3 + number, 2, number) for number in range(2)]
    endpoints = (Endpoint("127.0.0.2", other), Endpoint("127.0.0.3", other))
    new = WorkerGeneration(2, endpoints, slots, WorkerGenerationState.PREPARING)
    resources.open_worker_sockets_and_files(new.endpoints, [3, 4])
    (one, two), slots[0].heartbeat_at = (
        (resources.reuseport_groups_by_endpoint[endpoint].fds for endpoint in endpoints),
        77.0,
    )
    context = resources.init_forked_child(slots[0], slots, [old, new])
    assert (context.index, context.is_first_process_of_role, context.predecessor_last_heartbeat_at) == (3, True, 0.0)
    assert context.sockets == [one[:1], two[:1]]
    assert [listener.hostport.decode() for listener in context.listeners] == [*map(str, endpoints)]
    assert context.listener_ids_by_draining_worker == dict.fromkeys(range(3), (-1, -1))
    for row, role in ((0, "supervisor"), (slots[0].row, "udp worker 4")):
        process = resources.tables.process_table.read_row(row)
        assert (process.pid, process.role, process.program_version) == (os.getpid(), role, VERSION)
        assert process.program_directory[-9:] == INSTALLATION_DIRECTORY[-9:]
        assert 1e9 < process.started_at <= time.time()
    for fd in (one[0], two[0]):
        os.close(fd)


def test_kernel_steers_calls_to_owner_for_any_worker_count(resources):
    """This holds on every address, with the Call-ID at the earliest offset that is searched."""
    endpoints = [*resources.reuseport_groups_by_endpoint, Endpoint("127.0.0.2", find_free_port())]
    messages = [message_with(call_id).replace(b"a@b", b"b") for call_id in "abcdefgh"]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as phone:
        for workers in (3, 2, 4):
            if workers != resources.config.workers.udp:
                resources.open_worker_sockets_and_files(endpoints, [*range(3, 3 + workers)])
                resources.bind_sockets()
                resources.steer_calls(workers)
            for (endpoint, group), sent in product(resources.reuseport_groups_by_endpoint.items(), messages):
                phone.sendto(sent, (endpoint.host, endpoint.port))
                assert os.read(group.fds[datagram_call_id_hash(sent) % SHARD_COUNT % workers], 999) == sent
    assert [*resources.reuseport_groups_by_endpoint] == endpoints
    resources.close_unused_sockets(set())
    assert resources.reuseport_groups_by_endpoint == {}


def test_socket_failure_for_more_workers_gives_readable_error(resources, tmp_path, monkeypatch):
    ((endpoint, group),) = resources.reuseport_groups_by_endpoint.items()
    resources.open_worker_sockets_and_files([endpoint], [3, 4, 5, 6])
    with socket.socket(fileno=os.dup(group.fds[3])) as fourth:
        fourth.bind(("127.0.0.1", 0))  # a socket cannot be bound twice
    resources.bind_sockets()
    assert "cannot bind socket" in (tmp_path / "log").read_text()
    monkeypatch.setattr(socket, "SOCK_DGRAM", 99)  # an invalid socket type
    with pytest.raises(SipherdError, match=f"udp {endpoint} cannot be bound"):
        resources.open_worker_sockets_and_files([endpoint], [*range(3, 8)])
    resources.close_unused_sockets(set())


def test_child_logs_through_supervisor_with_own_name_and_level(resources, tmp_path):
    slot, output = create_worker_process_slot(SPECS[1], 4, 2, 0), resources.log_output
    assert output.log_levels.get_level(slot.row) == LEVEL_NUMBER_BY_NAME["notice"]
    (output.log_levels.set_level(LEVEL_NUMBER_BY_NAME["debug"], 0), resources.log.debug("of the supervisor"))
    assert "of the supervisor" in (tmp_path / "log").read_text()
    output.log_levels.set_level(LEVEL_NUMBER_BY_NAME["debug"], slot.row)
    output.create_child_log(slot, int).debug("its own")
    output.forward_child_lines()
    entry = orjson.loads((tmp_path / "log").read_bytes().splitlines()[-1])
    assert {"udp worker 5", "its own"} <= {*entry.values()}
    resources.close_unused_sockets(set())


def test_unused_resources_are_not_created_or_needed_by_upgrade(config, tmp_path):
    """The server has only UDP, on a socket that the service manager has kept."""
    listen = ListenSettings(udp=(Endpoint("127.0.0.1", find_free_port()),))
    config = config.model_copy(update={"listen": listen})
    stored_group, manager = open_socket_group(listen.udp[0], 1, 65_536, []), SystemdNotifier()
    resources = SupervisorResources.open(
        config, LogOutput.open(config), manager, {fd_store_name(stored_group.endpoint): stored_group.fds}
    )
    assert (resources.reuseport_groups_by_endpoint[stored_group.endpoint].fds[:1], resources.systemd_notifier) == (
        stored_group.fds,
        manager,
    )
    state = build_upgrade_state(resources, create_initial_process_slots(SPECS, listen.udp), is_reload_pending=True)
    adopted = adopt_inherited_resources(config, state, SystemdNotifier(), tmp_path)
    assert [
        (version.lookups_mailbox, version.clusterer_mailbox, version.stream_tables) for version in (resources, adopted)
    ] == [(None, None, None)] * 2
    assert state.is_reload_pending
    # a listener that the previous program did not have
    listen = listen.model_copy(update={"tcp": listen.udp})
    with_tcp = config.model_copy(update={"listen": listen})
    streams = adopt_inherited_resources(
        with_tcp, state.model_copy(update={"settings": {}}), resources.systemd_notifier, tmp_path
    ).stream_tables
    assert len(streams.listener_descriptors()) == 1
    streams.stop_listening()
    for change, error in (
        ({"format_version": 0}, "different inter-process protocol"),
        ({"settings": {"node": {"id": 8}, "location": {"capacity": 9}}}, "id can.*capacity can"),
    ):
        with pytest.raises(SipherdError, match=error):
            adopt_inherited_resources(config, state.model_copy(update=change), SystemdNotifier(), tmp_path)
    resources.close_unused_sockets(set())
    for fd in (*resources.inbox_eventfds, *resources.eventfds_of_change_readers, resources.runtime_dir_lock_fd):
        os.close(fd)


def test_upgrade_state_preserves_generations_and_children(resources):
    first = create_initial_process_slots(SPECS, resources.config.listen.udp)
    (old,), slots = (first.generations, [create_worker_process_slot(SPECS[1], 5 + n, 4, n) for n in range(2)])
    old.state, old.deadline, old.version = WorkerGenerationState.STOPPING_MESSAGE_DELIVERY, 99.5, 7
    endpoints = (Endpoint("127.0.0.3", 5070), Endpoint("127.0.0.2", 5060))
    new = WorkerGeneration(4, endpoints, slots, WorkerGenerationState.SERVING)
    family = ChildProcesses([*first.slots, *slots], [old, new])
    for n, slot in enumerate(family.slots):
        slot.pid, slot.stop_fd, slot.program_number, slot.is_expected_to_exit = (100 + n, 50 + n, n, slot in old.slots)
        slot.started_at, slot.ready_at, slot.heartbeat_at, slot.respawn_at = n, n + 1, n + 2, n + 3
        slot.failures.extend([1.5, n])
    text = build_upgrade_state(resources, family, is_reload_pending=False).to_json()
    assert adopt_inherited_children(UpgradeState.model_validate_json(text), SPECS) == family
    resources.close_unused_sockets(set())


def assert_same_inherited_resources(adopted, resources) -> None:
    eventfds = [
        [box.eventfd for box in version.stream_tables.outgoing_message_queues] for version in (resources, adopted)
    ]
    assert eventfds[0] == eventfds[1]
    same = [
        "child_nice_value",
        "reuseport_groups_by_endpoint",
        "supervisor_liveness_pipe",
        "readiness_pipe",
        "node_secret",
    ]
    same += ["inbox_eventfds", "eventfds_of_change_readers", "runtime_dir_lock_fd", "systemd_notifier"]
    assert [getattr(adopted, name) for name in same] == [getattr(resources, name) for name in same]


def test_upgrade_adopts_all_resources_and_can_roll_back(resources, tmp_path):
    family = create_initial_process_slots(SPECS, resources.config.listen.udp)
    resources.child_nice_value, resources.policy_bytecode = 3, b"of this program"
    resources.live_upgrade_history.symlink_free_start_command = resources.live_upgrade_history.start_command.model_copy(
        update={"path": "/opt/1"}
    )
    resources.config_reload_state.ask_processes_to_prepare_reload()
    resources.config_reload_state.commit_or_abort_reload(should_commit=True)
    resources.config_reload_state.set_active_revision(family.slots[1].row, 1)
    resources.open_worker_sockets_and_files([Endpoint("127.0.0.2", find_free_port())], [3])
    resources.lookups_mailbox.put(b"a query"), resources.clusterer_mailbox.put(b"an order")
    state = build_upgrade_state(resources, family, is_reload_pending=False)
    assert state.command == resources.live_upgrade_history.start_command
    assert state.rollback_target.command == resources.live_upgrade_history.symlink_free_start_command
    state = state.model_copy(update={"log_backlog": '"\xc3\xa4 waits"\n'})
    del state.files["trace-off.state"]  # as handed over by a version without this file
    adopted = adopt_inherited_resources(resources.config, state, resources.systemd_notifier, tmp_path)
    assert (tmp_path / "trace-off.state").exists()
    assert_same_inherited_resources(adopted, resources)
    resources.log_output.log_levels.set_level(LEVEL_NUMBER_BY_NAME["debug"], 5)
    assert adopted.log_output.log_levels.get_level(5) == LEVEL_NUMBER_BY_NAME["debug"]
    assert adopted.log_output.pipe.fds == resources.log_output.pipe.fds
    assert state.settings == settings_for_upgrade(resources.config)
    assert adopted.lookups_mailbox.pop_messages(9) == [b"a query"]
    assert adopted.clusterer_mailbox.pop_messages(9) == [b"an order"]
    assert adopted.stream_tables.listener_descriptors() == resources.stream_tables.listener_descriptors()
    assert adopted.config_reload_state.committed_revision_number == 3
    assert adopted.config_reload_state.get_active_revision(family.slots[1].row) == 1
    assert is_same_policy_bytecode(adopted.policy_bytecode, compile_script(resources.config.routing.script))
    now = build_upgrade_state(adopted, family, is_reload_pending=False)
    assert (now.rollback_target, now.log_backlog) == (state.rollback_target, state.log_backlog)
    assert (adopted.live_upgrade_history.exec_sequence_number, now.program_number) == (2, 3)
    assert (now.pid, now.rollback_reason) == (os.getpid(), "")
    adopted.log.error("new")
    waited, entry = map(orjson.loads, (tmp_path / "log").read_bytes().splitlines()[-2:])
    assert (waited, entry["event"]) == ("ä waits", "new")
    restored = adopt_inherited_resources(
        resources.config, build_rollback_state(now, state, "why"), SystemdNotifier(), tmp_path
    )
    assert restored.config_reload_state.fd == resources.config_reload_state.fd
    assert restored.config_reload_state.committed_revision_number == 2
    assert restored.policy_bytecode == resources.policy_bytecode
    for version in (adopted, restored):
        version.stream_tables.listeners[0].sock.detach()
    resources.close_unused_sockets(set())
