"""Tests for the state handed over in an upgrade: its format and validation."""

from __future__ import annotations

import base64
import json
import os
import sys
from itertools import chain
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.errors import SipherdError
from workers.runtime.child import ChildProcessSpec
from workers.runtime.log_levels import create_memfd
from workers.runtime.revision import ConfigRevision
from workers.settings.reloadable import restart_only_settings, restart_required_errors
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.supervisor import upgrade_state
from workers.supervisor.slots import ProcessExit
from workers.supervisor.upgrade import parse_version_from_upgrade_dry_run
from workers.supervisor.upgrade_environment import UPGRADE_DRY_RUN_ENV_VAR, UPGRADE_STATE_FD_ENV_VAR
from workers.supervisor.upgrade_restore import adopt_inherited_children, capture_state_for_rollback
from workers.supervisor.upgrade_state import (
    LiveUpgradeHistory,
    PreviousServerVersion,
    SavedChildProcessState,
    SavedWorkerGeneration,
    ServerCommandLine,
    UpgradeState,
)
from workers.system import priority
from workers.system.version import VERSION


def command(version: str = "1") -> ServerCommandLine:
    return ServerCommandLine(executable="/opt/a/bin/python", arguments=("-m", "x"), path="", version=version)


def saved_child(row: int, **values: Any) -> SavedChildProcessState:
    defaults = {"role": "control", "index": 0, "row": row, "image": 1, "generation": 0, "number": 0}
    defaults |= {"leaving": False, "pid": 100 + row, "stop_fd": -1, "ever_up": True}
    defaults |= {"started_at": 1.0, "up_at": 2.0, "heartbeat_at": 3.0, "respawn_at": None}
    return SavedChildProcessState(**{**defaults, "failures": (1.5,), **values})


def build_state(**values: Any) -> UpgradeState:
    defaults = {
        "form": upgrade_state.UPGRADE_STATE_FORMAT_VERSION,
        "family": upgrade_state.IPC_VERSION,
        "pid": os.getpid(),
    }
    defaults |= {"image": 2, "command": command(), "before": None, "own": None, "failed": ""}
    defaults |= {"reload_asked": False, "settings": {"node": {"id": 1}}}
    defaults |= {"edition": 3, "nice": 0, "lock": create_memfd(64), "sockets": {}, "backlog": "\xff\n"}
    defaults |= {"files": {"x.table": create_memfd(64)}, "events": {"readers": (os.eventfd(0),)}}
    serving = {"number": 1, "endpoints": ("127.0.0.1:5060",), "step": "serving", "version": 0}
    generations = (SavedWorkerGeneration(**serving, deadline=float("inf")),)
    more = {"pipes": {"log": os.pipe()}, "children": (saved_child(1),), "generations": generations}
    return UpgradeState(**{**defaults, **more, **values})


def previous(area: int) -> PreviousServerVersion:
    return PreviousServerVersion(
        program_number=1, command=command(), config_revision="eA==", config_reload_state_fd=area
    )


def test_state_round_trips_through_file():
    before = previous(create_memfd(64))
    written = build_state(before=before, backlog="a line\n" * 20_000)
    fd = upgrade_state.write_upgrade_state(written)
    restored = upgrade_state.read_upgrade_state({UPGRADE_STATE_FD_ENV_VAR: str(fd)})
    assert restored == written
    restored.check_compatibility()
    assert {*restored.fds_to_keep_open()["/"]} >= {
        restored.lock_fd,
        restored.files["x.table"],
        before.config_reload_state_fd,
    }


def test_unknown_fields_of_other_version_are_ignored():
    text = json.loads(build_state().to_json())
    text["new"] = {"a": 1}
    text["children"][0]["mood"] = "good"
    assert UpgradeState.model_validate_json(json.dumps(text)).children[0].pid == 101


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda: {"form": 2}, "restart the server instead"),
        (lambda: {"family": 99}, "different inter-process protocol"),
        (lambda: {"lock": os.eventfd(0)}, "should be / but"),
        (lambda: {"events": {"a": (), "readers": os.pipe()}}, "should be anon"),
        (lambda: {"pipes": {"a": os.pipe(), "b": (os.eventfd(0), os.eventfd(0))}}, "should be pipe"),
        (lambda: {"sockets": {"127.0.0.1:1": (create_memfd(1),)}}, "should be socket"),
        (lambda: {"children": (saved_child(1, stop_fd=create_memfd(1)),)}, "should be anon"),
        (lambda: {"streams": {"16": create_memfd(1)}}, "should be socket"),
        (lambda: {"own": previous(2**30)}, "should be / but is closed"),
        (lambda: {"files": dict.fromkeys("ab", create_memfd(1))}, "a file descriptor twice"),
    ],
)
def test_incompatible_state_is_rejected(change, error):
    with pytest.raises(SipherdError, match=error):
        build_state(**change()).check_compatibility()


