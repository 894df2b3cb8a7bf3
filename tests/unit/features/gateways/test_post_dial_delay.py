"""Tests for `ringing_within` and `next_after_183`: failover on excessive post-dial delay."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from proxy.features.gateways.failover import Gateways
from proxy.gateways.gateway import Gateway
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import with_policy
from tests.support.features.gateway_calls import challenge

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    way = await request.relay_to("carriers"{options})
    taken = way.gateway.name if way.gateway else "nobody"
    request.log("way", level="debug", status=way.status, taken=taken)
"""
NUMBER = "sip:+4930@example.com"
NORTH, SOUTH = "192.0.2.50:5060", "192.0.2.51:5060"


def kit_of(directory: Path, options: str = "", **settings: Any) -> PolicyKit:
    script = directory / "routing.py"
    script.write_text(POLICY.replace("{options}", options))
    carriers = {name: {"uri": f"sip:192.0.2.5{at}"} for at, name in enumerate(("north", "south"))}
    group = {"order": "listed", "ringing_within": 6, "members": carriers, **settings}
    return PolicyKit(script, gateways={"carriers": group})


def call(kit: PolicyKit, number: str = NUMBER) -> Sent:
    return kit.request("INVITE", number)[-1]


def sent_requests(sent: list[Sent]) -> list[tuple[str, str]]:
    return [(datagram.to.hostport.decode(), datagram.line.split()[0]) for datagram in sent]


@pytest.mark.parametrize("options", ["", ", response_timeout=20"])
def test_call_that_does_not_ring_in_time_fails_over(tmp_path: Path, options: str) -> None:
    kit = kit_of(tmp_path, options)
    invite = call(kit)
    kit.answer(invite, 100)
    assert sent_requests(kit.advance(5.8)) == []
    sent = kit.advance(0.4)
    assert sent_requests(sent) == [(NORTH, "CANCEL"), (SOUTH, "INVITE")]
    kit.answer(invite, 487)
    kit.answer(sent[-1], 200)
    assert "'taken': 'south'" in kit.log[-1]


def test_ringing_call_does_not_fail_over(tmp_path: Path) -> None:
    kit = kit_of(tmp_path)
    invite = call(kit)
    kit.answer(invite, 180)
    assert sent_requests(kit.advance(60)) == []
    kit.answer(invite, 200)
    assert "'taken': 'north'" in kit.log[-1]


@pytest.mark.parametrize("says_nothing", [False, True])
def test_183_counts_as_ringing_unless_next_after_183(tmp_path: Path, says_nothing: bool) -> None:
    kit = kit_of(tmp_path, next_after_183=says_nothing)
    kit.answer(call(kit), 183)
    went_on = [(NORTH, "CANCEL"), (SOUTH, "INVITE")]
    assert sent_requests(kit.advance(6.2)) == (went_on if says_nothing else [])


@pytest.mark.parametrize("says_nothing", [False, True])
def test_failure_after_183_fails_over_only_with_next_after_183(tmp_path: Path, says_nothing: bool) -> None:
    kit = kit_of(tmp_path, next_after_183=says_nothing, ringing_within=0)
    invite = call(kit)
    kit.answer(invite, 183)
    sent = sent_requests(kit.answer(invite, 503))
    assert ((SOUTH, "INVITE") in sent) == says_nothing


def test_no_failover_after_180(tmp_path: Path) -> None:
    kit = kit_of(tmp_path, next_after_183=True)
    invite = call(kit)
    kit.answer(invite, 183)
    kit.answer(invite, 180)
    assert sent_requests(kit.advance(20)) == []
    assert (SOUTH, "INVITE") not in sent_requests(kit.answer(invite, 503))


def test_last_gateway_has_no_ringing_timeout(tmp_path: Path) -> None:
    kit = kit_of(tmp_path)
    kit.answer(call(kit), 100)
    last = kit.advance(6.2)[-1]
    kit.answer(last, 100)
    assert SOUTH not in dict(sent_requests(kit.advance(30)))
    kit.answer(last, 200)
    assert "'taken': 'south'" in kit.log[-1]


@pytest.mark.parametrize(
    ("south", "number", "options", "goes_on"),
    [
        ({"calls": 0}, NUMBER, "", True),
        ({"calls": 1}, NUMBER, "", False),
        ({"calls": 1}, "sip:112@example.com", "", True),
        ({"up": False}, NUMBER, "", False),
        ({"enabled": False}, NUMBER, "", False),
        ({}, NUMBER, ", max_attempts=1", False),
        ({}, NUMBER, ", max_attempts=2", True),
    ],
)
def test_attempt_is_cancelled_only_if_next_gateway_can_take_the_call(
    tmp_path: Path, south: dict[str, Any], number: str, options: str, goes_on: bool
) -> None:
    members = {"north": {"uri": "sip:192.0.2.50"}, "south": {"uri": "sip:192.0.2.51", "calls": 1}}
    kit = kit_of(tmp_path, options, members=members)
    kit.gateway("south", **south)
    kit.answer(call(kit, number), 100)
    assert sent_requests(kit.advance(6.2)) == [(NORTH, "CANCEL"), (SOUTH, "INVITE")] * goes_on


