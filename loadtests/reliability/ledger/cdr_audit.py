"""Compares a call's CDRs with what the messages of its parties prove. No fault of the network changes these rules.

| The parties' messages | The CDR |
|---|---|
| A callee got the INVITE | Exists, and names the payer |
| A user's mobile answered | Names that user as the payer, and otherwise never does |
| The caller got a 2xx, or a callee got the ACK for one | Is answered, and names that callee's gateway |
| No callee sent a 2xx | Is not answered, and has the caller's status unless it is marked as inferred |
| Both parties were in the call | Lasts at least that long, unless it says that no node saw the end |
| Both parties received RTP | Reports no missing audio |
| Both parties had left the call | Lasts no longer |
| A carrier with a rate deck answered | Has the cost of its duration in that carrier's own tariff, and otherwise none |

The answer may have the time of a retransmitted 2xx only if the CDR says that it is inferred, and within its margin.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction
from math import inf
from typing import Any, Final

from loadtests.reliability.ledger.agent import TIMEOUT_PSEUDO_STATUS, Leg
from loadtests.reliability.ledger.tariffs import Decks, find_tariff
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import Kind, Violation

Cdr = Mapping[str, Any]

PING_INTERVAL_S: Final = 30.0  # the default, which the tutorial keeps
_DURATION_TOLERANCE_S: Final = 1.0
_AUDIO_CAUSES: Final = ("no_audio", "one_way_audio")
_MAX_AUDIO_PAUSE_S: Final = 8.0  # the server reports audio that stopped ten seconds early


def find_cdr_violations(call: Call, cdrs: Sequence[Cdr], has_failed: bool, decks: Decks) -> Iterator[Violation]:
    """Yield the ways in which a call's CDRs, merged from all nodes, differ from what its parties observed.

    `has_failed` is True if the call did not go as planned, so that a party may have left it at any time.
    """
    late_answers = _select_late_answers(call, cdrs)
    own_cdrs = [cdr for cdr in cdrs if cdr not in late_answers] or late_answers
    if len(own_cdrs) > 1:
        yield Violation(str([_summarize(cdr) for cdr in cdrs]), call, Kind.CDR_CONFLICT)
    elif not own_cdrs and call.callees:
        yield Violation("", call, Kind.CDR_MISSING)
    elif own_cdrs:
        for error in _find_errors(call, own_cdrs[0], has_failed):
            yield Violation(f"{error}, but it says {_summarize(own_cdrs[0])}", call, Kind.CDR_WRONG)
    for cdr in cdrs if decks else ():
        if (cents := _compute_cost(cdr, decks)) != 100 * Fraction(cdr.get("cost", 0)):
            yield Violation(f"it cost {float(cents)} cents, but it says {_summarize(cdr)}", call, Kind.CDR_WRONG)


def _compute_cost(cdr: Cdr, decks: Decks) -> Fraction:
    """Return the cents that a CDR's carrier bills. The other rules check its gateway, number and duration."""
    deck = decks.get(_last_gateway(cdr))
    if deck is None or cdr["code"] != 200 or not cdr["number"]:
        return Fraction(0)
    return find_tariff(deck, cdr["number"]).charge(cdr["duration"])


def _select_late_answers(call: Call, cdrs: Sequence[Cdr]) -> list[Cdr]:
    """Return the CDRs that rightly show a gateway whose answer the call could no longer take (rule R31)."""
    late = [cdr for cdr in cdrs if cdr["reason"] == "SIP Race Condition" and not cdr["duration"]]
    hung_up = {leg.agent.role for leg in call.answered_legs if leg.ended_at}
    spare_answers = len(call.answered_legs) - sum(cdr["code"] == 200 for cdr in cdrs if cdr not in late)
    by_gateway = {_last_gateway(cdr): cdr for cdr in late if _last_gateway(cdr) in hung_up}
    return [*by_gateway.values()][: max(spare_answers, 0)]


def _find_errors(call: Call, cdr: Cdr, has_failed: bool) -> Iterator[str]:
    yield from _find_payer_errors(call, cdr)
    if cdr["code"] != 200:
        yield from _find_errors_of_failure(call, cdr)
    elif not call.answered_legs:
        yield "no callee answered"
    else:
        callee = _find_billed_callee(call, cdr)
        yield from _find_routing_errors(call, callee, cdr)
        if cdr.get("cause") in _AUDIO_CAUSES and _had_two_way_audio(call, callee):
            yield "both parties had audio"
        shortest_s, longest_s = _bound_duration_s(call, callee, cdr, has_failed)
        if not shortest_s - _DURATION_TOLERANCE_S <= cdr["duration"] <= longest_s + _DURATION_TOLERANCE_S:
            yield f"the call lasted {shortest_s:.1f} to {longest_s:.1f} s"


