"""Each failure of ssh gets its own advice, and an agent gives up its lock when the other machine falls silent."""

from __future__ import annotations

import os
import re

import pytest

from proxy.errors import SipherdError
from sipherd.cli.script_output import ChangeReport
from sipherd.cluster_admin.agent import read_request_lines
from sipherd.cluster_admin.apply import apply_to_cluster
from sipherd.cluster_admin.plan import ApplyOptions

DENIED = r"""while read -r _; do echo '{"protocol":2}'; read -r _; echo '{"errors":["x"],"is_denied":true}'; done"""


def fail_with(text):
    return f"printf '{text}' >&2; exit 255"


@pytest.mark.parametrize(
    ("script", "advice", "may_be_skipped"),
    [
        (fail_with("ssh: connect to host h port 22: No route to host"), "--skip-unreachable", True),
        (fail_with("ssh: connect to host h port 22: Connection refused"), "ssh -p PORT", True),
        (fail_with(r"REMOTE HOST IDENTIFICATION HAS CHANGED!\nHost key verification failed."), "ssh-keygen -R", False),
        (fail_with("Host key verification failed."), "accept its host key", False),
        (fail_with("root@h: Permission denied (publickey)."), "ssh -l USER", False),
        (fail_with("sudo: a password is required"), "without a password", False),
        (fail_with("bash: line 1: sipherd: command not found"), "Install sipherd", False),
        (DENIED, "add --sudo", False),
        ("read -r _; echo '{\"errors\":[]}'; read -r _", "runs sipherd 1.2: upgrade it to 1.4 first", False),
    ],
)
def test_advice_fits_the_failure(cluster, tmp_path, script, advice, may_be_skipped):
    (tmp_path / "ssh").write_text(script)
    options = {"config": cluster.nodes[1].config, "ssh": f"sh {tmp_path}/ssh", "dry_run": True}
    with pytest.raises(SipherdError, match=advice) as failure:
        apply_to_cluster(ApplyOptions(**options), ChangeReport(True))
    assert ("--skip-unreachable" in str(failure.value)) == (advice == "--skip-unreachable")
    report = ChangeReport(True)
    try:
        apply_to_cluster(ApplyOptions(**options, skip_unreachable=True), report)
    except SipherdError:
        assert not may_be_skipped
    assert report.fields["skipped"] == [2, 3] * may_be_skipped


def test_nodes_of_another_site_keep_their_configuration(cluster):
    node = cluster.nodes[1]
    further = '[[cluster.further]]\nid = 3\ncontents = ["location"]\npeers = { 4 = "tcp://127.0.1.1" }\n'
    node.edit("sipherd.toml", "[location]", f"{further}[location]")
    report = ChangeReport(True)
    options = {"dry_run": True, "skip_unreachable": True, "ssh": "false", "peers": [(3, "127.0.3.3")]}
    apply_to_cluster(ApplyOptions(node.config, **options), report)
    assert re.findall(r"false (\S+)", str(report.fields["messages"])) == ["127.0.0.2", "127.0.3.3"]


def test_agent_skips_heartbeats_and_ends_after_a_silence():
    reader, writer = os.pipe()
    os.write(writer, b"\n\nfirst\n\nsecond\nthi")
    assert list(read_request_lines(reader, 0.01)) == [b"first", b"second"]
    os.close(reader), os.close(writer)
