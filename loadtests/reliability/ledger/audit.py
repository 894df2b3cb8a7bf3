"""Compares what the parties of each test call observed with the planned outcome and with the nodes' CDRs."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from loadtests.reliability.ledger.agent import DOMAIN, Leg
from loadtests.reliability.ledger.audio import Period, Reception, find_silences
from loadtests.reliability.ledger.habits import Habit
from loadtests.reliability.ledger.traffic import CALL_SCENARIOS, Call, SimulatedTraffic
from proxy.dialog.duplicate_cdrs import call_key_of_cdr, rank_duplicate_cdr

RING_TIMEOUT_S: Final = 25.0  # as in the tutorial's policy
# The longest that a failover may delay a message: the outage and the next retransmission.
_MAX_FAILOVER_DELAY_S: Final = 10.0
_CDR_DURATION_TOLERANCE_S: Final = 1.0
_MISSING_CDR_VIOLATION_TEXT: Final = "CDR missing"
MAX_OTHER_SILENCE_S: Final = 0.5  # at ten packets per second: the start and the end of a call, and one move
_MAX_REMEDY_S: Final = 3.0  # for each recovery, until a further offer has cured a habit
_MAX_UNEXPLAINED_S: Final = 6.0  # the server names a silent party after five seconds

Cdr = Mapping[str, Any]


class Violation(NamedTuple):
    """A mismatch between what the user agents observed and what was planned or what the nodes recorded."""

    text: str
    call: Call | None = None

    def __str__(self) -> str:
        if self.call is None:
            return self.text
        return (
            f"{self.call.dialled_number} {'hidden ' * self.call.hides_topology}{self.call.scenario_name}: {self.text}"
        )


class AuditResult(NamedTuple):
    """The result of comparing the test calls with their planned outcomes and their CDRs."""

    violations: list[Violation]
    excused: list[Violation]  # one for each call that went wrong in a way that the manual allows
    cdrs_dropped_by_merge: int  # CDRs that `sipherd cdr merge` drops in favour of a different one

    @property
    def is_any_cdr_missing(self) -> bool:
        """True if a call has no CDR, perhaps because it has not been written yet."""
        return any(violation.text == _MISSING_CDR_VIOLATION_TEXT for violation in self.violations)


def audit_traffic(
    traffic: SimulatedTraffic,
    cdr_files: Iterable[Path],
    had_replication_outage: Callable[[Call], bool],
    was_in_split_brain: Callable[[Call], bool],
    recoveries: Sequence[Period] = (),
) -> AuditResult:
    """Compare every call with its plan and with the CDRs of all nodes.

    Args:
        traffic: The calls, with what their parties observed.
        cdr_files: The CDR files of all nodes.
        had_replication_outage: Tells whether a call changed just before its node was cut off.
            Nothing is promised for such a call.
        was_in_split_brain: Tells whether both nodes handled a call while they were disconnected.
            Such a call may fail, but it must have one CDR. Its duration may start at a
            retransmitted 2xx.
        recoveries: The periods after the loss of a media relay, in which calls with RTP may be silent.
    """
    all_cdrs, cdrs = read_cdrs(cdr_files), defaultdict(list)
    merged = merge_cdrs(all_cdrs)
    for cdr in merged:
        cdrs[traffic.find_call_by_dialled_uri(cdr["callee"])].append(cdr)
    violations, excused = [], []
    for call in traffic.calls.values():
        original_call = call.call_before_transfer or call
        has_failed = any(
            any(_find_call_violations(x)) for x in (original_call, original_call.transfer_target_call) if x is not None
        )
        call_faults = [*_find_call_violations(call)]
        silence_s = 0.0 if has_failed else measure_silence_s(call, recoveries)
        if silence_s > _allow_silence_s(call, cdrs[call], len(recoveries)):
            periods = ", ".join(f"{start:.1f} to {end:.1f}" for start, end in list_silences(call, recoveries))
            call_faults.append(f"silent: for {silence_s:.1f} s that no failed relay explains ({periods})")
        cdr_faults = [*_find_cdr_violations(call, cdrs[call], has_failed, was_in_split_brain(original_call))]
        faults = call_faults + cdr_faults
        if faults and had_replication_outage(original_call):
            excused.append(Violation("; ".join(faults), call))
            faults = []
        elif call_faults and was_in_split_brain(original_call):
            excused.append(Violation("; ".join(call_faults), call))
            faults = cdr_faults
        violations += [Violation(text, call) for text in faults]
    return AuditResult(violations, excused, len(all_cdrs) - len(merged))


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


def list_silences(call: Call, excused: Iterable[Period] = ()) -> list[Period]:
    """Return the periods without two-way audio from the ACK to the hang-up or transfer; none for a call without RTP."""
    original = call.call_before_transfer or call
    legs = [*filter(None, [original.caller]), *call.answered_legs[:1]]
    if len(legs) < 2 or not all(leg.first_acked_at for leg in legs):
        return []
    period = max(leg.first_acked_at for leg in legs), call.transferred_at or original.hung_up_at
    return find_silences(list_receptions(legs), period, excused)


def measure_silence_s(call: Call, excused: Iterable[Period] = ()) -> float:
    """Return the total length of a call's silences."""
    return sum(end - start for start, end in list_silences(call, excused))


