"""The whole `sipherd cluster apply` in routine work: deployment tools, certificate renewals, typing errors."""

from __future__ import annotations

import os

import pytest

from proxy.errors import ConfigError, SipherdError
from sipherd.cluster_admin.agent import LocalServer
from sipherd.cluster_admin.history import list_versions
from tests.support.streams.pki import certificate
from tests.support.workers.apply_cluster import CONFIG, POLICY

BROKEN_CONFIGS = pytest.mark.parametrize("text", [f"{CONFIG}capcity = 1\n", f"{CONFIG}[metrics\n"])


@BROKEN_CONFIGS
@pytest.mark.parametrize("options", [{"undo": True}, {"to_version": 1, "force": True}])
def test_stored_version_replaces_a_typing_error_on_all_nodes(cluster, text, options):
    good = cluster.nodes[1].read_files()
    for node in cluster.nodes.values():
        node.write("sipherd.toml", text)
    assert list_versions(cluster.nodes[1].config)["edited"] == ["sipherd.toml"]
    with pytest.raises(ConfigError, match=r"sipherd\.toml:12: "):
        cluster.run_command()
    cluster.run_command(**options)
    assert cluster.runs(good)


def test_return_from_a_typing_error_removes_the_files_of_later_versions(cluster):
    one = cluster.nodes[1]
    good = one.read_files()
    one.write("later.txt", "text")
    cluster.apply()
    one.write("sipherd.toml", "[node]\nruntime_dir = '../var'\nerror")
    cluster.run_command(to_version=1, force=True)
    assert cluster.runs(good)


@pytest.mark.parametrize("has_peer_missed_it", [False, True])
def test_reversal_is_no_accident_if_every_node_has_made_it(cluster, has_peer_missed_it, tmp_path):
    cluster = type(cluster)(tmp_path / "three", size=3)
    one, two, three = cluster.nodes.values()
    cluster.apply()
    old = one.read_files()
    two.edit("routing.py", "FIRST = 0", "FIRST = 1")
    three.is_down = has_peer_missed_it
    cluster.apply(at=2, skip_unreachable=True)
    three.is_down = False
    for node in (one, two, three):
        node.write("routing.py", POLICY)
    if has_peer_missed_it:
        with pytest.raises(SipherdError, match="would take back version 2"):
            cluster.apply()
    else:
        assert cluster.apply()["changed"]
        assert cluster.runs(old)


def renew(node):
    """Replace a node's certificate, and return its files."""
    certificate(node.directory, "sip.example.com", stem="tls")
    return node.read_files()


@pytest.fixture
def tls_cluster(cluster, request):
    renew(cluster.nodes[1])
    section = getattr(request, "param", "[tls]")
    settings = f'{section}\ncertificate = "tls.crt"\nkey = "tls.key"\n'
    cluster.nodes[1].edit("sipherd.toml", "[location]", f"{settings}[location]")
    cluster.apply()
    return cluster


@pytest.mark.parametrize(
    ("tls_cluster", "config_edit"),
    [("[tls]", ""), ("[tls]", "# a comment\n"), ("[tls]", "[unfinished\n"), ('[control]\nhttp = "127.0.0.1:8888"', "")],
    indirect=["tls_cluster"],
)
def test_renewal_neither_copies_nor_loads_unfinished_edits(tls_cluster, config_edit):
    one, two = tls_cluster.nodes.values()
    running = one.running
    one.edit("routing.py", "FIRST = 0", "FIRST = 1")
    one.write("sipherd.toml", one.config.read_text() + config_edit)
    two.edit("routing.py", "SECOND = 0", "SECOND = 2")
    expected = [renew(one), two.read_files()]
    expected[1] |= {name: expected[0][name] for name in ("tls.crt", "tls.key")}
    assert [tls_cluster.run_command(certificates=True)["changed"] for _ in range(2)] == [True, False]
    assert [one.read_files(), two.read_files()] == expected
    assert one.running == two.running == running
    assert list_versions(two.config)["versions"][-1]["change"] == "tls.crt, tls.key"

    one.write("sipherd.toml", running["sipherd.toml"][0])
    tls_cluster.apply(merge=True)  # the control, and both edits are still known as edits
    assert two.running["routing.py"][0] == POLICY.replace("FIRST = 0", "FIRST = 1").replace("SECOND = 0", "SECOND = 2")


def test_node_that_has_missed_only_a_renewal_gets_it_later(tls_cluster):
    one, two = tls_cluster.nodes.values()
    renewed = renew(one)
    two.is_down = True
    tls_cluster.run_command(certificates=True, skip_unreachable=True)
    two.is_down = False
    tls_cluster.run_command(certificates=True)
    assert two.read_files() == renewed


def test_renewal_does_not_hide_a_missed_version(tls_cluster):
    one, two = tls_cluster.nodes.values()
    two.is_down = True
    one.edit("routing.py", "FIRST = 0", "FIRST = 1")
    tls_cluster.apply(skip_unreachable=True)
    two.is_down = False
    renew(one)
    with pytest.raises(SipherdError, match="node 2 has another version"):
        tls_cluster.run_command(certificates=True)


def test_renewal_with_the_wrong_key_is_not_copied(tls_cluster):
    one, two = tls_cluster.nodes.values()
    renew(one)
    one.write("tls.key", one.running["tls.key"][0])
    with pytest.raises(SipherdError, match=r"tls\.crt"):
        tls_cluster.run_command(certificates=True)
    assert two.read_files() == two.running


@pytest.mark.parametrize(
    ("journal", "reason"),
    [("sipherd: udp:192.0.2.1:5070 is in use.\n" * 2, "udp:192.0.2.1:5070 is in use."), ("", "Job failed.")],
)
def test_failed_restart_gives_the_servers_error(cluster, tmp_path, monkeypatch, journal, reason):
    for name, script in (("systemctl", "echo Job failed. >&2; exit 1"), ("journalctl", f"printf '{journal}'")):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    errors = LocalServer(cluster.nodes[1].config).restart().errors
    assert errors == [f"`systemctl restart sipherd` has failed: {reason}"]


def test_forced_return_to_the_latest_version_discards_an_edit(cluster):
    files, version = cluster.nodes[1].read_files(), cluster.report.fields["version"]
    cluster.nodes[1].edit("routing.py", "FIRST = 0", "FIRST = 1")
    cluster.apply(to_version=version, force=True)
    assert cluster.runs(files)
