"""Tests for delayed 100 Trying: sent for slow responses, after forwarding (RFC 3261 §17.2.1)."""

from __future__ import annotations

import weakref
from pathlib import Path

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from tests.support.calls.flow import Flow
from tests.support.calls.world import World, address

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


@pytest.mark.parametrize("is_in_cluster", [False, True])
def test_b2bua_sends_100_to_a_reinvite_at_once_unless_a_peer_could_use_its_retransmission(tmp_path, is_in_cluster):
    flow = Flow(tmp_path)
    flow.run(["world policy=b2bua dialogs=99" + " sharing_tag=vip" * is_in_cluster])
    flow.run(["registered alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    flow.world.worker.trying_delay_s = 0.2
    flow.run(["dialog alice INVITE"])
    assert ("100 Trying" in [datagram.line for datagram in flow.world.wait(0.0)]) != is_in_cluster
    assert ("100 Trying" in [datagram.line for datagram in flow.world.wait(3.3)]) == is_in_cluster
