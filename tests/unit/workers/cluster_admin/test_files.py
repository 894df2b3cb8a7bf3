"""A file arrives as it was, is checked as it will be, and no difference shows a secret."""

from __future__ import annotations

import os
import pwd
from types import SimpleNamespace

import pytest

from proxy.errors import SipherdError
from workers.cluster_admin import file_writer
from workers.cluster_admin.differences import DifferenceWriter
from workers.cluster_admin.file_sets import take_snapshot
from workers.cluster_admin.node_files import Change
from workers.cluster_admin.staged_check import check_files
from workers.cluster_admin.versions import FileEntry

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
    cluster.apply(at=2)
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
    (target / "routing.py").write_text("import limits\nasync def on_request(request):\n    request.reply(404)\n")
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
