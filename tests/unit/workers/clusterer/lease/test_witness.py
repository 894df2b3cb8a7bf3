"""The witness's script and its failures, on a real Redis server."""

import re
import shutil
import signal
from contextlib import ExitStack, closing

import pytest

from loadtests.databases.redis_server import RedisServer
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import PROJECT_ROOT, wait_for, wait_until
from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, WitnessRequest
from tests.support.storage.redis_fixture import redis_server  # noqa: F401
from workers.clusterer.lease.witness import WitnessClient

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
KEY = "sipherd:lease:vip"


def ask(client, request):
    def exchange():
        if (response := client.take_response(KEY)) is None and client.error:
            client.send({KEY: request})
        return response

    client.send({KEY: request})
    return wait_for(exchange)


@pytest.mark.slow
def test_only_the_owner_changes_the_key(redis_server, monkeypatch):  # noqa: F811
    monkeypatch.setattr("workers.clusterer.lease.witness.WITNESS_KEY_TTL_MS", 60_000)  # the test may be slow
    url = redis_server.database_url()
    with closing(WitnessClient(url, 1)) as first, closing(WitnessClient(url, 2)) as second:
        steps = [
            (second, WitnessRequest.READ, 0),
            (first, WitnessRequest.HOLD, 1),
            (second, WitnessRequest.HOLD, 1),
            (second, WitnessRequest.RELEASE, 1),
            (first, WitnessRequest.RELEASE, 0),
            (second, WitnessRequest.HOLD, 2),
        ]
        for client, request, owner in steps:
            assert ask(client, request).owner == owner, request
        assert str(first.address) == "127.0.0.1"


@pytest.mark.slow
def test_key_expires_without_renewal(redis_server):  # noqa: F811
    with closing(WitnessClient(redis_server.database_url(), 1)) as client:
        assert 0 < ask(client, WitnessRequest.HOLD).ttl_ms <= WITNESS_KEY_TTL_MS
        assert wait_until(lambda: ask(client, WitnessRequest.READ).owner == 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        lambda server: server.stop(),
        lambda server: server.run_admin_command("REPLICAOF", "127.0.0.1", "1"),
        lambda server: server.run_admin_command("CONFIG", "SET", "requirepass", "changed"),
        lambda server: server.signal(signal.SIGSTOP),
    ],
    ids=["stopped", "read-only", "wrong password", "silent"],
)
def test_witness_that_fails_gives_an_error_and_no_response(redis_server, fault):  # noqa: F811
    fault(redis_server)
    with closing(WitnessClient(redis_server.database_url(), 1)) as client:
        client.send({KEY: WitnessRequest.HOLD})
        assert wait_until(lambda: client.error, 10)
        assert client.take_response(KEY) is None


@pytest.mark.slow
def test_user_of_the_manual_has_the_permissions_that_it_needs(redis_server):  # noqa: F811
    (rules,) = re.findall(r"(?m)^ *user (sipherd on .*)", (PROJECT_ROOT / "docs/ha-virtual-ip.md").read_text())
    redis_server.run_admin_command("ACL", "SETUSER", *rules.split())
    password = re.search(r">(\S+)", rules)[1]
    with closing(WitnessClient(f"redis://sipherd:{password}@127.0.0.1:{redis_server.port}", 1)) as client:
        assert [ask(client, each).owner for each in (WitnessRequest.HOLD, WitnessRequest.RELEASE)] == [1, 0]


@pytest.mark.slow
def test_server_in_cluster_mode_redirects_to_the_one_with_the_key(tmp_path):
    with ExitStack() as stack:
        servers = []
        for name in ("empty", "full"):
            options = "--cluster-enabled", "yes", "--cluster-port", str(bus_port := find_free_port())
            servers.append(server := RedisServer(tmp_path / name, *options))
            server.start()
            stack.callback(server.stop)
        empty, full = servers
        full.run_admin_command("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
        empty.run_admin_command("CLUSTER", "MEET", "127.0.0.1", str(full.port), str(bus_port))
        client = stack.enter_context(closing(WitnessClient(empty.database_url(), 1)))
        assert ask(client, WitnessRequest.HOLD).owner == 1
