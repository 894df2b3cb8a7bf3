"""The OCF resource agent for sipherd, invoked as Pacemaker invokes it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.servers.process_harness import SETTINGS, SOURCES, Server, ServerFactory, is_alive, wait_for
from workers.control.health import HealthStatus, check_health

AGENT = SOURCES / "conf" / "failover" / "ocf" / "sipherd"
FUNCTIONS = Path("/usr/lib/ocf/lib/heartbeat/ocf-shellfuncs")
SUCCESS, GENERIC, NOT_INSTALLED, NOT_RUNNING = 0, 1, 5, 7

pytestmark = [
    pytest.mark.compiled,
    pytest.mark.skipif(not FUNCTIONS.exists(), reason="resource-agents is not installed"),
    pytest.mark.skipif(os.geteuid() != 0, reason="the agent changes the user"),
]
Agent = Callable[[str], int]


@pytest.fixture
def server(make_server: ServerFactory) -> Server:
    """A configured server that has not been started."""
    return make_server(SETTINGS)


@pytest.fixture
def agent(server: Server, tmp_path: Path) -> Iterator[Agent]:
    binary = tmp_path / "sipherd"
    binary.write_text(f'#!/bin/sh\nexec {sys.executable} -m sipherd "$@"\n')
    binary.chmod(0o755)
    parameters = {"binary": binary, "config": server.config_path, "user": "root", "log": server.log_path}
    environment = {
        **os.environ,
        **{f"OCF_RESKEY_{name}": str(value) for name, value in parameters.items()},
        "OCF_ROOT": "/usr/lib/ocf",
        "OCF_RESOURCE_INSTANCE": "sipherd",
        "HA_RSCTMP": str(tmp_path),
        "PYTHONPATH": str(SOURCES),
    }

    def call(action: str) -> int:
        command = [str(AGENT), action]
        return subprocess.run(command, env=environment, check=False, timeout=120).returncode

    yield call
    if (tmp_path / "sipherd.pid").exists():  # exists between start and stop
        call("stop")


def test_meta_data_lists_actions_and_parameters():
    stdout = subprocess.run([AGENT, "meta-data"], capture_output=True, check=True).stdout
    root = ElementTree.fromstring(stdout)
    assert {element.get("name") for element in root.iter("action")} >= {"start", "stop", "monitor"}
    assert {element.get("name") for element in root.iter("parameter")} == {"binary", "config", "user", "log"}


def test_start_monitor_and_stop_return_ocf_codes(agent, server):
    assert agent("validate-all") == SUCCESS
    assert agent("monitor") == NOT_RUNNING
    assert agent("start") == SUCCESS
    assert check_health(server.runtime_dir).status is HealthStatus.SERVING
    assert agent("monitor") == agent("start") == SUCCESS
    assert agent("stop") == agent("stop") == SUCCESS
    assert "stopped clean=True" in server.log
    assert agent("monitor") == NOT_RUNNING


def test_frozen_server_fails_monitor_and_can_be_stopped(agent, server):
    assert agent("start") == SUCCESS
    pids = [row["PID"] for row in server.ctl("ps")["Processes"]]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    wait_for(lambda: check_health(server.runtime_dir).status is HealthStatus.NOT_SERVING)
    assert agent("monitor") == GENERIC
    assert agent("stop") == SUCCESS
    assert agent("monitor") == NOT_RUNNING


def test_failed_start_logs_the_reason(agent, server):
    server.config_path.write_text("nonsense\n" + server.config_path.read_text())
    server.log_path.touch()
    assert agent("start") == GENERIC
    assert "invalid TOML" in server.log


@pytest.mark.parametrize("missing", ["configuration", "program"])
def test_missing_installation_returns_not_installed(agent, server, tmp_path, missing):
    assert agent("start") == SUCCESS
    pid = server.ctl("ps")["Processes"][0]["PID"]
    (server.config_path if missing == "configuration" else tmp_path / "sipherd").unlink()
    for action in ("validate-all", "monitor", "start"):
        assert agent(action) == NOT_INSTALLED, action
    assert agent("stop") == agent("stop") == SUCCESS
    assert not is_alive(pid)
    assert "stopped clean=True" in server.log


HALTING = """#!/bin/bash
cd "$(dirname "$0")"
case $1 in
run) echo $$ >pid && exec sleep 60 ;;
stop) kill "$(cat pid)" ;;
health)
    printf '1 not ser' && sleep 0.3 && printf 'ving: the server is starting\\n'
    sleep 0.3 && touch serves && echo '0 serving' && exec sleep 60
    ;;
esac
"""


def test_health_line_arriving_in_pieces_is_read_whole(agent, tmp_path):
    (tmp_path / "sipherd").write_text(HALTING)
    assert agent("start") == SUCCESS
    assert (tmp_path / "serves").exists()
    assert agent("stop") == SUCCESS