def _find_call_violations(call: Call) -> Iterator[str]:
    """Yield the ways in which a call did not go as planned for its parties."""
    yield from (f"failed: {problem}" for problem in call.problems)
    if call.problems or (call.call_before_transfer is not None and call.call_before_transfer.problems):
        return
    kind, answered = CALL_SCENARIOS[call.scenario_name], call.answered_legs
    expected = 200 if kind.roles_allowed_to_answer else kind.callee_response_status or kind.unanswered_status
    if call.caller is not None and call.caller.invite_final_status != expected:
        yield f"failed: the caller got {call.caller.invite_final_status} instead of {expected}"
    elif len(answered) != bool(kind.roles_allowed_to_answer):
        yield f"failed: answered by {[leg.agent.role for leg in answered]}"
    elif answered and answered[0].agent.role not in kind.roles_allowed_to_answer:
        yield f"failed: answered by {answered[0].agent.role}"
    elif answered:
        yield from _find_teardown_violations(call, answered[0])
    yield from _find_ringing_violations(call)


def _find_teardown_violations(call: Call, callee: Leg) -> Iterator[str]:
    original_call = call.call_before_transfer or call
    for name, leg in (("caller", call.caller), ("callee", callee)):
        if leg is None:
            continue
        is_transferor = call.transfer_target_call is not None and leg is callee
        if not leg.ended_at:
            yield f"failed: the {name} never got a BYE"
        elif leg.end_cause == "no ACK":
            yield f"failed: the {name} never got an ACK"
        elif leg.end_cause == "own BYE" and leg.bye_status != 200:
            yield f"failed: the BYE of the {name} got {leg.bye_status}"
        elif not is_transferor and not 0 < original_call.hung_up_at <= leg.ended_at:
            yield f"failed: the {name} was cut off"
    if call.transfer_target_call is not None and call.caller is not None and not call.caller.received_reinvite_count:
        yield "failed: the transferee was never connected to the target"


def _find_ringing_violations(call: Call) -> Iterator[str]:
    caller_done_at = call.cancelled_at or (call.caller.final_response_at if call.caller else 0.0)
    for leg in call.callees:
        limit = max(caller_done_at, leg.started_at) + _MAX_FAILOVER_DELAY_S
        if not leg.invite_final_status or (
            leg.invite_final_status == 487 and caller_done_at and leg.final_response_at > limit
        ):
            yield f"left ringing: {leg.agent.role}"
    if call.scenario_name == "unanswered" and len(call.callees) > 1:
        ringing_s = call.callees[-1].started_at - call.callees[0].started_at
        if not RING_TIMEOUT_S - _MAX_FAILOVER_DELAY_S <= ringing_s <= RING_TIMEOUT_S + _MAX_FAILOVER_DELAY_S / 2:
            yield f"ring timeout wrong: voicemail was called after {ringing_s:.0f} s"


