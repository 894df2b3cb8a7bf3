"""The tell-keepalived script turns the server's health into a keepalived priority."""

import subprocess
from pathlib import Path

import pytest

FAILOVER = Path(__file__).resolve().parents[2] / "conf" / "failover"


@pytest.mark.parametrize(
    ("health_line", "priority"),
    [
        ("0 serving", "10"),
        ("2 serving, but not synchronised: node 2 is unreachable", "0"),
        ("1 not serving: the server is stopping", "-254"),
        ("2 impaired: the CDR file cannot be written", "0"),
        ("4 impaired, handing over to node 2: the CDR file cannot be written", "-254"),
        ("3 /var/lib/sipherd belongs to another user", "-254"),
        ("0 serving\n1 not serving: the server is stopping", "-254"),
    ],
)
def test_keepalived_prefers_fully_synced_node(tmp_path, health_line, priority):
    server, health = tmp_path / "sipherd", tmp_path / "health"
    server.write_text(f'#!/bin/sh\necho "$@" >"{tmp_path}/words"\ncat <<\'END\'\n{health_line}\nEND\n')
    server.chmod(0o755)
    text = (FAILOVER / "tell-keepalived").read_text()
    for installed, local_path in (("/opt/sipherd/bin/sipherd", server), ("/run/sipherd-health", health)):
        assert installed in text
        text = text.replace(installed, str(local_path))
    subprocess.run(["sh", "-c", text, "tell-keepalived", "-c", "FILE"], check=True, timeout=30)
    assert health.read_text() == f"{priority}\n"
    assert (tmp_path / "words").read_text() == "health -c FILE --watch\n"


def test_script_config_and_unit_use_same_health_file():
    for name in ("tell-keepalived", "keepalived.conf", "sipherd-health.service"):
        assert "/run/sipherd-health" in (FAILOVER / name).read_text(), name
