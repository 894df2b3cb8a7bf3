"""Compares the carriers' own record of their calls with the CDRs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from loadtests.reliability.ledger.agent import DOMAIN, Leg
from tests.simulation.billing.node import ALICE, CALL_LIMIT
from tests.simulation.billing.party import Party

TOLERANCE_S: Final = 1.0


def _matches(cdr: dict[str, Any], leg: Leg) -> bool:
    return cdr["answer"] is not None and leg.from_header.rpartition("=")[2] in (cdr["caller_tag"], cdr["callee_tag"])


def audit(trunks: list[Party], cdrs: list[dict[str, Any]], allowance_s: float) -> Iterator[str]:
    """Yield each difference in seconds or payer, and each breach of the call limit. Alice pays for outgoing calls."""
    tolerance_s, outgoing = TOLERANCE_S + allowance_s, []
    legs = [leg for trunk in trunks for leg in trunk.legs if leg.invite_final_status == 200]
    for leg in legs:
        name, seconds = f"{leg.agent.role}'s {leg.call_id[:20]}", leg.ended_at - leg.final_response_at
        tag = leg.from_header.rpartition("=")[2]
        as_callee = [cdr for cdr in cdrs if _matches(cdr, leg) and cdr["callee_tag"] == tag]
        # a late answer has the caller's tag too, but the caller never gets it
        found = as_callee or [cdr for cdr in cdrs if _matches(cdr, leg) and cdr["reason"] != "SIP Race Condition"]
        if not leg.ended_at:
            yield f"{name} never ends"
        elif len(found) != 1 or abs(found[0]["duration"] - seconds) > tolerance_s:
            yield f"{name} lasts {seconds:.1f} s, but its CDRs say {[cdr['duration'] for cdr in found]}"
        elif as_callee and leg.agent.role != "box":
            outgoing.append((leg.final_response_at, leg.ended_at - tolerance_s))
            if (found[0]["billed_to"], found[0]["gateways"].split()[-1:]) != (f"{ALICE}@{DOMAIN}", [leg.agent.role]):
                yield f"{name} is billed to {found[0]['billed_to']} through {found[0]['gateways']}"
    for cdr in cdrs:
        is_to_trunk = cdr["destination"].startswith(tuple(f"{trunk.host}:" for trunk in trunks))
        if is_to_trunk and cdr["duration"] > tolerance_s and not any(_matches(cdr, leg) for leg in legs):
            yield f"no carrier knows the {cdr['duration']} s of {cdr['call_id']}"
    if any(sum(start <= time < end for start, end in outgoing) > CALL_LIMIT for time, _ in outgoing):
        yield "the call limit is exceeded"
