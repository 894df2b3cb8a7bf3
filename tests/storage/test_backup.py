"""A running node is backed up and restored elsewhere, and its files are rotated by logrotate."""

from __future__ import annotations

import gzip
import io
import itertools
import os
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import PROJECT_ROOT, wait_for
from loadtests.nodes.storage_node import StorageNode
from proxy.errors import SipherdError
from sipherd.backup.archive import Access
from sipherd.backup.databases import describe_other_databases
from sipherd.cli.command_line import run_command
from tests.storage.calling import POLICY, SETTINGS, Call
from tests.support.servers.subscribers import add_user as insert_user
from workers.clusterer.keys import generate_key_pair
from workers.settings.sections import Config
from workers.storage.setup import create_tables

SQLITE = 'urls = ["sqlite:///data.db"]'
BILLING = SETTINGS.format(mode="none", more='capacity = 100\ncdr_file = "cdr.jsonl"\ncdr_tables = true\n')


def sipherd(node: StorageNode, *words: object) -> None:
    assert not run_command([*map(str, words), "-c", str(node.config_path)])


def url_of(node: StorageNode) -> str:
    return f"sqlite:///{node.directory}/data.db"


def column(node: StorageNode, name: str, table: str) -> list[str]:
    with closing(sqlite3.connect(node.directory / "data.db", timeout=30)) as database:
        return sorted(value for (value,) in database.execute(f"SELECT {name} FROM {table}"))


def add_user(node: StorageNode, name: str) -> None:
    insert_user(url_of(node), name, "example.com", "example.com", "secret", False)


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture
def node(make_node) -> StorageNode:
    node = make_node(SQLITE, BILLING + '[log]\nlevel = "info"\n')
    (node.directory / "policy.py").write_text(POLICY + "import rates, carrier_sdk.client\n")
    (node.directory / "site-packages/carrier_sdk").mkdir(parents=True)
    (node.directory / "site-packages/carrier_sdk/client.py").touch()
    (node.directory / "rates.py").write_text('open(__file__.replace("rates.py", "rates.csv")).close()\n')
    (node.directory / "rates.csv").write_text("49,0.01\n")
    node.runtime_dir.mkdir(exist_ok=True)
    create_tables(url_of(node))
    return node


def test_node_backed_up_under_load_serves_from_a_new_directory(node, make_node, make_phone, sides, tmp_path):
    archive, users = tmp_path / "backup.tar.gz", [f"u{number}" for number in range(100)]
    phone, (caller, callee) = make_phone(node.start()), sides(node)
    add_user(node, "alice")
    assert {phone.try_register(user) for user in users} == {200}
    Call(caller, callee, 1).hang_up(caller)
    live_call = Call(caller, callee, 2)
    with ThreadPoolExecutor(1) as thread:
        backup = thread.submit(sipherd, node, "backup", archive)
        for cseq in itertools.takewhile(lambda _: not backup.done(), itertools.count(2)):
            assert phone.try_register(users[cseq % 100], cseq) == 200
    backup.result()
    assert archive.stat().st_mode & 0o077 == 0
    with pytest.raises(SipherdError, match="in use"):
        sipherd(node, "restore", archive)
    node.kill()
    restored = make_node("")
    restored.config_path.unlink()
    restored.port = node.port
    sipherd(restored, "restore", archive)
    restored.start()
    assert all(map(restored.is_registered, users))
    assert column(restored, "username", "subscriber") == ["alice"]
    live_call.hang_up(callee)
    wait_for(lambda: column(restored, "from_tag", "acc") == ["c1", "c2"])

    add_user(restored, "later")
    restored.kill()
    sipherd(restored, "restore", archive)  # in place: the call has ended, and the database falls behind
    assert restored.start().ctl("dlg_list")["Dialogs"] == []
    wait_for(lambda: column(restored, "from_tag", "acc") == ["c1", "c2"])
    assert column(restored, "username", "subscriber") == ["alice"]
    assert (restored.directory / "cdr.jsonl").read_text().count("\n") == 2


