"""A file arrives as it was, is checked as it will be, and no difference shows a secret."""

from __future__ import annotations

import os
import pwd
from types import SimpleNamespace

import pytest

from proxy.errors import SipherdError
from sipherd.cluster_admin import agent, file_writer
from sipherd.cluster_admin.differences import DifferenceWriter
from sipherd.cluster_admin.file_sets import take_snapshot
from sipherd.cluster_admin.node_files import Change
from sipherd.cluster_admin.staged_check import check_files
from sipherd.cluster_admin.versions import FileEntry
from tests.support.policy_text import EVERY_REQUEST

pytestmark = pytest.mark.slow

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change owners")


def test_modes_links_and_removals_arrive_and_are_undone(cluster):
    one, two = cluster.nodes.values()
    old = one.read_files()
    one.write("is-paid", "#!/bin/sh", 0o755), one.write("private/word", "secret", 0o600)
    (one.directory / "private").chmod(0o700)
    (one.directory / "current").symlink_to("private")
    (one.directory / "paid").symlink_to("is-paid")
    cluster.apply()
    assert cluster.runs(one.read_files())
    assert [os.readlink(two.directory / name) for name in ("current", "paid")] == ["private", "is-paid"]
    assert (two.directory / "private").stat().st_mode & 0o777 == 0o700
    (two.directory / "paid").unlink()
    with pytest.raises(SipherdError, match="paid on node 2 would take back version 2"):
        cluster.apply(at=2)
    cluster.apply(at=2, force=True)
    assert not (one.directory / "paid").is_symlink()
    cluster.apply(to_version=1)
    assert cluster.runs(old)
    assert sorted(os.listdir(two.directory)) == ["node.id", "routing.py", "sipherd.toml"]


@as_root
@pytest.mark.parametrize("is_known", [True, False])
def test_owner_arrives_and_survives_a_node_that_lacks_the_user(cluster, monkeypatch, is_known):
    one, two = cluster.nodes.values()
    nobody = pwd.getpwnam("nobody").pw_uid
    os.chown(one.directory / "routing.py", nobody, -1)
    with monkeypatch.context() as patch:
        if not is_known:
            patch.setattr(file_writer, "pwd", SimpleNamespace(getpwnam={}.__getitem__))
        assert ("not available" in str(cluster.apply()["warnings"])) != is_known
    assert (two.directory / "routing.py").stat().st_uid == (nobody if is_known else 0)
    two.edit("routing.py", "FIRST = 0", "FIRST = 1")
    cluster.apply(at=2)
    assert (one.directory / "routing.py").stat().st_uid == nobody


def test_certbots_archive_is_never_written(cluster, tmp_path):
    one, two = cluster.nodes.values()
    live = tmp_path / "1/live.pem"
    (one.directory / "tls.crt").symlink_to("../live.pem")
    for serial in ("first", "second"):
        (tmp_path / serial).write_text(serial)
        live.unlink(missing_ok=True)
        live.symlink_to(tmp_path / serial)
        cluster.apply()
        assert ((two.directory / "tls.crt").is_symlink(), two.running["tls.crt"][0]) == (False, serial)
    two.edit("routing.py", "FIRST = 0", "FIRST = 1")
    cluster.apply(at=2)
    assert (one.directory / "tls.crt").is_symlink()
    two.write("tls.crt", "third")
    with pytest.raises(SipherdError, match=r"tls\.crt would change on node 1, where it is a link"):
        cluster.apply(at=2)
    cluster.apply(at=2, force=True)
    assert (one.running["tls.crt"][0], live.read_text()) == ("third", "second")


@pytest.mark.parametrize("at", [1, 2])
def test_going_back_keeps_a_renewed_certificate_and_its_link(cluster, tmp_path, at):
    one, two = cluster.nodes.values()
    live = tmp_path / "1/live.pem"
    (one.directory / "tls.crt").symlink_to(live)
    for serial in (1, 2):
        live.write_text(f"-----BEGIN CERTIFICATE {serial}")
        one.edit("routing.py", f"FIRST = {serial - 1}", f"FIRST = {serial}")
        assert {f"Node {x}: reloaded, changed: tls.crt." for x in (1, 2)} <= set(cluster.apply()["messages"])
    assert "do not go back: tls.crt" in str(cluster.apply(at, undo=True)["warnings"])
    assert not cluster.apply(at, to_version=2)["changed"]
    assert cluster.runs(one.read_files())
    assert (two.running["routing.py"][0][:9], two.running["tls.crt"][0]) == ("FIRST = 1", live.read_text())
    assert (one.directory / "tls.crt").is_symlink()


def test_backup_files_are_left_out_unless_the_configuration_names_them(cluster):
    one, two = cluster.nodes.values()
    for suffix in (".orig", ".rej", ".bak", ".save", ".save.1", ".ucf-dist", ".rpmnew", "~", "_BASE_12.py"):
        one.write(f"routing{suffix}", "old")
    one.write("secret.bak", "s" * 32)
    one.edit("sipherd.toml", "the secret of all nodes, 32 bytes", "file:secret.bak")
    cluster.apply()
    assert sorted(two.read_files()) == ["routing.py", "secret.bak", "sipherd.toml"]


