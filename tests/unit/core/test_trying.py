"""Tests for delayed 100 Trying: sent for slow responses, after forwarding (RFC 3261 §17.2.1)."""

from __future__ import annotations

import weakref
from pathlib import Path
from unittest.mock import Mock

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.stored_requests.request_store import RequestStore
from proxy.shm.location_table import LocationTable
from tests.support.calls.flow import Flow
from tests.support.calls.world import World, address
from workers.udp.request_recovery import RequestRecoveryAfterCrash

ALICE = address("192.0.2.1:5060")
LINE = "INVITE sip:bob@192.0.2.2:5060"


def responses_after(pause: float, directory: Path, final_status: int) -> list[str]:
    """Return the messages sent for an INVITE whose policy sleeps for `pause` seconds."""

    async def route(request: sipherd.Request) -> None:
        await request.sleep(pause)
        if final_status:
            request.reply(final_status)
        else:
            request.relay("sip:bob@192.0.2.2:5060")

    world = World(directory, route)
    world.worker.trying_delay_s = 0.2
    sent = world.deliver(ScriptedPhone("alice", ALICE).request("INVITE", "sip:bob@example.com"), ALICE)
    return [datagram.line for datagram in sent + world.wait(pause + 0.25)]


@pytest.mark.parametrize(
    ("pause", "final_status", "expected"),
    [
        (0.1, 403, ["403 Forbidden"]),
        # without a 100 the caller retransmits, possibly to another worker
        (1.0, 403, ["403 Forbidden"]),
        (3.1, 403, ["403 Forbidden"]),
        (3.3, 403, ["100 Trying", "403 Forbidden"]),
        (0.1, 0, [LINE, "100 Trying"]),  # the INVITE has been forwarded
        (1.0, 0, [LINE, "100 Trying"]),
    ],
)
def test_100_is_delayed_three_seconds_while_policy_waits(tmp_path, pause, final_status, expected):
    assert responses_after(pause, tmp_path, final_status) == expected


def test_100_is_delayed_three_seconds_during_dns_lookup(tmp_path):
    async def route(request: sipherd.Request) -> None:
        request.relay("sip:bob@slow.example")

    world = World(tmp_path, route)
    world.worker.trying_delay_s = 0.2
    queries = []
    world.worker.next_hop_resolver = lambda *arguments: queries.append(arguments)
    sent = world.deliver(ScriptedPhone("alice", ALICE).request("INVITE", "sip:bob@example.com"), ALICE)
    assert len(queries) == 1
    assert sent + world.wait(1.0) == []
    assert [datagram.line for datagram in world.wait(2.5)] == ["100 Trying"]


def test_no_100_after_180(tmp_path):
    world = World(tmp_path)
    world.worker.trying_delay_s = 0.2
    alice, bob = ScriptedPhone("alice", ALICE), ScriptedPhone("bob", address("192.0.2.2:5060"))
    world.deliver(bob.register(), bob.at)
    (invite,) = world.deliver(alice.request("INVITE", "sip:bob@example.com"), ALICE)
    bob.received.append(invite.message)
    assert [datagram.line for datagram in world.deliver(bob.reply(180, "INVITE"), bob.at)] == ["180 Answer"]
    assert world.wait(1) == []


def test_100_is_sent_once_any_branch_is_forwarded(tmp_path):
    async def route(request: sipherd.Request) -> None:
        request.relay([sipherd.Target("sip:bob@slow.example"), sipherd.Target("sip:bob@192.0.2.2:5060")])

    world = World(tmp_path, route)
    world.worker.trying_delay_s, world.is_dns_delayed = 0.2, True
    sent = world.deliver(ScriptedPhone("alice", ALICE).request("INVITE", "sip:bob@example.com"), ALICE)
    assert [datagram.line for datagram in sent + world.wait(0.25)] == [LINE, "100 Trying"]


