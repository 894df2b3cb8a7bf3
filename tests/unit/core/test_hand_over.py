"""Tests that a request needing state is handed to the worker that owns its Call-ID."""

from __future__ import annotations

from typing import Any

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.lookups.http_lookup import HttpLookupClient
from proxy.features.lookups.sql_query import PolicySqlClient
from proxy.features.policy_tools.services import PolicyServices
from sipherd.testing.configured import LazyKeyValueTables
from tests.support.calls.world import World, address

ALICE = address("192.0.2.1:5060")
LISTENERS = ("192.0.2.100:5060", "192.0.2.100:5070")


class FakeHandOver:
    """A fake `hand_over` that records requests; `owns` says whether another worker owns them."""

    def __init__(self, world: World, owns: bool = True) -> None:
        self.owns = owns
        self.requests: list[tuple[int, bytes, bytes]] = []
        world.worker.hand_over_to_call_id_owner = self

    def __call__(self, listener: int, sockaddr: bytes, data: bytes) -> bool:
        self.requests.append((listener, sockaddr, data))
        return self.owns


@pytest.fixture
def alice() -> ScriptedPhone:
    return ScriptedPhone("alice", ALICE)


async def relay_and_reply(request: Any) -> None:
    """Relay, then reply. The reply must not be sent if the request was handed over."""
    try:
        outcome = await request.relay()
    except Exception:  # noqa: BLE001 - a careless policy
        outcome = None
    request.reply(404 if outcome is None else 403)


async def wait_and_reply(request: Any) -> None:
    await request.sleep(1)
    request.reply(200)


async def send_and_reply(request: Any) -> None:
    await request.send_request("OPTIONS", "sip:192.0.2.8")
    request.reply(200)


async def change_and_reply(request: Any) -> None:
    await request.sql_execute("DELETE FROM calls")
    request.reply(200)


async def post_and_reply(request: Any) -> None:
    await request.http_post("http://127.0.0.1/", "{}")
    request.reply(200)


async def post_nothing(request: Any) -> None:
    await request.http_post("http://127.0.0.1/", "")


async def count_and_reply(request: Any) -> None:
    request.table("seen").increment("requests")
    request.reply(200)


@pytest.mark.parametrize(
    "policy",
    [relay_and_reply, wait_and_reply, send_and_reply, change_and_reply, post_and_reply, post_nothing, count_and_reply],
)
@pytest.mark.parametrize("uri", ["REGISTER sip:192.0.2.7", "OPTIONS sip:192.0.2.7"])
def test_handed_over_request_has_no_local_effects(tmp_path, alice, policy, uri):
    world, changed = World(tmp_path, policy=policy, listeners=LISTENERS), []
    world.worker.features[PolicySqlClient] = PolicySqlClient(
        lambda *query: changed.append(query), world.counters, world.worker.log
    )
    world.worker.features[HttpLookupClient] = HttpLookupClient(
        0, 0, changed.append, world.worker.pending_policy_operations, world.counters, world.worker.log
    )
    tables = world.worker.features[PolicyServices].tables = LazyKeyValueTables(world.worker, tmp_path)
    elsewhere = FakeHandOver(world)
    data = alice.request(*uri.split())
    assert world.deliver(data, ALICE, 1) == []
    assert elsewhere.requests == [(1, ALICE.sockaddr, data)]
    assert (world.transaction_and_timer_counts()[:2], changed, tables["seen"].get("requests")) == ((0, 0), [], None)
    assert world.wait(40) == []
    assert not [event for event in world.log.events if event[0] == "error"]


def test_owner_processes_request_itself(tmp_path, alice):
    world = World(tmp_path, policy=relay_and_reply)
    elsewhere = FakeHandOver(world, owns=False)
    sent = world.deliver(alice.request("OPTIONS", "sip:192.0.2.7"), ALICE)
    assert [datagram.message.method for datagram in sent] == ["OPTIONS"]
    assert len(elsewhere.requests) == 1


def test_request_with_immediate_response_is_not_handed_over(tmp_path, alice):
    world = World(tmp_path)
    elsewhere = FakeHandOver(world)
    sent = world.deliver(alice.request("OPTIONS", "sip:example.com"), ALICE)
    assert [datagram.message.status for datagram in sent] == [200]
    assert elsewhere.requests == []


def test_invite_is_not_handed_over_again(tmp_path, alice):
    world = World(tmp_path, policy=relay_and_reply)
    elsewhere = FakeHandOver(world)
    assert world.deliver(alice.request("INVITE", "sip:bob@192.0.2.7"), ALICE)
    assert elsewhere.requests == []
