"""Tests the ledger itself: corrupts each CDR of a finished run, and reports what the ledger then accepts."""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal
from typing import Final

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.cdr_audit import PING_INTERVAL_S, Cdr
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import CDR_KINDS, Violation
from tests.simulation.nodes.simulation import Simulation

_ERROR_S: Final = 1.5  # the smallest error of a duration that the ledger must notice
_MIN_TALK_S: Final = 2.5


def _measure_doubt_s(call: Call, cdr: Cdr) -> float:
    """Return by how much a right duration may vary, because messages were delayed or the CDR says so itself."""
    original = call.call_before_transfer or call
    legs = [*filter(None, [original.caller]), *call.answered_legs]
    legs += original.transfer_target_call.answered_legs if original.transfer_target_call else []
    ends = [time for leg in legs for time in (leg.ended_at, leg.bye_completed_at, original.hung_up_at) if time]
    answers = [time for leg in call.legs for time in (leg.final_response_at, leg.first_acked_at) if time]
    if not call.answered_legs or not ends:
        return 0.0
    answers = [time for time in answers if time >= call.answered_legs[0].final_response_at]
    inferred_s = cdr.get("answer_margin", 0) + (cdr["end"] - cdr["start"] + PING_INTERVAL_S) * _lacks_evidence(cdr)
    return max(ends) - min(ends) + max(answers) - min(answers) + inferred_s


def _lacks_evidence(cdr: Cdr) -> bool:
    return "end" in cdr.get("inferred", ()) or ("inferred" in cdr and "answer_margin" not in cdr)


def _list_corruptions(call: Call, cdr: Cdr) -> Iterator[tuple[str, list[Cdr]]]:
    """Yield the name of each corruption that the parties' messages can reveal, and what replaces the CDR."""
    yield "removed", []
    yield "written twice", [cdr, {**cdr, "did": cdr["did"] + "0"}]
    error_s = _ERROR_S + _measure_doubt_s(call, cdr)
    yield "longer", [{**cdr, "duration": cdr["duration"] + error_s}]
    if call.billed_user:
        yield "billed to another user", [{**cdr, "billed_to": "nobody@example.com"}]
    if "cost" in cdr:
        yield "a millionth dearer", [{**cdr, "cost": str(Decimal(cdr["cost"]) + Decimal("0.000001"))}]
        yield "without its cost", [{name: value for name, value in cdr.items() if name != "cost"}]
    if call.mobiles:
        for payer in sorted({call.billed_user or "203.0.113.1", *call.forwarding_users} - {cdr["billed_to"]}):
            yield f"billed to {payer}", [{**cdr, "billed_to": payer}]
    if not call.answered_legs:
        yield "answered", [{**cdr, "code": 200}]
    elif call.caller is not None and call.caller.invite_final_status == 200:
        yield "unanswered", [{**cdr, "code": 408, "duration": 0}]
        yield "through another gateway", [{**cdr, "gateways": "west"}]
        talk_s = min(leg.ended_at for leg in (call.caller, *call.answered_legs)) - call.caller.final_response_at
        if talk_s > _MIN_TALK_S and "inferred" not in cdr:
            yield "free", [{**cdr, "duration": 0}]
        if cdr["duration"] > error_s:
            yield "shorter", [{**cdr, "duration": cdr["duration"] - error_s}]


def find_unnoticed_corruptions(simulation: Simulation) -> Iterator[Violation]:
    """Yield the corruptions of a run's CDRs that give their call no CDR violation."""
    cdrs = audit.merge_cdrs(simulation.read_cdrs())
    calls = [simulation.network.traffic.find_call_by_dialled_uri(cdr["callee"]) for cdr in cdrs]
    for index, call in enumerate(calls):
        if call is None or not call.callees or calls.count(call) > 1:
            continue
        for name, replacement in _list_corruptions(call, cdrs[index]):
            violations = simulation.audit_calls([*cdrs[:index], *replacement, *cdrs[index + 1 :]]).violations
            if not any(each.call is call and each.kind in CDR_KINDS for each in violations):
                yield Violation(f"the ledger accepts a CDR that is {name}", call)
