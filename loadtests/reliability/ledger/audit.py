"""Compares what the parties of each test call observed with the planned outcome and with the nodes' CDRs."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.phones.wire import TRANSACTION_TIMEOUT_S
from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.audio import Period, Reception, find_silences, subtract
from loadtests.reliability.ledger.cdr_audit import PING_INTERVAL_S, Cdr, find_cdr_violations
from loadtests.reliability.ledger.habits import Habit
from loadtests.reliability.ledger.traffic import ALL_SCENARIOS, Call, SimulatedTraffic
from loadtests.reliability.ledger.violations import Excuse, Kind, Violation, apply_excuses
from proxy.dialog.billing.duplicate_cdrs import select_best_cdrs

RING_TIMEOUT_S: Final = 25.0  # as in the tutorial's policy
# The longest that a failover may delay a message: the outage and the next retransmission.
_MAX_FAILOVER_DELAY_S: Final = 10.0
_RECONNECT_GRACE_S: Final = 60.0  # the default
# Until the first ping, through the grace period, and two more pings, because a failover may lose the result of one.
MAX_DEAD_CALL_S: Final = PING_INTERVAL_S + _RECONNECT_GRACE_S + 2 * PING_INTERVAL_S + TRANSACTION_TIMEOUT_S
MAX_OTHER_SILENCE_S: Final = 0.5  # at ten packets per second: the start and the end of a call, and one move
_MAX_REMEDY_S: Final = 3.0  # for each recovery, until a further offer has cured a habit
_MAX_UNEXPLAINED_S: Final = 6.0  # the server names a silent party after five seconds


class AuditResult(NamedTuple):
    """The result of comparing the test calls with their planned outcomes and their CDRs."""

    violations: list[Violation]
    excused: list[Violation]  # those that an excuse covers; a call may have several
    cdrs_dropped_by_merge: int  # CDRs that `sipherd cdr merge` drops in favour of a different one

    @property
    def is_any_cdr_missing(self) -> bool:
        """True if a call has no CDR, perhaps because it has not been written yet."""
        return any(violation.kind is Kind.CDR_MISSING for violation in self.violations)

    @property
    def excused_call_count(self) -> int:
        """The number of calls that have an excused violation."""
        return len({violation.call for violation in self.excused})


def audit_traffic(
    traffic: SimulatedTraffic,
    all_cdrs: Sequence[Cdr],
    excuses: Sequence[Excuse] = (),
    recoveries: Sequence[Period] = (),
) -> AuditResult:
    """Compare every call with its plan and with the CDRs of all nodes.

    Args:
        traffic: The calls, with what their parties observed.
        all_cdrs: The CDRs of all nodes, as `read_cdrs` returns them.
        excuses: The circumstances of this run in which some kinds of violation were unavoidable.
        recoveries: The periods after the loss of a media relay, in which calls with RTP may be silent.
    """
    merged, cdrs, found = merge_cdrs(all_cdrs), defaultdict(list), []
    for cdr in merged:
        cdrs[traffic.find_call_by_dialled_uri(cdr["callee"])].append(cdr)
    for call in traffic.calls.values():
        original = call.call_before_transfer or call
        parts = filter(None, (original, original.transfer_target_call))
        has_failed = call.is_from_dialler or any(any(_find_call_violations(part)) for part in parts)
        found += [Violation(detail, call, kind) for kind, detail in _find_call_violations(call)]
        silence_s = 0.0 if has_failed else measure_silence_s(call, recoveries)
        if silence_s > _allow_silence_s(call, cdrs[call], len(recoveries)):
            periods = ", ".join(f"{start:.1f} to {end:.1f}" for start, end in list_silences(call, recoveries))
            found.append(
                Violation(f"for {silence_s:.1f} s that no failed relay explains ({periods})", call, Kind.SILENT)
            )
        found += find_cdr_violations(call, cdrs[call], has_failed, traffic.decks)
    return AuditResult(*apply_excuses(found, excuses), len(all_cdrs) - len(merged))


def _allow_silence_s(call: Call, cdrs: Sequence[Cdr], recovery_count: int) -> float:
    if call.habit is Habit.NONE or not recovery_count:
        return MAX_OTHER_SILENCE_S
    if call.habit.can_move:
        return _MAX_REMEDY_S * recovery_count
    silence_s = measure_silence_s(call)
    return silence_s if any(explains_silence(cdr, silence_s) for cdr in cdrs) else _MAX_UNEXPLAINED_S * recovery_count


def explains_silence(cdr: Cdr, silence_s: float) -> bool:
    """Return True if a CDR names a party without audio, or states about that long a time without a relay."""
    media = cdr.get("media") or {}
    names_party = any("no_audio_from" in move or "no_audio_to" in move for move in media.get("moves", ()))
    return names_party or media.get("seconds_without_relay", 0) >= max(silence_s - _MAX_REMEDY_S, 0.1)


def list_receptions(legs: Sequence[Leg]) -> list[Reception]:
    """Return what the two legs of a call have received, except from a muted one."""
    streams = [leg.audio for leg in legs if leg.audio]
    return [
        stream.reception
        for stream, peer in zip(streams, streams[::-1], strict=True)
        if stream is peer or not peer.is_muted
    ]


def _find_talk(call: Call) -> tuple[list[Reception], Period]:
    """Return what the parties received, and the period from the ACK to the hang-up or transfer."""
    original = call.call_before_transfer or call
    legs = [*filter(None, [original.caller]), *call.answered_legs[:1]]
    if len(legs) < 2 or not all(leg.first_acked_at for leg in legs):
        return [], (0.0, 0.0)
    period = max(leg.first_acked_at for leg in legs), call.transferred_at or original.hung_up_at
    return list_receptions(legs), period


def list_silences(call: Call, excused: Iterable[Period] = ()) -> list[Period]:
    """Return the periods without two-way audio from the ACK to the hang-up or transfer; none for a call without RTP."""
    return find_silences(*_find_talk(call), excused)


def list_packet_gaps(call: Call) -> list[Period]:
    """Return the periods in which one party received no packet at all. Choppy audio has only short ones."""
    receptions, period = _find_talk(call)
    return [gap for reception in receptions for gap in subtract(period, reception.periods)]


def measure_silence_s(call: Call, excused: Iterable[Period] = ()) -> float:
    """Return the total length of a call's silences."""
    return sum(end - start for start, end in list_silences(call, excused))


