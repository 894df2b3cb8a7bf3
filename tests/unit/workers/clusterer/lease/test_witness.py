"""The witness's script and its failures, on a real Redis server."""

import shutil
import signal
from contextlib import closing

import pytest

from loadtests.nodes.servers import wait_for, wait_until
from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, WitnessRequest
from tests.support.storage.redis_fixture import redis_server  # noqa: F401
from workers.clusterer.lease.witness import WitnessClient

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
KEY = "sipherd:lease:vip"


def ask(client, request):
    client.send({KEY: request})
    return wait_for(lambda: client.take_response(KEY))


def test_only_the_owner_changes_the_key(redis_server, monkeypatch):  # noqa: F811
    monkeypatch.setattr("workers.clusterer.lease.witness.WITNESS_KEY_TTL_MS", 60_000)  # the test may be slow
    url = redis_server.database_url()
    with closing(WitnessClient(url, 1)) as first, closing(WitnessClient(url, 2)) as second:
        steps = [
            (second, WitnessRequest.READ, 0, False),
            (first, WitnessRequest.HOLD, 1, False),
            (second, WitnessRequest.HOLD, 1, False),
            (second, WitnessRequest.RELEASE, 1, False),
            (second, WitnessRequest.CHALLENGE, 1, False),
            (first, WitnessRequest.HOLD, 1, True),
            (first, WitnessRequest.RELEASE, 0, True),
            (second, WitnessRequest.HOLD, 2, False),
        ]
        for client, request, owner, is_challenged in steps:
            response = ask(client, request)
            assert (response.owner, response.is_challenged) == (owner, is_challenged), request


def test_key_expires_without_renewal(redis_server):  # noqa: F811
    with closing(WitnessClient(redis_server.database_url(), 1)) as client:
        assert 0 < ask(client, WitnessRequest.HOLD).ttl_ms <= WITNESS_KEY_TTL_MS
        assert wait_until(lambda: ask(client, WitnessRequest.READ).owner == 0)


@pytest.mark.parametrize(
    ("fault", "is_refusing"),
    [
        (lambda server: server.stop(), True),
        (lambda server: server.run_admin_command("REPLICAOF", "127.0.0.1", "1"), True),
        (lambda server: server.run_admin_command("CONFIG", "SET", "requirepass", "changed"), True),
        (lambda server: server.signal(signal.SIGSTOP), False),
    ],
    ids=["stopped", "read-only", "wrong password", "silent"],
)
def test_silent_witness_differs_from_one_that_gives_no_votes(redis_server, fault, is_refusing):  # noqa: F811
    fault(redis_server)
    with closing(WitnessClient(redis_server.database_url(), 1)) as client:
        client.send({KEY: WitnessRequest.HOLD})
        assert wait_until(lambda: client.error, 10)
        assert (client.is_refusing, client.take_response(KEY)) == (is_refusing, None)