def test_restore_into_a_cluster_brings_back_no_deleted_user(make_node, make_phone, tmp_path):
    nodes, ports = [make_node(SQLITE) for _ in range(2)], [find_free_port(2) for _ in range(2)]
    keys = [generate_key_pair(node.directory / "cluster.key") for node in nodes]
    for own, peer in ((0, 1), (1, 0)):
        cluster = f'[cluster]\nbind = "tcp://127.0.0.1:{ports[own]}"\nkey_file = "cluster.key"\nprovisioned = true\n'
        cluster += f'peers = {{ {peer + 1} = "tcp://127.0.0.1:{ports[peer]}" }}\n'
        cluster += f'peer_keys = {{ {peer + 1} = "{keys[peer]}" }}\n'
        path = nodes[own].config_path
        path.write_text(path.read_text().replace("[node]", f'[node]\nid = {own + 1}\nsecret = "{"s" * 32}"') + cluster)
        create_tables(url_of(nodes[own]))
    lost, survivor = nodes
    for name in ("alice", "bob"):
        add_user(lost, name)
    assert make_phone(lost.start()).try_register("bob") == 200
    sipherd(lost, "backup", tmp_path / "backup")
    lost.kill()
    shutil.rmtree(lost.directory)
    for name in ("alice", "carol"):  # and it has long forgotten that bob was deleted
        add_user(survivor, name)
    sipherd(lost, "restore", tmp_path / "backup")
    survivor.start(), lost.start()
    wait_for(lambda: [column(node, "username", "subscriber") for node in nodes] == [["alice", "carol"]] * 2)
    assert not any(node.is_registered("bob") for node in nodes)
    survivor.kill(), lost.kill()
    sipherd(lost, "restore", "--first-node", tmp_path / "backup")
    assert (column(lost, "username", "subscriber"), lost.start().is_registered("bob")) == (["alice", "bob"], True)


