"""Tests for which requests are stored so that another worker can resume them."""

from __future__ import annotations

import os

import pytest

from proxy.features.dialog_tracking.failover.takeover import resume_stored_request
from proxy.features.stored_requests.request_store import (
    ROWS_PER_SCAN_BATCH,
    RequestStore,
    StoredRequest,
    make_stored_request_key,
)
from proxy.registrar.binding import decode_bindings
from proxy.registrar.expire import expiry_cutoffs_without_cluster
from proxy.shm.location_table import LocationTable
from proxy.sip.address import address_from_sockaddr
from proxy.sip.message import parse
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import forwarding_state_of, request

POLICY = '''"""A time limit for phones, another way for those who are busy."""
import sipherd

@sipherd.on_every_request
async def route(request: sipherd.Request) -> None:
    if request.uri.user == "desk":
        request.relay(request.lookup(), timeout=20)
        return
    outcome = await request.relay(request.lookup(), timeout=20)
    if outcome.status == 486:
        await request.relay(request.lookup("sip:desk@example.com"), timeout=20)
'''


@pytest.fixture
def kit(tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    listeners = ("192.0.2.100:5060", "192.0.2.100:5070")
    kit = PolicyKit(tmp_path / "policy.py", domains=["example.com"], listeners=listeners)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    kit.register("sip:desk@example.com", "sip:desk@192.0.2.3:5060")
    table = LocationTable.create(str(tmp_path / "waking.table"), 4)
    worker = kit.world.worker
    worker.features[RequestStore] = RequestStore(worker, table, os.getpid())
    return kit


def test_resumed_call_keeps_the_deadline_of_its_ring_timeout(kit):
    kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], 180)
    kit.advance(12)
    (row,) = kit.world.worker.features[RequestStore].list_stored_requests()
    kit.world.start_worker()
    source = address_from_sockaddr(row.source_sockaddr)
    resume_stored_request(kit.world.core, parse(row.raw_message), source, row.listener, row.expires_at)
    kit.answer(kit.advance(0)[-1], 180)
    assert not kit.advance(7.9)
    assert kit.advance(0.2)[0].message.method == "CANCEL"


@pytest.mark.parametrize("status", [200, 404])
def test_call_is_stored_after_one_second_until_final_response(kit, status):
    _, invite = kit.request("INVITE", "sip:bob@example.com", listener=1)
    kit.answer(invite, 180)
    assert not kit.world.worker.features[RequestStore].list_stored_requests()
    kit.advance(1.1)
    (row,) = kit.world.worker.features[RequestStore].list_stored_requests()
    assert row.raw_message.startswith(b"INVITE sip:bob@example.com ")
    assert (row.expires_at, row.listener) == (kit.world.worker.wall + 19, 1)
    kit.answer(invite, status)
    assert not kit.world.worker.features[RequestStore].list_stored_requests()


def test_rerouted_call_is_stored_again(kit):
    _, invite = kit.request("INVITE", "sip:bob@example.com")
    kit.advance(1.1)
    (_, elsewhere) = kit.answer(invite, 486)
    assert not kit.world.worker.features[RequestStore].list_stored_requests()
    kit.advance(1.1)
    assert len(kit.world.worker.features[RequestStore].list_stored_requests()) == 1
    kit.hang_up()
    kit.answer(elsewhere, 487)
    assert not kit.world.worker.features[RequestStore].list_stored_requests()


@pytest.mark.parametrize(
    ("method", "user", "tag"), [("MESSAGE", "bob", ""), ("INVITE", "bob", ";tag=within"), ("INVITE", "desk", "")]
)
def test_only_initial_invite_with_waiting_policy_is_stored(kit, method, user, tag):
    kit.receive(
        f"""
        {method} sip:{user}@example.com SIP/2.0
        Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK1
        From: <sip:alice@example.com>;tag=1
        To: <sip:{user}@example.com>{tag}
        Call-ID: one
        CSeq: 1 {method}
        """
    )
    assert kit.world.layer.client_transactions.list_by_method(method)
    kit.advance(1.1)
    assert not kit.world.worker.features[RequestStore].list_stored_requests()


def test_finished_requests_are_swept_from_table(kit):
    worker = kit.world.worker
    for answered in (True, False):
        _, invite = kit.request("INVITE", "sip:bob@example.com")
        kit.advance(1.1)
        if answered:
            kit.answer(invite, 200)
    assert len(worker.features[RequestStore].shared_request_table.scan(0, 1_000)[0]) == 2
    worker.features[RequestStore].delete_expired_requests(expiry_cutoffs_without_cluster(1, worker.wall + 1))
    assert len(worker.features[RequestStore].shared_request_table.scan(0, 1_000)[0]) == 1
    assert len(worker.features[RequestStore].list_stored_requests()) == 1
    # no timer has fired, as if the worker had crashed
    worker.set_time(worker.now, worker.wall_ms + 20_000)
    assert worker.features[RequestStore].list_stored_requests() == []


def test_row_version_increases_with_each_change(kit):
    """The higher version wins, in whatever order other nodes receive the changes."""
    worker, seen = kit.world.worker, []
    _, invite = kit.request("INVITE", "sip:bob@example.com")
    kit.advance(1.1)
    ((key, payload),) = worker.features[RequestStore].shared_request_table.scan(0, 1_000)[0]
    seen.append(decode_bindings(payload)[0])
    kit.answer(invite, 200)
    seen.append(decode_bindings(worker.features[RequestStore].shared_request_table.read_with_cas_token(key)[0])[0])
    assert 0 < seen[0].replication_version < seen[1].replication_version
    assert seen[0].origin_node == seen[1].origin_node == worker.registrar.rules.node
    worker.features[RequestStore].remove(b"never kept")
    assert len(worker.features[RequestStore].shared_request_table.scan(0, 1_000)[0]) == 1


def test_more_rows_than_one_scan_are_all_listed_and_swept(kit, tmp_path):
    worker, forwarding = kit.world.worker, forwarding_state_of(kit.world, request())
    request_store = RequestStore(worker, LocationTable.create(str(tmp_path / "many"), 2_000), 77)
    for number in range(ROWS_PER_SCAN_BATCH + 1):
        assert request_store.store(b"%d" % number, forwarding, worker.wall + 1)
    row = StoredRequest(worker.wall + 1, 1, 77, 0, forwarding.source.sockaddr, forwarding.message.data)
    assert request_store.list_stored_requests() == [row] * (ROWS_PER_SCAN_BATCH + 1)
    request_store.delete_expired_requests(expiry_cutoffs_without_cluster(1, worker.wall + 2))
    assert request_store.list_stored_requests() == []


def test_each_request_and_phone_has_its_own_key():
    data = request().data
    others = [data.replace(*edit) for edit in ((b"bKa", b"bKb"), (b"c1", b"c2"), (b"=a", b"=b"))]
    keys = [make_stored_request_key(parse(variant), phone) for variant in (data, *others) for phone in (b"", b"token")]
    assert len({*keys}) == 8