def _find_payer_errors(call: Call, cdr: Cdr) -> Iterator[str]:
    callee = _find_billed_callee(call, cdr) if cdr["code"] == 200 and call.answered_legs else None
    payer, billed = call.find_payer(callee), cdr["billed_to"]
    # An unanswered call may have ended while it was forwarded. A mobile that rings too pays only by answering.
    if not call.callees or (callee is None and not call.mobiles and billed in call.forwarding_users):
        return
    if billed != payer if payer else billed in call.forwarding_users:
        yield f"the payer is {payer or 'no user'}"


def _find_errors_of_failure(call: Call, cdr: Cdr) -> Iterator[str]:
    """Yield what is wrong with a CDR that says that a call was not answered."""
    caller_status = call.caller.invite_final_status if call.caller else 0
    if caller_status == 200 or (call.caller is None and any(leg.first_acked_at for leg in call.answered_legs)):
        yield "the call was answered"
    elif cdr["duration"]:
        yield "the call was not answered"
    elif caller_status > TIMEOUT_PSEUDO_STATUS and cdr["code"] != caller_status and "inferred" not in cdr:
        yield f"the caller got {caller_status}"


def _find_billed_callee(call: Call, cdr: Cdr) -> Leg:
    """Return the callee with which the caller was connected. If the caller cannot tell, the CDR may name any."""
    legs = call.answered_legs
    connected = [leg for leg in legs if call.caller and call.caller.to_header.endswith(f"tag={leg.local_tag}")]
    named = [leg for leg in legs if leg.local_tag == cdr["callee_tag"]]
    return (connected or named or legs)[0]


def _find_routing_errors(call: Call, callee: Leg, cdr: Cdr) -> Iterator[str]:
    role = callee.agent.role
    if _last_gateway(cdr) != ("" if role == "phone" else role):
        yield f"{role} answered"
    elif role != "phone" and cdr["number"] != (number := call.find_number(callee)):
        yield f"the number is {number}"


def _had_two_way_audio(call: Call, callee: Leg) -> bool:
    """Return True if each party of a call that was not transferred received RTP until shortly before its end."""
    if call.caller is None or call.transfer_target_call is not None:
        return False
    legs = call.caller, callee
    heard_until = [leg.audio.reception.periods[-1][1] for leg in legs if leg.audio and leg.audio.reception.periods]
    return len(heard_until) == 2 and min(heard_until) > max(leg.ended_at for leg in legs) - _MAX_AUDIO_PAUSE_S


def _bound_duration_s(call: Call, callee: Leg, cdr: Cdr, has_failed: bool) -> tuple[float, float]:
    """Return the shortest and the longest duration that agree with the parties' messages."""
    original = call.call_before_transfer or call
    target = original.transfer_target_call
    legs = [*filter(None, [original.caller]), callee, *(target.answered_legs if target else ())]
    longest_s = max(max(leg.ended_at, leg.bye_completed_at) for leg in legs) - callee.final_response_at
    if not all(leg.ended_at for leg in legs):
        longest_s = inf  # the ledger reports that leg
    is_confirmed = callee.first_acked_at if call.caller is None else call.caller.invite_final_status == 200
    if not is_confirmed:
        return 0.0, longest_s
    confirmed_at = callee.first_acked_at if call.caller is None else call.caller.final_response_at
    if "answer" in cdr.get("inferred", ()):
        confirmed_at += min(max(callee.last_acked_at - confirmed_at, 0.0), cdr.get("answer_margin", inf))
    left_at = original.hung_up_at
    if has_failed:
        left_at = min((leg.ended_at for leg in legs if leg.ended_at), default=0.0)
    if "end" in cdr.get("inferred", ()) and not any(leg.bye_status == 200 for leg in legs):
        left_at -= PING_INTERVAL_S  # without a BYE, the call is billed until its last ping (rule R32)
    return max(left_at - confirmed_at, 0.0), longest_s


def _last_gateway(cdr: Cdr) -> str:
    return str(cdr["gateways"]).rpartition(" ")[2]


def _summarize(cdr: Cdr) -> str:
    names = "did", "code", "duration", "reason", "gateways", "number", "billed_to", "cost", "inferred", "cause"
    return " ".join(str(cdr[name]) for name in names if cdr.get(name, "") != "")
