"""Compares the carriers' own record of their calls with the CDRs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from loadtests.reliability.ledger.agent import DOMAIN, Leg
from tests.simulation.billing.billable import BillableLeg, Delivery
from tests.simulation.billing.node import ALICE, CALL_LIMIT
from tests.simulation.billing.party import Party

TOLERANCE_S: Final = 0.5

Cdr = dict[str, Any]


def _name(leg: Leg) -> str:
    return f"{leg.agent.role}'s {leg.call_id[:20]}"


class Ledger:
    """The answered legs of all trunks after a run. Alice pays for the outgoing ones."""

    def __init__(self, trunks: list[Party], deliveries: list[Delivery]) -> None:
        self._trunks = trunks
        self._answered = [leg for trunk in trunks for leg in trunk.legs if leg.invite_final_status == 200]
        self.legs = [BillableLeg(leg, deliveries) for leg in self._answered if leg.ended_at]

    def audit(self, cdrs: list[Cdr]) -> Iterator[str]:
        """Yield each missing or surplus CDR, each difference in seconds or payer, and each breach of the call limit."""
        yield from (f"{_name(leg)} never ends" for leg in self._answered if not leg.ended_at)
        for billable in self.legs:
            yield from self._audit_leg(billable, self.find_cdrs(billable, cdrs))
        yield from self._find_surplus([cdr for cdr in cdrs if cdr["answer"] is not None])
        outgoing = [(each.answer, each.end.low - TOLERANCE_S) for each in self.legs if _is_charged(each)]
        if any(sum(start <= time < end for start, end in outgoing) > CALL_LIMIT for time, _ in outgoing):
            yield "the call limit is exceeded"

    def find_cdrs(self, billable: BillableLeg, cdrs: list[Cdr]) -> list[Cdr]:
        """Return the CDRs that bill a leg."""
        tag, answered = billable.leg.local_tag, [cdr for cdr in cdrs if cdr["answer"] is not None]
        if billable.is_callee:
            return [cdr for cdr in answered if cdr["callee_tag"] == tag]
        # a late answer has the caller's tag too, but the caller never gets it
        return [cdr for cdr in answered if cdr["caller_tag"] == tag and cdr["reason"] != "SIP Race Condition"]

    def _audit_leg(self, billable: BillableLeg, cdrs: list[Cdr]) -> Iterator[str]:
        leg, (low, high) = billable.leg, billable.duration
        if len(cdrs) != 1:
            yield f"{_name(leg)} has {len(cdrs)} CDRs"
            return
        cdr = cdrs[0]
        callee = next((each for each in self.legs if each.leg.local_tag == cdr["callee_tag"]), billable)
        if not (callee.is_undisturbed and billable.is_undisturbed):
            low, high = callee.duration  # a call between two gateways has one CDR, which follows the callee
        if not low - TOLERANCE_S <= cdr["duration"] <= high + TOLERANCE_S:
            yield f"{_name(leg)} lasts {low:.1f} to {high:.1f} s, but its CDR says {cdr['duration']}"
        billing = cdr["billed_to"], cdr["gateways"].split()[-1:]
        if _is_charged(billable) and billing != (f"{ALICE}@{DOMAIN}", [leg.agent.role]):
            yield f"{_name(leg)} is billed to {cdr['billed_to']} through {cdr['gateways']}"

    def _find_surplus(self, answered: list[Cdr]) -> Iterator[str]:
        tags, hosts = {leg.local_tag for leg in self._answered}, tuple(f"{trunk.host}:" for trunk in self._trunks)
        for cdr in answered:
            if cdr["destination"].startswith(hosts) and cdr["callee_tag"] not in tags:
                yield f"no carrier knows the {cdr['duration']} s of {cdr['call_id']}"
        counts = Counter((cdr["call_id"], cdr["callee_tag"]) for cdr in answered)
        yield from (f"{call_id} is billed {count} times" for (call_id, _), count in counts.items() if count > 1)


def _is_charged(billable: BillableLeg) -> bool:
    return billable.is_callee and billable.leg.agent.role != "box"
