"""Tests for startup: fresh start, trial run, upgrade and rollback.

Startup changes the running process, so each test runs in its own.
"""

from __future__ import annotations

import base64
import errno
import gc
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.errors import SipherdError
from tests.support.policy_text import EVERY_REQUEST
from tests.support.shm.processes import run
from tests.support.workers.released_state import RECORDED, ReleasedServer
from workers import start
from workers.runtime.child import ChildProcessSpec
from workers.runtime.revision import ConfigRevision
from workers.settings.sections import Config
from workers.supervisor import signals, upgrade_state
from workers.supervisor.slots import ProcessExit
from workers.supervisor.system import RealSystemCalls
from workers.supervisor.upgrade_environment import UPGRADE_DRY_RUN_ENV_VAR, UPGRADE_STATE_FD_ENV_VAR
from workers.system import priority
from workers.system.pure_python import PURE_PYTHON_ENV_VAR
from workers.system.version import VERSION

REPLYING_POLICY = f"{EVERY_REQUEST}    request.reply(404)\n"


@pytest.fixture(scope="module")
def before(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReleasedServer]:
    directory = tmp_path_factory.mktemp("before") / "run"
    running = ReleasedServer(max(RECORDED.glob("running-*.tar.xz")), directory)
    yield running
    running.close()


def hand_over(before: ReleasedServer, /, **otherwise: Any) -> list[ChildProcessSpec]:
    """Hand the recorded server's state to this process; return a spec for each child role."""
    state = before.state.model_copy(update={"pid": os.getpid(), **otherwise})
    os.environ[UPGRADE_STATE_FD_ENV_VAR] = str(upgrade_state.write_upgrade_state(state))
    for fd in chain(*state.fds_to_keep_open().values()):
        os.set_inheritable(fd, True)
    return [ChildProcessSpec(role, lambda context: 0) for role in {saved_child.role for saved_child in state.children}]


def test_trial_rejects_what_start_would_and_leaves_no_files(before, tmp_path, capfd):
    file, left = tmp_path / "policy.py", before.directory / ".trial"
    routing = before.config.routing.model_copy(update={"script": file})
    config = before.config.model_copy(update={"routing": routing})

    def trial(policy: str, kinds: Callable[[list[ChildProcessSpec]], list[ChildProcessSpec]] = list) -> None:
        file.write_text(policy)
        os.environ[UPGRADE_DRY_RUN_ENV_VAR] = "1"
        try:
            assert start.run_supervisor(config, kinds(hand_over(before, pid=os.getppid()))) == 0
        except (SipherdError, ImportError) as error:
            print(error, flush=True)

    def output(*arguments: Any) -> str:
        assert run(partial(trial, *arguments)) == 0
        assert sorted(before.directory.iterdir()) == files
        return capfd.readouterr().out

    files = sorted(before.directory.iterdir())
    (left / "of one that was killed").mkdir(parents=True)
    assert output(REPLYING_POLICY) == f'{{"version":"{VERSION}"}}\n'
    assert "is never awaited" in output(f"{EVERY_REQUEST}    request.authorize()")
    assert "Porting a policy of the first API" in output("async def on_request(request): pass")
    assert "self_test" in output(REPLYING_POLICY + "def self_test(): 1 / 0")
    assert "this version has no " in output(REPLYING_POLICY, lambda kinds: kinds[1:])
    assert "workers.none" in output(REPLYING_POLICY, lambda kinds: [*kinds, ChildProcessSpec("a", "workers.none")])


@pytest.mark.parametrize("is_reload_pending", [False, True])
def test_upgrade_takes_exclusive_ownership_and_listens_to_children(before, is_reload_pending, capfd):
    def supervise(children: Any, resources: Any, system: RealSystemCalls) -> Any:
        assert (UPGRADE_STATE_FD_ENV_VAR in os.environ, os.get_inheritable(resources.runtime_dir_lock_fd)) == (
            False,
            False,
        )
        assert (gc.isenabled(), gc.get_freeze_count() > 0, steps) == (True, True, ["ahead"])
        events: deque[int] = deque()
        os.write(resources.log_output.pipe.fds[1], b"a line of a child\n")
        system.wait(0, events)
        assert list(events) == [signal.SIGHUP] * is_reload_pending
        os.write(resources.readiness_pipe[1], bytes(4))
        signal.alarm(60)
        system.wait(None, events)  # a child's readiness report wakes it
        return SimpleNamespace(lifecycle_state=SimpleNamespace(stage_deadline=None), run=lambda: 7)

    def take_over() -> None:
        start.Supervisor, priority.raise_priority = supervise, lambda: steps.append("ahead")
        gc.unfreeze(), gc.disable()
        assert start.run_supervisor(before.config, hand_over(before, is_reload_pending=is_reload_pending)) == 7

    steps: list[str] = []
    assert run(take_over) == 0
    stderr = capfd.readouterr().err
    assert f"took over version={VERSION} children={len(before.state.children)}\n" in stderr
    assert "a line of a child\n" in stderr


