"""Compares a call as its parties saw it with its plan and with the nodes' CDRs."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from loadtests.reliability.ledger.agent import DOMAIN, Leg
from loadtests.reliability.ledger.traffic import KINDS, Call

RING_TIMEOUT_S: Final = 25.0  # as in the tutorial's policy
# The longest that a failover may delay a message: the outage and the next retransmission.
DELAY_S: Final = 10.0
DURATION_TOLERANCE_S: Final = 1.0

Cdr = Mapping[str, Any]


def find_call_faults(call: Call) -> Iterator[str]:
    """Yield the ways in which a call did not go as planned for its parties."""
    yield from (f"failed: {each}" for each in call.complaints)
    if call.complaints or (call.original is not None and call.original.complaints):
        return
    kind, answered = KINDS[call.kind], call.answered_legs
    wanted = 200 if kind.answered_by else kind.callee_status or 487
    if call.caller is not None and call.caller.status != wanted:
        yield f"failed: the caller got {call.caller.status} instead of {wanted}"
    elif len(answered) != bool(kind.answered_by):
        yield f"failed: answered by {[leg.agent.role for leg in answered]}"
    elif answered and answered[0].agent.role not in kind.answered_by:
        yield f"failed: answered by {answered[0].agent.role}"
    elif answered:
        yield from _find_teardown_faults(call, answered[0])
    yield from _find_ringing_faults(call)


def _find_teardown_faults(call: Call, callee: Leg) -> Iterator[str]:
    first = call.original or call
    for name, leg in (("caller", call.caller), ("callee", callee)):
        if leg is None:
            continue
        is_transferor = call.transfer is not None and leg is callee
        if not leg.ended_at:
            yield f"failed: the {name} never got a BYE"
        elif leg.ended_by == "no ACK":
            yield f"failed: the {name} never got an ACK"
        elif leg.ended_by == "own BYE" and leg.bye_status != 200:
            yield f"failed: the BYE of the {name} got {leg.bye_status}"
        elif not is_transferor and not 0 < first.hung_up_at <= leg.ended_at:
            yield f"failed: the {name} was cut off"
    if call.transfer is not None and call.caller is not None and not call.caller.reinvites:
        yield "failed: the transferee was never connected to the target"


def _find_ringing_faults(call: Call) -> Iterator[str]:
    caller_done_at = call.cancelled_at or (call.caller.final_at if call.caller else 0.0)
    for leg in call.callees:
        limit = max(caller_done_at, leg.began_at) + DELAY_S
        if not leg.status or (leg.status == 487 and caller_done_at and leg.final_at > limit):
            yield f"left ringing: {leg.agent.role}"
    if call.kind == "unanswered" and len(call.callees) > 1:
        rang_s = call.callees[-1].began_at - call.callees[0].began_at
        if not RING_TIMEOUT_S - DELAY_S <= rang_s <= RING_TIMEOUT_S + DELAY_S / 2:
            yield f"ring timeout wrong: voicemail was called after {rang_s:.0f} s"


def find_cdr_faults(call: Call, cdrs: Sequence[Cdr], has_failed: bool) -> Iterator[str]:
    """Yield the ways in which a call's CDRs, merged from all nodes, differ from the ledger.

    Of a call that `has_failed`, the parties may have different views, so only the number of its
    CDRs is checked.
    """
    if len(cdrs) > 1:
        yield f"CDRs conflict: {[_summarize(each) for each in cdrs]}"
    elif not cdrs and call.callees:
        yield "CDR missing"
    elif cdrs and not has_failed:
        cdr, answered = cdrs[0], call.answered_legs
        status = 200 if call.caller is None else call.caller.status
        if cdr["code"] != status:
            yield f"CDR wrong: the caller got {status}, but it says {_summarize(cdr)}"
        elif answered:
            yield from _find_billing_faults(call, answered[0], cdr)


def _find_billing_faults(call: Call, callee: Leg, cdr: Cdr) -> Iterator[str]:
    first = call.original or call
    legs = [first.caller, *(first.transfer or first).answered_legs]
    last_at = max(max(leg.ended_at, leg.bye_done_at) for leg in legs if leg is not None)
    confirmed_at = callee.acked_at if call.caller is None else call.caller.final_at
    shortest, longest = first.hung_up_at - confirmed_at, last_at - callee.final_at
    if not shortest - DURATION_TOLERANCE_S <= cdr["duration"] <= longest + DURATION_TOLERANCE_S:
        yield f"duration wrong: {shortest:.1f} to {longest:.1f} s, but it says {_summarize(cdr)}"
    role = callee.agent.role
    if cdr["gateways"].rpartition(" ")[2] != ("" if role == "phone" else role):
        yield f"gateway wrong: {role} answered, but it says {_summarize(cdr)}"
    elif role != "phone" and cdr["number"] != call.number:
        yield f"number wrong: it says {cdr['number']!r}"
    if call.payer and cdr["billed_to"] != f"{call.payer}@{DOMAIN}":
        yield f"payer wrong: it says {cdr['billed_to']!r}"


def _summarize(cdr: Cdr) -> str:
    return " ".join(str(cdr[name]) for name in ("did", "code", "duration", "reason", "gateways"))


def read_merged_cdrs(paths: Iterable[Path]) -> list[Cdr]:
    """Read the CDR files of all nodes, and merge them as the manual says."""
    lines = {line for path in paths if path.exists() for line in path.read_text().splitlines()}
    return [json.loads(line) for line in sorted(lines)]
