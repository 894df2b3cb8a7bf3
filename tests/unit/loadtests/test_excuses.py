"""An excuse of the ledger covers only the kinds of violation that it names, and never a CDR or a dead call."""

import pytest

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.ledger.traffic import SimulatedTraffic
from loadtests.reliability.ledger.violations import (
    CDR_KINDS,
    Excuse,
    Kind,
    excuse_lost_messages,
    excuse_split_brain,
    excuse_unreplicated_change,
)

ALL_EXCUSES = [make(lambda _: True) for make in (excuse_lost_messages, excuse_unreplicated_change, excuse_split_brain)]


def audit_call(excuses, *, hung_up_at=20.0, bye_at=20.0, last_acked_at=10.0, **changes):
    """Return the kinds of violation of a call that is answered at 10 s. Its caller gets a BYE at `bye_at`."""
    traffic = SimulatedTraffic(Scheduler(), print, 1)
    call = traffic.plan_call("outgoing", hides_topology=False)
    times = {"invite_final_status": 200, "final_response_at": 10.0, "first_acked_at": 10.0}
    times["last_acked_at"] = last_acked_at
    call.caller = Leg(traffic.gateways["box"], "", "", "", "", ended_at=bye_at, **times)
    call.callees = [Leg(traffic.gateways["south"], "", "", "", "", ended_at=20.0, **times)]
    call.hung_up_at = hung_up_at
    cdr = {"did": 1, "callee": f"sip:{call.dialled_number}@x", "number": call.dialled_number, "callee_tag": ""}
    cdr |= {"code": 200, "duration": 10, "reason": "Upstream BYE", "gateways": "south", "billed_to": ""} | changes
    return {violation.kind for violation in audit.audit_traffic(traffic, [cdr], excuses).violations}


@pytest.mark.parametrize("kind", [*sorted(CDR_KINDS, key=str), Kind.LEFT_OPEN, Kind.OTHER])
def test_some_kinds_have_no_excuse(kind):
    with pytest.raises(ValueError, match=kind.name):
        Excuse("anything", frozenset({Kind.FAILED, kind}), lambda _: True)


@pytest.mark.parametrize(
    ("changes", "kinds"),
    [
        ({}, set()),
        ({"duration": 12}, {Kind.CDR_WRONG}),
        ({"duration": 8}, {Kind.CDR_WRONG}),
        ({"duration": 7, "last_acked_at": 13.0}, {Kind.CDR_WRONG}),
        ({"duration": 7, "last_acked_at": 13.0, "inferred": ["answer"], "answer_margin": 5}, set()),
        ({"duration": 7, "last_acked_at": 13.0, "inferred": ["answer"], "answer_margin": 1}, {Kind.CDR_WRONG}),
        ({"duration": 7, "inferred": ["answer"], "answer_margin": 5}, {Kind.CDR_WRONG}),
        ({"callee": ""}, {Kind.CDR_MISSING}),
        ({"bye_at": 20 + audit.MAX_DEAD_CALL_S}, set()),
        ({"bye_at": 21 + audit.MAX_DEAD_CALL_S}, {Kind.LEFT_OPEN}),
        ({"bye_at": 0.0}, {Kind.LEFT_OPEN}),
    ],
)
def test_cdr_and_dead_call_are_judged_under_all_excuses(changes, kinds):
    assert audit_call(ALL_EXCUSES, **changes) == kinds


def test_only_a_split_brain_excuses_a_dropped_call():
    assert [audit_call([excuse], hung_up_at=0.0) for excuse in ALL_EXCUSES] == [{Kind.DROPPED}, {Kind.DROPPED}, set()]