def test_secret_outside_the_directory_must_be_the_same_or_ignored(cluster, tmp_path, monkeypatch):
    one, two = cluster.nodes.values()
    secret = tmp_path / "secret"
    secret.write_text("s" * 32)
    one.edit("sipherd.toml", "the secret of all nodes, 32 bytes", f"file:{secret}")
    assert not cluster.apply()["warnings"]
    compute = agent.compute_file_digests

    def compute_on_node(names):  # the simulated nodes have one file system
        secret.write_text(str(cluster.steps[-1][1]) * 32)
        return compute(names)

    monkeypatch.setattr(agent, "compute_file_digests", compute_on_node)
    with pytest.raises(SipherdError, match=f"{secret} differs between the nodes"):
        cluster.apply()
    assert "differs between the nodes" in str(cluster.apply(force=True)["warnings"])
    two.write(".applyignore", str(secret))
    assert not cluster.apply(at=2)["warnings"]


@pytest.mark.parametrize("name", ["sipherd.toml", "tls.key", "word", "routing.py"])
def test_no_file_is_opened_to_all_users_silently(cluster, name):
    one, two = cluster.nodes.values()
    one.write("tls.key", "-----BEGIN PRIVATE KEY"), one.write("word", "s" * 32)
    one.edit("sipherd.toml", "the secret of all nodes, 32 bytes", "file:word")
    (one.directory / name).chmod(0o640)
    cluster.apply()
    (one.directory / name).chmod(0o644)
    is_secret = name != "routing.py"
    if is_secret:
        with pytest.raises(SipherdError, match=f"{name} may have secrets.*0640"):
            cluster.apply()
        assert two.read_files()[name][1] == 0o640
    assert cluster.apply(force=is_secret)["warnings"] == [f"all users of node 2 get access to {name}"]


def test_merge_follows_a_peers_ignore_file(cluster):
    one, two = cluster.nodes.values()
    one.write("data/block.txt", "0")
    cluster.apply()
    two.write(".applyignore", "data"), two.write("data/block.txt", "2"), one.write("data/block.txt", "1")
    assert "removed" not in str(cluster.apply(merge=True))
    assert [x.read_files()["data/block.txt"][0] for x in (one, two)] == ["1", "2"]
    assert ".applyignore" in one.read_files()
    assert not cluster.apply()["changed"]


def test_ignored_files_stay_each_nodes_own(cluster):
    one, two = cluster.nodes.values()
    one.write("tls.crt", "shared")
    cluster.apply()
    one.write(".applyignore", "# each node has its own\r\ntls.*\r\nlocal/\r\n")
    for node in (one, two):
        node.write("tls.crt", str(node.number)), node.write("local/name", str(node.number))
    cluster.apply()
    assert not cluster.apply(at=2)["changed"]
    assert (two.running["tls.crt"][0], two.running["local/name"][0], ".applyignore" in two.running) == ("2", "2", True)


@pytest.mark.parametrize(("module", "error"), [("LIMIT = 1", ""), ("LIMIT = ", "limits.py"), (None, "No module named")])
@pytest.mark.parametrize("directory", ["etc", "policy"])
def test_check_sees_the_files_as_they_will_be(cluster, tmp_path, directory, module, error):
    source, target = cluster.nodes[1].directory, tmp_path / "1" / directory
    target.mkdir(exist_ok=True)
    cluster.nodes[1].edit("sipherd.toml", '"routing.py"', f'"{target}/routing.py"')
    names = ["sipherd.toml", *(x if target == source else f"{target}/{x}" for x in ("routing.py", "limits.py"))]
    (target / "routing.py").write_text(f"import limits\n{EVERY_REQUEST}    request.reply(404)\n")
    (target / "limits.py").write_text(module) if module else None
    new = take_snapshot(source, names)
    (target / "limits.py").write_text("LIMIT = 0"), (target / "routing.py").write_text("not Python")
    change = Change(before=take_snapshot(source, names).files, after=new.files, log=[])
    errors = " ".join(check_files(source / "sipherd.toml", tmp_path / "1/var", change, new.contents, {}).errors)
    assert (bool(errors), error in errors, "sipherd-apply-" in errors) == (bool(error), True, False), errors


def describe(name, text, shows_policy=False):
    writer = DifferenceWriter({"old": b"", "new": text.encode()}.__getitem__, "sipherd.toml", shows_policy)
    return "\n".join(writer.describe({name: FileEntry(digest="old")}, {name: FileEntry(digest="new")}))


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ('gateways.out.members.north = { uri = "sip:a", password = "hunter2", calls = 3 }', "calls = 3"),
        ('gateways.out.members.north.uri = "sip:us:hunter2@a"', "@a"),
        ("node.secret = '''\nhunter2'''", "[node] secret"),
        ('storage.urls = ["postgresql://db/sipherd?password=hunter2", "file:url"]', "file:url"),
        ('webhook.url = "https://hooks.example/T0/hunter2"', "[webhook] url"),
        ('push.url = "https://push.example/?k=hunter2"', "[push] url"),
        ('cluster.witness = "redis://:hunter2@w"', "[cluster] witness"),
        ('[[control.accounts]]\nname = "anna"\ntoken = "hunter2"', '"anna"'),
        ('control.pasword = "hunter2"', "pasword"),
        ("# the password was hunter2", "comments"),
        ('secret = "hunter2', "not valid TOML"),
    ],
)
def test_difference_of_the_settings_shows_no_secret(text, shown):
    assert ("hunter2" in (output := describe("sipherd.toml", text)), shown in output) == (False, True)


def test_policy_is_shown_on_request_and_other_files_never():
    for name in ("routing.py", "tls.key", "other.toml"):
        assert "hunter2" not in describe(name, 'PIN = "hunter2"')
        assert ("hunter2" in describe(name, 'PIN = "hunter2"', shows_policy=True)) == (name == "routing.py")