def test_failed_upgrade_hands_back_service_manager_socket(before, tmp_path):
    def become(program: str, arguments: list[str], variables: dict[str, str]) -> None:
        returned_state = upgrade_state.read_upgrade_state(variables)
        assert (program, variables["NOTIFY_SOCKET"]) == (returned_state.restored_program.command.executable, manager)
        assert returned_state.rollback_reason.startswith(f"version {VERSION}: this version has no")
        sys.exit()

    def take_over() -> None:
        os.execve, os.environ["NOTIFY_SOCKET"] = become, manager
        with pytest.raises(SystemExit):
            start.run_supervisor(before.config, hand_over(before)[1:])
        with pytest.raises(SipherdError, match="no previous version to roll back to: this version has no"):
            start.run_supervisor(before.config, hand_over(before, rollback_target=None)[1:])

    manager = str(tmp_path / "notify")
    assert run(take_over) == 0


def test_rollback_uses_previous_config_regardless_of_file(before):
    def go_on() -> None:
        edition = base64.b64encode(ConfigRevision(before.config, b"").to_bytes()).decode()
        hand_over(
            before,
            rollback_target=None,
            restored_program=before.state.rollback_target.model_copy(update={"config_revision": edition}),
        )
        start.start_server = lambda config: config
        assert start.run(before.config.path) == before.config

    before.config.path.write_text("[of a later version]")
    assert run(go_on) == 0


@pytest.mark.parametrize("enabled_by", ["nobody", "the file", "the environment", "being compiled"])
def test_plain_sources_require_opt_in(enabled_by, monkeypatch):
    monkeypatch.setattr(start, "is_compiled", lambda: enabled_by == "being compiled")
    monkeypatch.setattr(start, "run_supervisor", lambda config, specs: 0)
    monkeypatch.setattr(os, "environ", {PURE_PYTHON_ENV_VAR: "1"} if enabled_by == "the environment" else {})
    config = Config.model_validate({"workers": {"pure": enabled_by == "the file"}})
    if enabled_by == "nobody":
        with pytest.raises(SipherdError, match="compiled modules are missing"):
            start.start_server(config)
    else:
        assert start.start_server(config) == 0


@pytest.mark.parametrize(("file", "error"), [(None, "system error"), ("/a.log", "/a.log cannot be used")])
def test_os_error_at_startup_gives_readable_message(config, file, error):
    def refuse(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files", file)

    def begin() -> None:
        start.LogOutput.open = refuse
        with pytest.raises(SipherdError, match=rf"^{error}: Too many open files\.$"):
            start.run_supervisor(config, [])

    assert run(begin) == 0


def test_each_exited_child_is_reaped_once_with_its_status(capfd):
    def supervise() -> None:
        system, ended = RealSystemCalls(signals.SupervisorPoller()), deque[ProcessExit]()
        files = os.listdir("/proc/self/fd")

        def first() -> int:
            return 4 if os.listdir("/proc/self/fd") == files else 5

        children = (first, lambda: 1 // 0, lambda: time.sleep(60), lambda: time.sleep(60))
        *pids, staying = map(system.fork, children)
        assert first() == 4, "a fork leaks no descriptor in parent or child"
        system.kill(pids[2], signal.SIGKILL)
        for pid in pids:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        system.reap_children(ended)
        assert set(ended) == {ProcessExit(pids[0], 4), ProcessExit(pids[1], 1), ProcessExit(pids[2], None, 9)}
        system.kill(pids[0], 0)  # an exited process
        system.kill(staying, signal.SIGKILL)
        os.waitpid(staying, 0)
        system.reap_children(ended)
        assert len(ended) == 3

    assert run(supervise) == 0
    assert "ZeroDivisionError" in capfd.readouterr().err
