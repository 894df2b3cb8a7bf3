"""Scenario commands with expected output, for transfers with topology hiding."""

from __future__ import annotations

from tests.support.calls.flow import Flow

SET_UP = (
    "phone carrier 198.51.100.7:5060 user=49301234567",
    "registered bob 192.0.2.2:5060",
    "registered carol 192.0.2.3:5060",
    'invite carrier bob from="<sip:49301234567@carrier.example>;tag=a" call_id=x',
    "reply bob 200",
    "ack carrier",
)
TRANSFER_ANSWER_STEPS = (
    ('reply carol 200 headers="Content-Type: application/sdp" body=offer', "carrier <- INVITE"),
    ('reply carrier 200 headers="Content-Type: application/sdp" body=answer', "carol <- ACK"),
)


def expect(flow: Flow, *steps: tuple[str, str]) -> None:
    """Run each command and assert that its output contains the expected text."""
    for line, expected in steps:
        printed = flow.run([line, "wait 0"])
        assert any(expected in output for output in printed), (line, printed)