@pytest.mark.parametrize(
    "environment",
    [
        {UPGRADE_STATE_FD_ENV_VAR: "no number"},
        {UPGRADE_STATE_FD_ENV_VAR: str(2**30)},
        {UPGRADE_STATE_FD_ENV_VAR: str(create_memfd(64))},
    ],
)
def test_unreadable_state_is_rejected(environment):
    with pytest.raises(SipherdError, match=r"cannot be read: .+$"):  # in one line
        upgrade_state.read_upgrade_state(environment)


def test_state_is_valid_for_one_process_only():
    environment = {UPGRADE_STATE_FD_ENV_VAR: str(upgrade_state.write_upgrade_state(build_state()))}
    assert upgrade_state.read_upgrade_state(environment).pid == os.getpid()
    with pytest.raises(SipherdError, match="belongs to another process"):
        upgrade_state.read_upgrade_state({**environment, UPGRADE_DRY_RUN_ENV_VAR: "1"})
    parents = {
        UPGRADE_STATE_FD_ENV_VAR: str(upgrade_state.write_upgrade_state(build_state(pid=os.getppid()))),
        UPGRADE_DRY_RUN_ENV_VAR: "1",
    }
    assert upgrade_state.read_upgrade_state(parents).pid == os.getppid()


def test_program_record_contains_its_configuration_revision():
    lineage, reload_state = (LiveUpgradeHistory(3, command("2"), command("3")), SimpleNamespace(fd=create_memfd(64)))
    resources: Any = SimpleNamespace(
        config=Config(), policy_bytecode=b"code", live_upgrade_history=lineage, config_reload_state=reload_state
    )
    image = capture_state_for_rollback(resources)
    assert (image.program_number, image.command, image.config_reload_state_fd) == (3, command("3"), reload_state.fd)
    edition = ConfigRevision.from_bytes(base64.b64decode(image.config_revision))
    assert edition == ConfigRevision(resources.config, b"code")


def test_rollback_state_uses_format_of_previous_program():
    before = previous(create_memfd(64))
    received = build_state(before=before, settings={"node": {"id": 1}})
    now = received.model_copy(
        update={
            "settings": {"node": {"id": 1, "mood": "good"}, "further": {}},
            "image": 3,
            "events": {**received.eventfds, "further": (os.eventfd(0),)},
            "streams": {"16": 9},
            "children": (saved_child(1, pid=7), saved_child(2, role="further")),
        }
    )
    rollback = upgrade_state.build_rollback_state(now, received, "version 2: too bad")
    assert (rollback.program_number, rollback.rollback_target, rollback.restored_program) == (1, None, before)
    same = ("settings", "eventfds", "streams")
    assert all(getattr(rollback, name) == getattr(received, name) for name in same)
    assert [(child.role, child.pid) for child in rollback.children] == [("control", 7)]
    lineage = LiveUpgradeHistory.from_upgrade_state(rollback)
    assert (lineage.exec_sequence_number, lineage.rollback_target, lineage.rollback_reason) == (
        1,
        None,
        "version 2: too bad",
    )
    assert (lineage.start_command, lineage.inherited_upgrade_state) == (command(VERSION), rollback)
    assert LiveUpgradeHistory.from_upgrade_state(received).rollback_target == before
    assert upgrade_state.build_rollback_state(now, now, "").streams == {"16": 9}


def test_pinned_program_resolves_symlinks_as_of_start(tmp_path):
    for version in "12":
        (tmp_path / version / "bin").mkdir(parents=True)
        (tmp_path / version / "bin" / "sipherd").touch()
    link = tmp_path / "current"
    link.symlink_to("1")
    script = str(link / "bin" / "sipherd")
    program = ServerCommandLine(
        executable=str(link / "bin" / "python"), arguments=(script, "run"), path=str(link), version="1"
    )
    before, sys.argv[0] = sys.argv[0], script
    try:
        pinned = program.with_symlinks_resolved()
    finally:
        sys.argv[0] = before
    first = tmp_path / "1"
    assert pinned.executable == str(first / "bin" / "python")
    assert pinned.arguments == (str(first / "bin" / "sipherd"), "run")
    assert (pinned.path, pinned.version) == (str(first), "1")