def _find_call_violations(call: Call) -> Iterator[tuple[Kind, str]]:
    """Yield the ways in which a call did not go as planned for its parties."""
    yield from _find_open_legs(call)
    if call.is_from_dialler:  # it has no plan, and `Dialler.find_overspending` judges its calls together
        return
    yield from ((Kind.FAILED, problem) for problem in call.problems)
    if call.problems or (call.call_before_transfer is not None and call.call_before_transfer.problems):
        return
    kind, answered = ALL_SCENARIOS[call.scenario_name], call.answered_legs
    expected = 200 if kind.roles_allowed_to_answer else kind.callee_response_status or kind.unanswered_status
    if call.caller is not None and call.caller.invite_final_status != expected:
        yield Kind.FAILED, f"the caller got {call.caller.invite_final_status} instead of {expected}"
    elif len(answered) != bool(kind.roles_allowed_to_answer):
        yield Kind.FAILED, f"answered by {[leg.agent.role for leg in answered]}"
    elif answered and answered[0].agent.role not in kind.roles_allowed_to_answer:
        yield Kind.FAILED, f"answered by {answered[0].agent.role}"
    elif answered:
        yield from _find_teardown_violations(call, answered[0])
    yield from _find_ringing_violations(call)


def _find_open_legs(call: Call) -> Iterator[tuple[Kind, str]]:
    """Yield the parties that the server left in an answered call for longer than its pings take to find a dead one."""
    hung_up_at = (call.call_before_transfer or call).hung_up_at
    for leg in (leg for leg in call.legs if leg.invite_final_status == 200):
        name = "caller" if leg is call.caller else "callee"
        if not leg.ended_at:
            yield Kind.LEFT_OPEN, f"the {name} never got a BYE"
        elif hung_up_at and leg.ended_at > hung_up_at + MAX_DEAD_CALL_S:
            yield Kind.LEFT_OPEN, f"the {name} got a BYE only after {leg.ended_at - hung_up_at:.0f} s"


def _find_teardown_violations(call: Call, callee: Leg) -> Iterator[tuple[Kind, str]]:
    original = call.call_before_transfer or call
    target = original.transfer_target_call
    all_legs = [*original.legs, *(target.legs if target else ())]
    # A party whose 2xx gets no ACK hangs up (RFC 3261 §13.3.1.4), so the server did not drop the call.
    gave_up_at = min((leg.ended_at for leg in all_legs if leg.end_cause == "no ACK"), default=float("inf"))
    left_at = min(original.hung_up_at or float("inf"), gave_up_at)
    for name, leg in (("caller", call.caller), ("callee", callee)):
        if leg is None or not leg.ended_at:
            continue
        is_transferor = call.transfer_target_call is not None and leg is callee
        if leg.end_cause == "no ACK":
            yield Kind.FAILED, f"the {name} never got an ACK"
        elif leg.end_cause == "own BYE" and leg.bye_status != 200:
            yield Kind.FAILED, f"the BYE of the {name} got {leg.bye_status}"
        elif not is_transferor and leg.ended_at < left_at:
            yield Kind.DROPPED, f"the {name} was cut off"
    if call.transfer_target_call is not None and call.caller is not None and not call.caller.received_reinvite_count:
        yield Kind.FAILED, "the transferee was never connected to the target"


def _find_ringing_violations(call: Call) -> Iterator[tuple[Kind, str]]:
    caller_done_at = call.cancelled_at or (call.caller.final_response_at if call.caller else 0.0)
    for leg in call.callees:
        limit = max(caller_done_at, leg.started_at) + _MAX_FAILOVER_DELAY_S
        if not leg.invite_final_status or (
            leg.invite_final_status == 487 and caller_done_at and leg.final_response_at > limit
        ):
            yield Kind.LEFT_RINGING, leg.agent.role
    called = {leg.called_number for leg in call.callees}
    if missed := [number for pair in call.mobiles.items() for number in pair if number not in called]:
        yield Kind.FAILED, f"{', '.join(missed)} never rang"
    if call.scenario_name == "unanswered" and len(call.callees) > 1:
        ringing_s = call.callees[-1].started_at - call.callees[0].started_at
        if not RING_TIMEOUT_S - _MAX_FAILOVER_DELAY_S <= ringing_s <= RING_TIMEOUT_S + _MAX_FAILOVER_DELAY_S / 2:
            yield Kind.RING_TIMEOUT, f"voicemail was called after {ringing_s:.0f} s"


def merge_cdrs(cdrs: Sequence[Cdr]) -> list[Cdr]:
    """Return one CDR per call, as `sipherd cdr merge` chooses it."""
    return [cdrs[position] for position in select_best_cdrs(cdrs)]


def read_cdrs(paths: Iterable[Path]) -> list[Cdr]:
    """Read CDR files. Identical lines from several nodes are returned only once."""
    cdr_by_text = {json.dumps(cdr): cdr for path in paths if path.is_file() for cdr in read_cdr_file(path)}
    return [cdr_by_text[text] for text in sorted(cdr_by_text)]
