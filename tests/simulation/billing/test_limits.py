"""What the seeds cannot judge: the documented times, the marks in the CDR, and a full dialog table."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN
from tests.simulation.billing.node import ALICE, BOB
from tests.simulation.billing.party import Party
from tests.simulation.billing.simulation import LANDLINE, Scenario, Simulation


@pytest.fixture
def call(tmp_path: Path) -> Simulation:
    """Alice's call over TLS to the first trunk, 13 seconds after the answer."""
    simulation = Simulation(Scenario(0, "outgoing", "", "tls", "nat", "tls", "public", "", ""), tmp_path)
    simulation.register()
    simulation.set_up_call()
    return simulation


def warnings_of(call: Simulation) -> list[str]:
    return [event for level, event, _ in call.node.log.events if level == "warning"]


def go_offline(call: Simulation, party: Party) -> None:
    party.is_offline = True
    call.network.disconnect(party)


@pytest.mark.parametrize("status", [403, 500, 503])
def test_rejected_bye_is_repeated_for_90_seconds_and_then_reported(call, monkeypatch, status: int) -> None:
    times_by_branch = {}

    def reject(_: Party, bye: ReceivedSipMessage) -> int:
        assert bye.branch not in times_by_branch
        times_by_branch[bye.branch] = call.network.scheduler.now
        return status

    monkeypatch.setattr(call.misbehaviour, "reject", reject)
    call.alice.hang_up(call.alice.legs[0])
    call.wait(200)
    (cdr,), times = call.node.cdrs, times_by_branch.values()
    assert (round(cdr["duration"]), cdr["unconfirmed"], round(max(times) - min(times))) == (13, True, 90)
    assert call.node.count("sipherd:unconfirmed_ends") == 1
    assert "gateway did not confirm the end of a call" in warnings_of(call)


@pytest.mark.parametrize("is_phone", [False, True])
@pytest.mark.parametrize(("offline_s", "survives"), [(70, True), (85, False)])  # the first ping is 17 seconds away
def test_party_may_return_within_the_grace_period(call, is_phone: bool, offline_s: int, survives: bool) -> None:
    party = call.alice if is_phone else call.trunks[0]
    go_offline(call, party)
    call.wait(offline_s)
    party.is_offline = False
    call.register()
    call.wait(200)
    assert len(call.list_connected_legs()) == (2 if survives else 0)
    assert [cdr["reason"] for cdr in call.node.cdrs] == ([] if survives else ["Ping Timeout"])


def test_call_of_a_vanished_trunk_is_billed_until_its_last_ping_response(call) -> None:
    call.wait(60)
    go_offline(call, call.trunks[0])
    call.wait(400)
    (cdr,) = call.node.cdrs
    assert (round(cdr["duration"]), cdr["inferred"], cdr["unconfirmed"]) == (60, ["end"], True)


def test_lost_call_without_ack_is_found_by_a_ping_of_its_callee(tmp_path: Path) -> None:
    simulation = Simulation(Scenario.from_seed(12435), tmp_path)
    simulation.run()
    (cdr,) = (cdr for cdr in simulation.node.cdrs if cdr["reason"] == "Ping Timeout")
    assert (cdr["duration"], cdr["inferred"], cdr["cause"]) == (27.5, ["end"], "no_ack")


def test_one_account_cannot_fill_the_dialog_table(call) -> None:
    call.bob.register(lambda *_: None)
    call.wait(1)
    for _ in range(call.node.dialog_table.capacity):
        call.alice.dial(BOB, DOMAIN)
    call.wait(3)
    legs = [phone.dial(LANDLINE, DOMAIN) for phone in (call.alice, call.bob)]
    call.wait(3)
    assert [leg.invite_final_status for leg in legs] == [503, 200]


def test_only_emergency_calls_reach_a_gateway_when_the_dialog_table_is_full(call) -> None:
    for _ in range(call.node.dialog_table.capacity):
        call.trunks[1].dial(ALICE, call.trunks[1].site.server)
    call.wait(3)
    legs = [call.bob.dial(number, DOMAIN) for number in (LANDLINE, "112")]
    call.wait(3)
    assert [leg.invite_final_status for leg in legs] == [503, 200]
    assert {"dialog table full: call rejected", "dialog table full: emergency call has no CDR"} <= {*warnings_of(call)}
