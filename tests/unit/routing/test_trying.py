"""A 100 comes where an answer takes long, once the INVITE has gone on (RFC 3261 §17.2.1)."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.api.request import Request
from proxy.registrar.lookup import target_for
from tests.scenarios.telephone import Telephone
from tests.scenarios.world import World, address

ALICE = address("192.0.2.1:5060")
LINE = "INVITE sip:bob@192.0.2.2:5060"


def answers_after(pause: float, folder: Path, then: int) -> list[str]:
    """What is sent because of a call about which the policy thinks for so many seconds."""

    async def on_request(request: Request) -> None:
        await request.sleep(pause)
        if then:
            request.reply(then)
        else:
            request.relay([target_for(b"sip:bob@192.0.2.2:5060")])

    world = World(folder, on_request)
    world.worker.trying_after = 0.2
    sent = world.deliver(Telephone("alice", ALICE).request("INVITE", "sip:bob@example.com"), ALICE)
    return [one.line for one in sent + world.wait(pause + 0.25)]


@pytest.mark.parametrize(
    ("pause", "then", "heard"),
    [
        (0.1, 403, ["403 Forbidden"]),
        (1.0, 403, ["403 Forbidden"]),  # who hears nothing asks again, if need be another worker
        (3.1, 403, ["403 Forbidden"]),
        (3.3, 403, ["100 Trying", "403 Forbidden"]),
        (0.1, 0, [LINE, "100 Trying"]),  # it has gone on
        (1.0, 0, [LINE, "100 Trying"]),
    ],
)
def test_who_waits_for_a_policy_is_told_after_three_seconds(tmp_path, pause, then, heard):
    assert answers_after(pause, tmp_path, then) == heard


def test_nor_while_a_name_server_thinks(tmp_path):
    async def on_request(request: Request) -> None:
        request.relay([target_for(b"sip:bob@slow.example")])

    world = World(tmp_path, on_request)
    world.worker.trying_after = 0.2
    asked = []
    world.worker.resolve = lambda *question: asked.append(question)
    sent = world.deliver(Telephone("alice", ALICE).request("INVITE", "sip:bob@example.com"), ALICE)
    assert len(asked) == 1
    assert sent + world.wait(1.0) == []
    assert [one.line for one in world.wait(2.5)] == ["100 Trying"]


def test_who_hears_it_ring_needs_no_100(tmp_path):
    world = World(tmp_path)
    world.worker.trying_after = 0.2
    alice, bob = Telephone("alice", ALICE), Telephone("bob", address("192.0.2.2:5060"))
    world.deliver(bob.register(), bob.at)
    (invite,) = world.deliver(alice.request("INVITE", "sip:bob@example.com"), ALICE)
    bob.received.append(invite.message)
    assert [one.line for one in world.deliver(bob.reply(180, "INVITE"), bob.at)] == ["180 Answer"]
    assert world.wait(1) == []


def test_it_has_gone_on_when_any_of_its_branches_has(tmp_path):
    async def on_request(request: Request) -> None:
        request.relay([target_for(b"sip:bob@slow.example"), target_for(b"sip:bob@192.0.2.2:5060")])

    world = World(tmp_path, on_request)
    world.worker.trying_after, world.dns_waits = 0.2, True
    sent = world.deliver(Telephone("alice", ALICE).request("INVITE", "sip:bob@example.com"), ALICE)
    assert [one.line for one in sent + world.wait(0.25)] == [LINE, "100 Trying"]
