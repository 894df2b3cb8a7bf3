"""The ledger accepts a call's second CDR only for a gateway that has answered too late."""

import pytest

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.ledger.traffic import SimulatedTraffic
from loadtests.reliability.ledger.violations import Kind

ANSWERED = {"gateways": "south", "reason": "Upstream BYE", "duration": 8}
FAILED = {"gateways": "north", "reason": "Failed", "duration": 0, "code": 408}
LATE = {"gateways": "north", "reason": "SIP Race Condition", "duration": 0}


@pytest.mark.parametrize(
    ("answered_by", "ended_at", "cdrs", "is_accepted"),
    [
        (["south", "north"], 9, [ANSWERED, LATE], True),
        (["south", "north"], 0, [ANSWERED, LATE], False),
        (["north"], 9, [FAILED, LATE], True),
        ([], 9, [FAILED, LATE], False),
        (["north"], 9, [ANSWERED, LATE], False),
        (["south", "north"], 9, [ANSWERED, LATE, LATE], False),
        (["south", "north"], 9, [ANSWERED, LATE | {"duration": 1}], False),
        (["south", "north"], 9, [ANSWERED, LATE | {"gateways": "box"}], False),
        (["south", "north"], 9, [ANSWERED, LATE | {"reason": "Upstream BYE"}], False),
    ],
)
def test_second_cdr_needs_an_answer_of_its_own(answered_by, ended_at, cdrs, is_accepted):
    traffic = SimulatedTraffic(Scheduler(), print, 1)
    call = traffic.plan_call("outgoing", hides_topology=False)
    agents = [traffic.gateways[name] for name in answered_by]
    call.callees = [Leg(agent, "", "", "", "", 0, invite_final_status=200, ended_at=ended_at) for agent in agents]
    common = {"callee": f"sip:{call.dialled_number}@example.com", "code": 200, "callee_tag": ""}
    common |= {"number": call.dialled_number, "billed_to": call.billed_user}
    verdict = audit.audit_traffic(traffic, [common | cdr | {"did": number} for number, cdr in enumerate(cdrs)])
    assert any(violation.kind is Kind.CDR_CONFLICT for violation in verdict.violations) != is_accepted
