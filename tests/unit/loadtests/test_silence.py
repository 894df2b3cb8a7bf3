"""The ledger's count of silence, and that it objects to a muted stream."""

from types import SimpleNamespace

import pytest

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.audio import Reception
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.ledger.traffic import SimulatedTraffic


def talk(agent, lost):
    """Return a leg that was up from second 1 to 20, and got one packet per second except the lost ones."""
    reception = Reception()
    for second in sorted({*range(1, 21)} - {*lost}):
        reception.on_packet(second, 7, (0xFFF5 + second) & 0xFFFF)
    audio = SimpleNamespace(reception=reception, is_muted=False)
    return Leg(agent, "", "", "", "", 0, invite_final_status=200, first_acked_at=1, ended_at=20, audio=audio)


@pytest.mark.parametrize(
    ("lost_by_caller", "lost_by_callee", "seconds", "is_accepted"),
    [
        ((), (), 0, True),
        ((6, 7), (7, 8), 4, True),
        ((6,), (15,), 4, False),
        ((), range(6, 21), 15, False),
        (range(21), (), 19, False),
    ],
)
def test_silence_is_accepted_only_during_a_recovery(lost_by_caller, lost_by_callee, seconds, is_accepted):
    traffic = SimulatedTraffic(Scheduler(), print, 1)
    call, agent = traffic.plan_call("mobile", hides_topology=False), traffic.gateways["south"]
    call.caller, call.callees, call.hung_up_at = talk(agent, lost_by_caller), [talk(agent, lost_by_callee)], 20
    verdict = audit.audit_traffic(traffic, [], recoveries=[(5, 10)])
    assert audit.measure_silence_s(call) == seconds
    assert any(violation.text.startswith("silent") for violation in verdict.violations) != is_accepted