def test_other_calls_on_next_gateway_do_not_occupy_its_resource(tmp_path: Path) -> None:
    kit = kit_of(tmp_path, ", resource='conf'")
    members = kit.world.worker.features[Gateways].sets["carriers"].members
    members[:] = [Gateway(member.definition._replace(resource="conf=1"), member.state_table_row) for member in members]
    kit.gateway("south", calls=1)
    kit.answer(call(kit), 100)
    assert sent_requests(kit.advance(6.2)) == [(NORTH, "CANCEL"), (SOUTH, "INVITE")]


def test_next_after_183_is_per_gateway_set(tmp_path: Path) -> None:
    sets = {name: {"members": {name: {"uri": f"sip:192.0.2.5{name}"}}} for name in "01"}
    sets["0"] |= {"next_after_183": True}
    sets["1"]["members"]["2"] = {"uri": "sip:192.0.2.52", "priority": 2}
    kit = with_policy(tmp_path, "for name in '01':\n    await request.relay_to(name)", gateways=sets)
    second = kit.answer(call(kit), 503)[-1]
    kit.answer(second, 183)
    assert [method for _, method in sent_requests(kit.answer(second, 503))] == ["ACK", "500"]


@pytest.mark.parametrize("says_no", [True, False])
def test_ringing_timeout_restarts_for_next_gateway(tmp_path: Path, says_no: bool) -> None:
    """This also applies if the previous gateway failed before its own timeout."""
    members = {f"g{at}": {"uri": f"sip:192.0.2.5{at}"} for at in range(3)}
    kit = kit_of(tmp_path, members=members)
    first = call(kit)
    sent = kit.advance(3 if says_no else 4.1)
    second = (kit.answer(first, 503) if says_no else sent)[-1]
    assert second.to.hostport == SOUTH.encode()
    kit.answer(second, 100)
    assert {datagram.to.hostport for datagram in kit.advance(5.7)} <= {NORTH.encode()}
    went_on = {(SOUTH, "CANCEL"), ("192.0.2.52:5060", "INVITE")}
    assert went_on <= {*sent_requests(kit.advance(0.5))}


def test_ringing_timeout_skips_other_addresses_of_same_gateway(tmp_path):
    members = {"north": {"uri": "sip:north.example"}, "south": {"uri": "sip:192.0.2.51"}}
    kit = kit_of(tmp_path, members=members)
    kit.world.names = {b"north.example": (address(NORTH), address("192.0.2.60:5060"))}
    kit.answer(call(kit), 100)
    assert sent_requests(kit.advance(6.2)) == [(NORTH, "CANCEL"), (SOUTH, "INVITE")]


def test_auth_challenge_does_not_restart_ringing_timeout(tmp_path: Path) -> None:
    north = {"uri": "sip:192.0.2.50", "username": "us", "password": "secret"}
    members = {"north": north, "south": {"uri": "sip:192.0.2.51"}}
    kit = kit_of(tmp_path, ", failover_on={503}", members=members)
    first = call(kit)
    kit.advance(1)
    kit.answer(kit.answer(first, 407, headers=challenge())[-1], 100)
    assert sent_requests(kit.advance(4.8)) == []
    assert sent_requests(kit.advance(0.4)) == [(NORTH, "CANCEL"), (SOUTH, "INVITE")]


def test_ringing_timeout_does_not_apply_to_message(tmp_path: Path) -> None:
    kit = kit_of(tmp_path)
    (message,) = kit.request("MESSAGE", NUMBER)
    kit.answer(message, 100)
    assert SOUTH not in dict(sent_requests(kit.advance(6.2)))


def test_ringing_timeout_fails_over_regardless_of_failover_on(tmp_path: Path) -> None:
    kit = kit_of(tmp_path, options=", failover_on={503}")
    kit.answer(call(kit), 100)
    assert (SOUTH, "INVITE") in sent_requests(kit.advance(6.2))


def test_ringing_timeout_does_not_mark_gateway_down(tmp_path: Path) -> None:
    kit = kit_of(tmp_path)
    for _ in range(4):
        invite = call(kit)
        assert invite.to.hostport == NORTH.encode()
        kit.answer(invite, 100)
        south = kit.advance(6.2)[-1]
        kit.answer(invite, 487)
        kit.answer(south, 486)


@pytest.mark.parametrize(("later_ms", "calls"), [(199, 1), (200, 0), (-1, 0)])
def test_cached_call_count_expires_after_200_ms_or_clock_step_back(tmp_path, later_ms, calls):
    kit = kit_of(tmp_path)
    worker = kit.world.worker
    north = worker.features[Gateways].gateway("north")
    assert worker.features[Gateways].approximate_active_calls(worker, "", north) == 0
    kit.answer(call(kit), 486)
    worker.set_time(worker.now, worker.wall_ms + later_ms)
    assert worker.features[Gateways].approximate_active_calls(worker, "", north) == calls