def test_damaged_archive_is_rejected_before_anything_is_written(node, tmp_path):
    archive = tmp_path / "backup"
    sipherd(node, "backup", archive)
    sipherd(node, "restore", "--check", archive)
    (node.directory / "rates.csv").unlink()
    whole, before, empty_tar = archive.read_bytes(), files_in(node.directory), io.BytesIO()
    tarfile.open(fileobj=empty_tar, mode="w:gz").close()
    places = [*range(40, len(whole), len(whole) // 20), len(whole) - 1]
    for damaged in (
        *(whole[:place] for place in (0, *places)),
        # several bytes, because another distance into a run of zeros decodes to the same data
        *(whole[:place] + b"bad sector" + whole[place + 10 :] for place in places),
        gzip.compress(gzip.decompress(whole).replace(b"49,0.01", b"49,0.02")),
        gzip.compress(gzip.decompress(whole).replace(b'"name": "0"', b'"name": "/"')),
        empty_tar.getvalue(),
    ):
        archive.write_bytes(damaged)
        with pytest.raises(SipherdError, match=r"is damaged|is not a backup"):
            sipherd(node, "restore", archive)
    assert files_in(node.directory) == before


def test_backup_and_restore_leave_other_files_alone(node, tmp_path):
    (outside := tmp_path / "outside.key").touch(0o600)
    with pytest.raises(SipherdError, match="own files"):
        sipherd(node, "backup", node.config_path)
    sipherd(node, "backup", "--include", outside, tmp_path / "backup")
    outside.unlink(), (node.directory / "rates.csv").write_text("edited")
    sipherd(node, "restore", tmp_path / "backup")
    assert (outside.exists(), (node.directory / "rates.csv").read_text()) == (False, "edited")
    sipherd(node, "restore", "--all-files", tmp_path / "backup")
    assert Access.of(outside).mode == 0o600


@pytest.mark.parametrize(
    ("url", "tool"), [("mysql://u:hidden@db/sip", "mariadb-dump"), ("postgresql://u:hidden@db/sip", "pg_dump")]
)
def test_database_servers_are_left_to_their_own_tools(url, tool):
    (note,) = describe_other_databases(Config.model_validate({"storage": {"urls": [url]}}))
    assert (tool in note, "hidden" in note) == (True, False)


def write_rotated_cdr_file(node: StorageNode, days_ago: int) -> Path:
    rotated_at = int(time.time()) - days_ago * 86_400 + 3_600
    path = node.directory / f"cdr.jsonl-{time.strftime('%Y%m%d', time.gmtime(rotated_at))}-{rotated_at}.gz"
    path.write_bytes(gzip.compress(b""))
    os.utime(path, (rotated_at, rotated_at))
    return path


def test_backup_has_the_cdrs_of_100_days(node, make_node, tmp_path, capsys):
    names = [write_rotated_cdr_file(node, days_ago).name for days_ago in range(1, 121)]
    sipherd(node, "backup", tmp_path / "backup")
    assert f"{names[100]}: it and 19 earlier files have CDRs older than 100 days" in capsys.readouterr().out
    restored = make_node("")
    restored.config_path.unlink()
    sipherd(restored, "restore", tmp_path / "backup")
    assert {path.name for path in restored.directory.glob("cdr.jsonl-*")} == {*names[:100]}


def test_shipped_logrotate_rules_lose_no_cdr_and_reopen_the_log(node, sides, tmp_path):
    log, rules, owner = node.directory / "sipherd.log", tmp_path / "rules", Access.of(node.directory)
    node.config_path.write_text(node.config_path.read_text().replace("[log]", '[log]\nfile = "sipherd.log"'))
    text = (PROJECT_ROOT / "conf/sipherd.logrotate").read_text()
    for shipped, local in (
        ("/var/lib/sipherd", node.directory),
        ("/etc/sipherd/sipherd.toml", node.config_path),
        ("/opt/sipherd/bin/sipherd", f"{sys.executable} -m sipherd"),
        ("su sipherd sipherd", f"su {owner.user} {owner.group}"),
    ):
        text = text.replace(shipped, str(local))
    rules.write_text(f"maxage 90\ncopytruncate\n{text}"), rules.chmod(0o644)  # as /etc/logrotate.conf may have it
    old_file = write_rotated_cdr_file(node, days_ago=200)
    caller, callee = sides(node.launch())
    probe, _ = sides(node)  # late responses must not reach the caller
    wait_for(lambda: probe.try_register("alice", timeout=0.5) == 200)
    rotated_at = 0
    for number in range(3):
        Call(caller, callee, number).hang_up(caller)
        cdr_file = node.directory / "cdr.jsonl"
        wait_for(
            lambda file=cdr_file, last=rotated_at: file.exists() and file.stat().st_size and int(time.time()) > last
        )
        subprocess.run(
            ["/usr/sbin/logrotate", "--force", f"--state={tmp_path}/state", rules], check=True, cwd=PROJECT_ROOT
        )
        rotated_at = int(time.time())
        wait_for(log.exists)
    wait_for(lambda: column(node, "from_tag", "acc") == ["c0", "c1", "c2"])
    old_file.unlink()  # it is still there
    rotated = sorted(node.directory.glob("cdr.jsonl-*"))
    assert [path.suffix == ".gz" for path in rotated] == [True, True, False]
    assert (node.directory / "sipherd.log.1").stat().st_size
    sipherd(node, "cdr", "replay", *rotated)
    assert column(node, "from_tag", "acc") == ["c0", "c1", "c2"]


@pytest.mark.parametrize(("umask", "directory_exists"), [(0o022, False), (0o077, False), (0o022, True)])
def test_whole_directory_is_restored_with_its_access(node, tmp_path, capsys, umask, directory_exists):
    directory, archive = node.directory, tmp_path / "backup"
    (directory / "data").mkdir(0o710), directory.chmod(0o750)
    files = [directory / name for name in (".env", "data/ca", "data/prices")]
    for file in files:
        file.touch(0o640)
    os.mkfifo(directory / "pipe"), (directory / "loop").symlink_to("."), (directory / "dangling").symlink_to("gone")
    (directory / "var-versions").mkdir(), (directory / "var-versions/old").touch()
    sipherd(node, "backup", directory / "monday")
    with closing(sqlite3.connect(files[-1])) as prices:
        prices.executescript("PRAGMA journal_mode=WAL; CREATE TABLE prices AS SELECT 7")
        sipherd(node, "backup", archive)
    left_out = capsys.readouterr().out.rpartition("Left out")[2]
    assert all(f"/{name}: " in left_out for name in ("pipe", "loop", "dangling", "monday", "var", "var-versions"))
    before = {path: Access.of(path) for path in (directory, directory / "data", *files)}
    shutil.rmtree(directory)
    if directory_exists:
        directory.mkdir()
    previous_umask = os.umask(umask)
    try:
        sipherd(node, "restore", archive)
    finally:
        os.umask(previous_umask)
    assert {path: Access.of(path) for path in before} == before
    with closing(sqlite3.connect(files[-1])) as prices:
        assert prices.execute("SELECT * FROM prices").fetchall() == [(7,)]


def test_commands_work_without_the_environment_of_the_service(make_node, tmp_path, capsys):
    secrets = '[webhook]\nurl = "env:UNSET_1"\nsecret = "env:UNSET_2"\n[control]\npassword = "env:UNSET_3"\n'
    node = make_node(SQLITE, secrets)
    node.runtime_dir.mkdir()
    sipherd(node, "db", "create")
    with pytest.raises(SipherdError, match="UNSET_1"):
        sipherd(node, "check")
    node.configure('urls = ["env:UNSET_0", "sqlite:///data.db"]\nmode = "full-sharing-cachedb-cluster"', secrets)
    for command in ("backup", "restore"):
        sipherd(node, command, tmp_path / "backup")
        output = capsys.readouterr().out
        assert all(word in output for word in ("Database 0 is LEFT OUT", "UNSET_1", "UNSET_2", "UNSET_3", "data.db"))