def test_timer_does_not_keep_a_finished_request_in_memory(tmp_path):
    references = []

    async def route(request: sipherd.Request) -> None:
        request.values["mark"] = mark = set()
        references.append(weakref.ref(mark))
        await request.sleep(0.1)
        request.reply(403)

    world = World(tmp_path, route)
    world.worker.trying_delay_s = 0.2
    world.deliver(ScriptedPhone("alice", ALICE).request("INVITE", "sip:bob@example.com"), ALICE)
    assert [datagram.line for datagram in world.wait(0.15)] == ["403 Forbidden"]
    assert [reference() for reference in references] == [None]


@pytest.mark.parametrize(("next_hop_responds", "seconds"), [(True, 0.25), (False, 3.3)])
def test_100_to_a_reinvite_waits_for_the_next_hop(tmp_path, next_hop_responds, seconds):
    """The sender retransmits meanwhile, so that the re-INVITE survives a failover."""
    flow = Flow(tmp_path)
    flow.run(["registered alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    flow.world.worker.trying_delay_s = 0.2
    flow.run(["dialog alice INVITE", *(["reply bob 100"] if next_hop_responds else [])])
    assert "100 Trying" not in [datagram.line for datagram in flow.world.wait(seconds - 0.15)]
    assert "100 Trying" in [datagram.line for datagram in flow.world.wait(0.15)]


def start_reinvite(directory: Path, table: LocationTable, sender: str, is_anycast: bool = False) -> Flow:
    """Return a call in B2BUA mode, on a node of a cluster, whose re-INVITE has got no response from the next hop."""
    flow = Flow(directory)
    flow.run(["world policy=b2bua dialogs=99 sharing_tag=vip"])
    flow.run(["registered alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    worker = flow.world.worker
    worker.trying_delay_s, worker.features[RequestStore] = 0.2, RequestStore(worker, table, 1)
    worker.send_to_anycast_peers = Mock() if is_anycast else None
    flow.run([f"dialog {sender} INVITE"])
    return flow


@pytest.fixture
def table(tmp_path):
    return LocationTable.create(str(tmp_path / "waking.table"), 4)


@pytest.mark.parametrize("status", [200, 488])
@pytest.mark.parametrize(("sender", "receiver"), [("alice", "bob"), ("bob", "alice")])
def test_b2bua_sends_100_to_a_reinvite_at_once_and_stores_it_until_it_ends(tmp_path, table, sender, receiver, status):
    flow = start_reinvite(tmp_path, table, sender)
    assert "100 Trying" in [datagram.line for datagram in flow.world.wait(0.0)]
    (row,) = (store := flow.world.worker.features[RequestStore]).list_stored_requests()
    assert row.raw_message == flow.phones[sender].last_sent("INVITE")
    flow.run([f"reply {receiver} {status}", "wait 0.01"])
    assert not store.list_stored_requests()


@pytest.mark.parametrize(("sender", "receiver"), [("alice", "bob"), ("bob", "alice")])
def test_stored_reinvite_is_resumed_once_as_a_retransmission(tmp_path, table, sender, receiver):
    flow = start_reinvite(tmp_path, table, sender)
    flow.world.wait(0.0)
    flow.world.start_worker()
    store = flow.world.worker.features[RequestStore] = RequestStore(flow.world.worker, table, 2)
    context = Mock(listener_ids_by_draining_worker=(), **{"tables.cluster_state": None})
    (row,) = store.list_stored_requests()
    RequestRecoveryAfterCrash(context, flow.world.core, store)._resume(row)
    (repeated,) = [each.message for each in flow.world.wait(0.0) if each.message.is_request]
    first = flow.phones[receiver].last("INVITE")
    assert (repeated.branch, repeated.cseq, repeated.call_id) == (first.branch, first.cseq, first.call_id)
    assert not store.list_stored_requests()


def test_anycast_b2bua_relies_on_the_retransmissions_of_a_reinvite(tmp_path, table):
    flow = start_reinvite(tmp_path, table, "alice", is_anycast=True)
    assert "100 Trying" not in [datagram.line for datagram in flow.world.wait(0.0)]
    assert "100 Trying" in [datagram.line for datagram in flow.world.wait(3.3)]