def _find_cdr_violations(call: Call, cdrs: Sequence[Cdr], has_failed: bool, is_split: bool = False) -> Iterator[str]:
    """Yield the ways in which a call's CDRs differ from what its parties observed.

    `cdrs` are the call's CDRs, merged from all nodes. If `has_failed` is True, only the number of
    CDRs is checked, because the parties of a failed call may disagree about what happened.
    `is_split` is True if the call took place during a split brain.
    """
    if len(cdrs) > 1 + (has_failed and _count_late_answers(call, cdrs)):
        yield f"CDRs conflict: {[_summarize_cdr(item) for item in cdrs]}"
    elif not cdrs and call.callees:
        yield _MISSING_CDR_VIOLATION_TEXT
    elif cdrs and not has_failed:
        cdr, answered = cdrs[0], call.answered_legs
        status = 200 if call.caller is None else call.caller.invite_final_status
        if cdr["code"] != status:
            yield f"CDR wrong: the caller got {status}, but it says {_summarize_cdr(cdr)}"
        elif answered:
            yield from _find_billing_violations(call, answered[0], cdr, is_split)


def _count_late_answers(call: Call, cdrs: Sequence[Cdr]) -> int:
    """Return how many CDRs rightly show a gateway whose answer the call could no longer take (rule R31)."""
    late = [cdr for cdr in cdrs if cdr["reason"] == "SIP Race Condition" and not cdr["duration"]]
    hung_up = {leg.agent.role for leg in call.answered_legs if leg.ended_at}
    spare_answers = len(call.answered_legs) - sum(cdr["code"] == 200 for cdr in cdrs if cdr not in late)
    return min(len(hung_up & {cdr["gateways"].rpartition(" ")[2] for cdr in late}), max(spare_answers, 0))


def _find_billing_violations(call: Call, callee: Leg, cdr: Cdr, is_split: bool) -> Iterator[str]:
    original_call = call.call_before_transfer or call
    legs = [original_call.caller, *(original_call.transfer_target_call or original_call).answered_legs]
    last_at = max(max(leg.ended_at, leg.bye_completed_at) for leg in legs if leg is not None)
    confirmed_at = callee.first_acked_at if call.caller is None else call.caller.final_response_at
    if is_split:  # the node that writes the CDR may have seen only a retransmission
        confirmed_at = max(confirmed_at, callee.last_acked_at)
    min_duration_s = original_call.hung_up_at - confirmed_at
    max_duration_s = last_at - callee.final_response_at
    if not min_duration_s - _CDR_DURATION_TOLERANCE_S <= cdr["duration"] <= max_duration_s + _CDR_DURATION_TOLERANCE_S:
        expected = f"{min_duration_s:.1f} to {max_duration_s:.1f} s"
        yield f"duration wrong: {expected}, but it says {_summarize_cdr(cdr)}"
    role = callee.agent.role
    if cdr["gateways"].rpartition(" ")[2] != ("" if role == "phone" else role):
        yield f"gateway wrong: {role} answered, but it says {_summarize_cdr(cdr)}"
    elif role != "phone" and cdr["number"] != call.dialled_number:
        yield f"number wrong: it says {cdr['number']!r}"
    if call.billed_user and cdr["billed_to"] != f"{call.billed_user}@{DOMAIN}":
        yield f"payer wrong: it says {cdr['billed_to']!r}"


def _summarize_cdr(cdr: Cdr) -> str:
    return " ".join(str(cdr[name]) for name in ("did", "code", "duration", "reason", "gateways"))


def merge_cdrs(cdrs: Iterable[Cdr]) -> list[Cdr]:
    """Return one CDR per call, as `sipherd cdr merge` chooses it."""
    return [*{call_key_of_cdr(cdr): cdr for cdr in sorted(cdrs, key=rank_duplicate_cdr)}.values()]


def read_cdrs(paths: Iterable[Path]) -> list[Cdr]:
    """Read CDR files. Identical lines from several nodes are returned only once."""
    lines = {line for path in paths if path.is_file() for line in path.read_text().splitlines()}
    return [json.loads(line) for line in sorted(lines)]