@pytest.mark.parametrize(("mode", "python"), [(0o755, ""), (0o644, "/nowhere/python ")])
def test_executable_script_is_run_without_explicit_interpreter(mode, python, tmp_path, monkeypatch):
    script, link = tmp_path / "sipherd-1", tmp_path / "sipherd"
    script.touch(mode), link.symlink_to(script)
    monkeypatch.setattr(sys, "executable", "/nowhere/python")
    monkeypatch.setattr(sys, "orig_argv", ["python", str(link), "run"])
    monkeypatch.setattr(sys, "argv", sys.orig_argv[1:])
    monkeypatch.setenv("PYTHONPATH", f":{tmp_path}")
    running, pinned = (
        ServerCommandLine.from_current_process(),
        ServerCommandLine.from_current_process().with_symlinks_resolved(),
    )
    assert (str(running), running.path) == (f"{python}{link} run", f":{tmp_path}")
    assert running.version == VERSION
    assert (str(pinned), pinned.path) == (f"{python}{script} run", str(tmp_path))


def test_next_program_starts_at_normal_priority():
    nice = priority.current_nice() + 1  # lowering the priority needs no privileges
    read, write = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            os.dup2(write, 1)
            program = ServerCommandLine(executable="/bin/sh", arguments=("-c", "nice"), path="", version="2")
            upgrade_state.exec_with_state(program, build_state(nice=nice), {})
        finally:
            os._exit(1)
    assert os.read(read, 99) == b"%d\n" % nice
    os.waitpid(pid, 0), os.close(write), os.close(read)


@pytest.mark.parametrize("path", ["", "/opt/b"])
def test_exec_passes_all_descriptors_and_failure_makes_them_private(path, monkeypatch):
    def execve(executable: str, arguments: list[str], variables: dict[str, str]) -> None:
        assert (arguments, variables.get("PYTHONPATH")) == ([executable, "-m", "x"], path or None)
        assert (upgrade_state.read_upgrade_state(variables), variables["NOTIFY_SOCKET"]) == (state, "@it")
        assert all(map(os.get_inheritable, (int(variables[UPGRADE_STATE_FD_ENV_VAR]), *fds)))
        raise FileNotFoundError

    state, ahead = build_state(nice=priority.current_nice()), []
    fds = [*chain(*state.fds_to_keep_open().values())]
    monkeypatch.setenv("PYTHONPATH", "/opt/a")
    monkeypatch.setattr(os, "execve", execve)
    monkeypatch.setattr(priority, "raise_priority", lambda: ahead.append(True))
    program = command().model_copy(update={"path": path})
    before = {*os.listdir("/proc/self/fd")}
    with pytest.raises(FileNotFoundError):
        upgrade_state.exec_with_state(program, state, {"NOTIFY_SOCKET": "@it"})
    assert (any(map(os.get_inheritable, fds)), ahead) == (False, [True])
    assert {*os.listdir("/proc/self/fd")} <= before
    os.set_inheritable(state.lock_fd, True)
    variables = {UPGRADE_STATE_FD_ENV_VAR: str(fd := upgrade_state.write_upgrade_state(state))}
    upgrade_state.close_or_adopt_inherited_fds(state, variables)
    assert (variables, os.get_inheritable(state.lock_fd)) == ({}, False)
    assert not any(os.path.exists(f"/proc/self/fd/{descriptor}") for descriptor in (fd, *state.files.values()))


def test_trial_run_reports_its_version():
    assert parse_version_from_upgrade_dry_run(ProcessExit(1, 0), ["noise", '{"version":"2"}']) == "2"


@pytest.mark.parametrize(
    ("lines", "exit", "message"),
    [
        (["Traceback", "SyntaxError: bad"], ProcessExit(1, 1), "SyntaxError: bad (exit status 1"),
        ([], ProcessExit(1, None, 9), "no output (killed by SIGKILL)"),
        (["all is well"], ProcessExit(1, 0), "does not support in-place upgrades"),
        (["7"], ProcessExit(1, 0), "does not support in-place upgrades"),
        (["{}"], ProcessExit(1, 0), "does not support in-place upgrades"),
        (["x" * 999 + ": its end"], ProcessExit(1, 1), "x: its end (exit status 1"),
    ],
)
def test_failed_trial_run_reports_the_reason(lines, exit, message):
    with pytest.raises(SipherdError) as caught:
        parse_version_from_upgrade_dry_run(exit, lines)
    assert message in str(caught.value)


