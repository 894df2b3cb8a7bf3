"""Attributes the harm that calls suffered to the faults that were injected."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from loadtests.reliability.ledger.audit import MAX_OTHER_SILENCE_S, Violation, list_silences
from loadtests.reliability.ledger.traffic import Call

FaultLog = Sequence[tuple[float, str]]  # when each fault began, and its name
_NO_FAULT: Final = "calm"


def _find_fault_at(moment: float, faults: FaultLog) -> str:
    return next((name for began_at, name in reversed(faults) if began_at <= moment), _NO_FAULT)


def describe_with_cause(violation: Violation, faults: FaultLog) -> str:
    """Return a violation's text, followed by the faults during the life of its call."""
    if violation.call is None:
        return str(violation)
    call = violation.call
    ended_at = max((max(leg.ended_at, leg.bye_completed_at) for leg in call.legs), default=call.began_at)
    names = [_find_fault_at(call.began_at, faults), *(name for at, name in faults if call.began_at < at <= ended_at)]
    return f"{violation} (during: {', '.join(names)})"


def summarize_silence(calls: Iterable[Call], faults: FaultLog) -> dict[str, dict[str, float]]:
    """Return the number of silent calls and their longest silence, by the fault during which the longest gap ended."""
    silences = defaultdict(list)
    for call in calls:
        gaps = [(end - start, end) for start, end in list_silences(call)]
        if (total_s := sum(length for length, _ in gaps)) > MAX_OTHER_SILENCE_S:
            silences[_find_fault_at(max(gaps)[1], faults)].append(total_s)
    return {name: {"calls": len(found), "longest_s": round(max(found), 1)} for name, found in silences.items()}
