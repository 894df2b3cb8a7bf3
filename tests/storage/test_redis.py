"""Registrations in real Redis servers, including replica promotion and unusable servers."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from loadtests.databases.redis_server import PASSWORD, RedisServer
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from proxy.errors import SipherdError
from tests.storage.conftest import MakeNode
from tests.support.servers.subscribers import add_user
from tests.support.storage.sharing import LOG
from workers.control.health import HealthStatus, check_health
from workers.storage.redis_store import Store
from workers.storage.setup import check_database, create_tables

MakeNodes = Callable[..., list[StorageNode]]
WAIT_TIMEOUT_S = 60.0
SENTINEL = """port {port}
bind 127.0.0.1
sentinel monitor phones 127.0.0.1 {master} 1
sentinel auth-pass phones "{password}"
sentinel down-after-milliseconds phones 500
sentinel failover-timeout phones 5000
"""


@pytest.fixture
def replica(redis_server: RedisServer, tmp_path: Path) -> Iterator[RedisServer]:
    source = f"127.0.0.1 {redis_server.port}"
    server = RedisServer(tmp_path / "replica", "--replicaof", *source.split())
    try:
        server.start()
        wait_for(lambda: server.run_admin_command("ROLE")[3] == b"connected")
        yield server
    finally:
        server.stop()


@pytest.fixture
def sentinel(redis_server: RedisServer, tmp_path: Path) -> Iterator[None]:
    """A Redis Sentinel that promotes the replica when the primary fails."""
    file = tmp_path / "sentinel.conf"
    port = find_free_port()
    file.write_text(SENTINEL.format(port=port, master=redis_server.port, password=PASSWORD))
    process = subprocess.Popen(["redis-server", str(file), "--sentinel"], stdout=subprocess.DEVNULL)
    ask = ["redis-cli", "-p", str(port), "SENTINEL", "REPLICAS", "phones"]
    try:
        wait_for(lambda: b"slave" in subprocess.run(ask, capture_output=True).stdout, WAIT_TIMEOUT_S)
        yield
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def make_nodes(make_node: MakeNode) -> MakeNodes:
    """A factory of two nodes that use the given databases."""

    def make(*urls: str, more: str = "") -> list[StorageNode]:
        nodes = []
        for number in (1, 2):
            node = make_node(f"urls = {json.dumps(urls)}", more)
            node.config_path.write_text(node.config_path.read_text().replace("[node]", f"[node]\nid = {number}"))
            nodes.append(node.start())
        return nodes

    return make


def database(node: StorageNode, index: int = 0) -> dict[str, object]:
    return dict(node.ctl("db_status")["databases"][index])


def all_have_binding(nodes: list[StorageNode], users: set[str]) -> bool:
    return all(node.is_registered(user) for node in nodes for user in users)


@pytest.mark.parametrize("promoted_by", ["operator", "sentinel"])
def test_promoted_replica_takes_over(promoted_by, request, redis_server, replica, make_nodes, make_phone):
    nodes = make_nodes(redis_server.database_url(), replica.database_url())
    phones = [make_phone(node) for node in nodes]
    assert [phone.try_register(f"before{at}") for at, phone in enumerate(phones)] == [200, 200]
    wait_for(lambda: all_have_binding(nodes, {"before0", "before1"}))
    wait_for(lambda: set(replica.registered_cseq_by_user()) == {"before0", "before1"})
    if promoted_by == "sentinel":
        request.getfixturevalue("sentinel")
    redis_server.signal(signal.SIGKILL)
    if promoted_by == "operator":
        wait_for(lambda: "read-only replica" in str(database(nodes[0], 1)["error"]))
        assert phones[0].try_register("before0", cseq=2) == 503
        replica.run_admin_command("REPLICAOF", "NO", "ONE")
    wait_for(lambda: all(database(node, 1)["in_use"] for node in nodes), WAIT_TIMEOUT_S)
    assert phones[1].try_register("after") == 200
    wait_for(lambda: all_have_binding(nodes, {"before0", "before1", "after"}))
    assert set(replica.registered_cseq_by_user()) == {"before0", "before1", "after"}
    if promoted_by == "operator":  # the operator has also restarted the old primary by mistake
        redis_server.start()
        nodes[0].stop()
        nodes[0].start()
        wait_for(lambda: [database(nodes[0], at)["in_use"] for at in (0, 1)] == [False, True])
        assert phones[0].try_register("later") == 200
        assert "later" in replica.registered_cseq_by_user()
        assert database(nodes[1], 1)["in_use"]


def test_bindings_are_rewritten_after_redis_loses_data(redis_server, make_nodes, make_phone):
    nodes = make_nodes(redis_server.database_url())
    for at, node in enumerate(nodes):
        assert make_phone(node).try_register(f"u{at}") == 200
    redis_server.run_admin_command("FLUSHALL")
    redis_server.signal(signal.SIGKILL)
    redis_server.start()
    wait_for(lambda: set(redis_server.registered_cseq_by_user()) == {"u0", "u1"})


def test_redis_key_expires_with_the_binding(redis_server, make_nodes, make_phone):
    phone = make_phone(make_nodes(redis_server.database_url())[0])
    assert phone.try_register("alice", expires=600) == 200
    assert 600 < redis_server.run_admin_command("TTL", "sipherd:location:alice@example.com") <= 660


def test_redis_and_sql_can_be_used_together(redis_server, make_nodes, make_phone, tmp_path):
    """Registrations are only in Redis; subscribers and everything else are in SQL."""
    url = f"sqlite:///{tmp_path}/users.db"
    create_tables(url)
    add_user(url, "alice", "example.com", "example.com", "secret")
    nodes = make_nodes(redis_server.database_url(), url, more="[auth]\nenabled = true")
    assert make_phone(nodes[0]).try_register("alice") == 401
    assert [database(nodes[0], at)["in_use"] for at in (0, 1)] == [True, True]
    redis_server.signal(signal.SIGKILL)
    nodes[0].kill()
    (nodes[0].directory / "var" / "location.table").unlink()
    nodes[0].start()
    wait_for(lambda: check_health(nodes[0].directory / "var").status is HealthStatus.NOT_SYNCED)
    assert make_phone(nodes[0]).try_register("alice") == 401


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    """A file with a certificate for 127.0.0.1, and its key."""
    file = tmp_path / "certificate.pem"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=127.0.0.1 -addext"
    files = ["subjectAltName=IP:127.0.0.1", "-keyout", str(file), "-out", str(file) + ".only"]
    subprocess.run([*command.split(), *files], check=True, capture_output=True)
    file.write_text(file.read_text() + Path(f"{file}.only").read_text())
    return file


def test_redis_over_tls(certificate, make_nodes, make_phone, tmp_path):
    files = ("--tls-cert-file", "--tls-key-file", "--tls-ca-cert-file")
    options = [word for name in files for word in (name, str(certificate))]
    port = find_free_port()
    server = RedisServer(tmp_path / "tls", "--tls-port", str(port), "--tls-auth-clients", "no", *options)
    try:
        server.start()
        url = server.database_url().replace("redis://", "rediss://").replace(f":{server.port}/", f":{port}/")
        with pytest.raises(SipherdError, match="certificate verify failed"):
            check_database(url)
        with pytest.raises(SipherdError, match="Hostname mismatch"):
            check_database(f"{url.replace('127.0.0.1', 'localhost')}?ssl_ca_certs={certificate}")
        nodes = make_nodes(f"{url}?ssl_ca_certs=../certificate.pem")
        assert make_phone(nodes[0]).try_register("alice") == 200
        assert set(server.registered_cseq_by_user()) == {"alice"}
    finally:
        server.stop()


def test_change_stream_reports_whether_it_is_complete(redis_server):
    store = Store(redis_server.database_url(), LOG)
    assert (store.run_operation(store.last_write_time), store.run_operation(store.read_change_feed, "0-0")) == (
        0,
        ({}, "0-0", True),
    )
    for position, aor in (("7-0", "a"), ("8-0", "b"), ("9-1", "c")):
        redis_server.run_admin_command("XADD", "sipherd:changes", position, aor, "version")
    assert (store.last_write_time(), store.change_feed_end_position()) == (9, "9-1")
    assert store.read_change_feed("7-0") == ({b"b": b"version", b"c": b"version"}, "9-1", True)
    redis_server.run_admin_command("XDEL", "sipherd:changes", "7-0")
    assert not store.read_change_feed("7-0").has_no_gaps, "other entries may have been deleted too"
    store.close()


def test_unusable_redis_server_gives_clear_error(redis_server, replica):
    url = redis_server.database_url()
    assert check_database(url) == []
    redis_server.run_admin_command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    (sentence,) = check_database(url)
    assert "maxmemory-policy is allkeys-lru" in sentence
    for wrong, message in (
        (replica.database_url(), f"read-only replica of 127.0.0.1:{redis_server.port}"),
        (f"redis://:wrong@127.0.0.1:{redis_server.port}/0", "invalid username-password pair"),
        (f"redis://127.0.0.1:{redis_server.port}/0", "Authentication required"),
        (redis_server.database_url(99), "out of range"),
        (f"redis://127.0.0.1:{find_free_port()}/0", "Connection refused"),
    ):
        with pytest.raises(SipherdError, match=message):
            check_database(wrong)