def of_two_clusters(**values: object) -> Config:
    second_cluster = {"id": 2, "contents": ["limits"], "tags": {"vip": "backup"}, **values}
    return Config.model_validate({"cluster": {"id": 1, "further": [second_cluster]}})


def test_settings_are_compared_where_both_versions_know_them():
    config = of_two_clusters()
    old = restart_only_settings(config)
    assert "max_expires" not in old["registrar"], "a reload applies this setting"
    del old["location"]["capacity"]
    del old["cluster"]["further"][0]["seed"]
    del old["webhook"]
    old["node"]["new"] = old["cluster"]["further"][0]["new"] = 1
    assert restart_required_errors(old, config) == []
    old["node"]["id"] = 7
    assert restart_required_errors(old, config)[0].startswith("[node] id cannot be changed while the server is running")
    one, two = ({"listen": {"tcp": ["127.0.0.1", "127.0.0.2"][:n]}} for n in (1, 2))
    [error] = restart_required_errors(restart_only_settings(Config.model_validate(one)), Config.model_validate(two))
    assert error.startswith("[listen] tcp cannot be changed")


def test_changing_policy_tables_requires_restart():
    config = Config.model_validate({"tables": {"a": {"seconds": 5, "capacity": 9}, "b": {}}})
    before = restart_only_settings(Config.model_validate({"tables": {"a": {"capacity": 9}, "c": {}}}))
    assert [error.partition("]")[0] for error in restart_required_errors(before, config)] == ["[tables.b", "[tables.c"]
    assert len(restart_required_errors(restart_only_settings(Config()), config)) == 2, (
        "a reload cannot add the first table either"
    )


@pytest.mark.parametrize("values", [{"id": 3}, {"tags": {}}, {"tags": {"vip": "backup", "b": "backup"}}])
def test_nested_setting_is_compared(values):
    [error] = restart_required_errors(restart_only_settings(of_two_clusters()), of_two_clusters(**values))
    assert error.startswith("[cluster] further cannot be changed")


def test_enabling_wrong_password_bans_alone_requires_restart():
    def flood(**settings):
        return Config.model_validate({"flood": settings})

    off, bans_only, many = flood(), flood(wrong_passwords=1), flood(wrong_passwords=50)
    assert restart_required_errors(restart_only_settings(off), bans_only)[0].startswith(
        "[flood] wrong_passwords cannot be changed while"
    )
    assert restart_required_errors(restart_only_settings(bans_only), many) == []
    assert (
        restart_required_errors(restart_only_settings(flood(enabled=True)), flood(enabled=True, wrong_passwords=20))
        == []
    )


def test_new_process_roles_get_rows_after_inherited_ones():
    inherited = (saved_child(1), saved_child(2, role="storage"), saved_child(16, role="udp worker", generation=1))
    specs = [
        ChildProcessSpec("control", int),
        ChildProcessSpec("tracer", int, process_count=2),
        ChildProcessSpec("udp worker", int, reads_sip_udp_sockets=True),
        ChildProcessSpec("storage", int),
    ]
    family = adopt_inherited_children(build_state(children=inherited), specs)
    assert [(slot.role, slot.index, slot.row, slot.pid) for slot in family.slots] == [
        ("control", 0, 1, 101),
        ("storage", 0, 2, 102),
        ("udp worker", 0, 16, 116),
        ("tracer", 0, 3, 0),
        ("tracer", 1, 4, 0),
    ]
    assert all(slot.was_ever_ready for slot in family.slots), "a failure of a new role does not stop the server"
    assert [slot.respawn_at for slot in family.slots] == [None, None, None, 0.0, 0.0]
    assert family.slots[0].failures.maxlen == family.slots[-1].failures.maxlen
    (generation,) = family.generations
    assert ([slot.row for slot in generation.slots], generation.endpoints) == ([16], (Endpoint("127.0.0.1", 5060),))
    with pytest.raises(SipherdError, match="this version has no storage"):
        adopt_inherited_children(build_state(children=inherited), specs[:-1])
