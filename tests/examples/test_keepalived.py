"""The tell-keepalived script turns the server's health into a keepalived priority."""

import re
import subprocess
from pathlib import Path

import pytest

from workers.control.health import HealthCheckResult, HealthStatus, apply_lease
from workers.runtime.health_problems import STATUS_KEY_FOR_ADDRESS_OBSTACLES, STATUS_KEY_FOR_LEASE_RANKS, LeaseRank

FAILOVER = Path(__file__).resolve().parents[2] / "conf" / "failover"


@pytest.mark.parametrize(
    ("status", "has_own_problem", "rank", "priority"),
    [
        (HealthStatus.SERVING, False, LeaseRank.ELIGIBLE, 10),
        (HealthStatus.NOT_SYNCED, True, LeaseRank.ELIGIBLE, 0),
        (HealthStatus.NOT_SYNCED, True, LeaseRank.SOLE, 20),
        (HealthStatus.NOT_SYNCED, True, LeaseRank.TRYING, -50),
        (HealthStatus.SERVING, False, LeaseRank.DENIED, -255),
        (HealthStatus.SERVING, False, LeaseRank.LEAVING, -255),
        *((HealthStatus(status), True, LeaseRank.ELIGIBLE, -254) for status in (1, 3, 4)),
    ],
)
def test_keepalived_prefers_fully_synced_node(status, has_own_problem, rank, priority):
    cluster_status = {STATUS_KEY_FOR_ADDRESS_OBSTACLES: {"vip": ""}, STATUS_KEY_FOR_LEASE_RANKS: {"vip": rank}}
    health = HealthCheckResult(status, "", cluster_status=cluster_status, has_own_problem=has_own_problem)
    assert apply_lease(health, None, may_try=True).priority == priority


@pytest.mark.parametrize(
    ("health_line", "priority"),
    [
        ("0 10 serving", "10"),
        ("2 0 serving, but not synchronised: node 2 is unreachable", "0"),
        ("0 10 serving\n1 -254 not serving: the server is stopping", "-254"),
    ],
)
def test_script_writes_the_latest_priority(tmp_path, health_line, priority):
    server, health = tmp_path / "sipherd", tmp_path / "health"
    server.write_text(f'#!/bin/sh\necho "$@" >"{tmp_path}/words"\ncat <<\'END\'\n{health_line}\nEND\n')
    server.chmod(0o755)
    text = (FAILOVER / "tell-keepalived").read_text()
    for installed, local_path in (("/opt/sipherd/bin/sipherd", server), ("/run/sipherd-health", health)):
        assert installed in text
        text = text.replace(installed, str(local_path))
    command = ["sh", "-c", text, "tell-keepalived", "-c", "FILE"]
    journal = subprocess.run(command, check=True, timeout=30, capture_output=True, text=True).stderr
    assert journal.splitlines()[-1] == f"priority {priority}: {health_line.splitlines()[-1].split(' ', 2)[2]}"
    assert health.read_text() == f"{priority}\n"
    assert (tmp_path / "words").read_text() == "health -c FILE --watch --priority\n"


@pytest.mark.parametrize(
    ("signal", "jobs", "health_status", "is_released"),
    [
        ("TERM", "echo 7 sipherd-health.service restart running", 0, False),
        ("KILL", ":", 2, False),
        ("TERM", "echo 7 sipherd-health.service restart running", 1, True),
        ("TERM", "echo 7 sipherd-health.service stop running", 0, True),
        ("TERM", "echo 7 sipherd-health.service restart running; echo 8 sipherd.service restart waiting", 0, True),
        ("TERM", "false", 0, True),
    ],
)
def test_unit_releases_the_address_unless_it_returns(tmp_path, signal, jobs, health_status, is_released):
    unit = (FAILOVER / "sipherd-health.service").read_text().replace("\\\n", "").replace("$$", "$")
    script = re.search(r"(?m)^ExecStopPost=.*? -c '(.*)'$", unit)[1]
    script = script.replace("/opt/sipherd/bin/", "").replace("/run/sipherd-health", "health")
    commands = f"systemctl() {{ {jobs}; }}; sipherd() {{ return {health_status}; }}; EXIT_STATUS={signal}; "
    subprocess.run(["sh", "-c", commands + script], cwd=tmp_path, check=True, timeout=30)
    assert [file.read_text() for file in tmp_path.iterdir()] == ["-254\n"] * is_released


def test_script_config_and_unit_use_same_health_file():
    for name in ("tell-keepalived", "keepalived.conf", "sipherd-health.service"):
        assert "/run/sipherd-health" in (FAILOVER / name).read_text(), name
