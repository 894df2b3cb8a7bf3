"""A stopping node responds 503 only if the sender has another address to try."""

from contextlib import ExitStack
from types import SimpleNamespace

import orjson
import pytest

from proxy.shm.worker_table import WorkerCommand
from tests.support.workers.udp_worker import Harness
from workers.udp import lifecycle
from workers.udp.shutdown import must_senders_fail_over

SITES = {"192.0.2.1:5060": (1, 2), "192.0.2.3:5060": (3,)}


@pytest.mark.parametrize(
    ("homes", "anycast", "running", "expected"),
    [
        ({}, False, {2}, False),
        (SITES, False, {2, 3}, False),
        (SITES, False, {3}, True),
        (SITES, False, set(), False),
        (SITES, True, {3}, False),
    ],
)
def test_senders_fail_over_only_to_a_running_peer_with_another_address(homes, anycast, running, expected):
    peers = [{"node_id": node, "next_hop": node * (node in running)} for node in (2, 3)]
    status = SimpleNamespace(read=lambda: orjson.dumps({"clusters": [{"status": {"peers": peers}}]}))
    cluster = SimpleNamespace(anycast=anycast, clusters=[SimpleNamespace(homes=homes)])
    config = SimpleNamespace(node=SimpleNamespace(id=1), cluster=cluster)
    context = SimpleNamespace(config=config, tables=SimpleNamespace(cluster_status=status))
    assert must_senders_fail_over(context) is expected


def test_rejection_at_shutdown_has_retry_after_and_its_own_cause(context, lines, monkeypatch):
    monkeypatch.setattr(lifecycle, "must_senders_fail_over", lambda _: True)
    with ExitStack() as stack:
        harness = Harness(context, stack)
        harness.worker_table.set_stopping()
        harness.command(WorkerCommand.REJECT_NEW_REQUESTS)
        (response,) = harness.send()
        statistics = harness.statistics()
    assert response.status == 503
    assert 5 <= int(response.named(b"Retry-After")[0]) <= 15
    assert statistics["sipherd:refused_stopping"] == statistics["sipherd:refusals_shutdown"] == 1
    assert "cause=shutdown" in "".join(lines)
