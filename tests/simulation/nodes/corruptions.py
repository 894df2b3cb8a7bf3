"""Tests the ledger itself: corrupts each CDR of a finished run, and reports what the ledger then accepts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.cdr_audit import Cdr
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import CDR_KINDS, Violation
from tests.simulation.nodes.simulation import Simulation

_EXTRA_S: Final = 300  # longer than a lost BYE leaves the end of a call in doubt
_MIN_TALK_S: Final = 2.5


def _list_corruptions(call: Call, cdr: Cdr) -> Iterator[tuple[str, list[Cdr]]]:
    """Yield the name of each corruption that the parties' messages can reveal, and what replaces the CDR."""
    yield "removed", []
    yield "written twice", [cdr, {**cdr, "did": cdr["did"] + "0"}]
    yield "longer", [{**cdr, "duration": cdr["duration"] + _EXTRA_S}]
    if call.billed_user:
        yield "billed to another user", [{**cdr, "billed_to": "nobody@example.com"}]
    if not call.answered_legs:
        yield "answered", [{**cdr, "code": 200}]
    elif call.caller is not None and call.caller.invite_final_status == 200:
        yield "unanswered", [{**cdr, "code": 408, "duration": 0}]
        yield "through another gateway", [{**cdr, "gateways": "west"}]
        talk_s = min(leg.ended_at for leg in (call.caller, *call.answered_legs)) - call.caller.final_response_at
        if talk_s > _MIN_TALK_S and "inferred" not in cdr:
            yield "free", [{**cdr, "duration": 0}]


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
