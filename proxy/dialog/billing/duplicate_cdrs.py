"""The rule by which one CDR of a call supersedes another (docs/billing.md#cdrs-in-a-cluster).

It depends only on the two CDRs, so every reader picks the same one, in whatever order it gets them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import orjson

from proxy.dialog.replication.call_identity import MAX_START_DIFFERENCE_MS, CallTimes, is_same_call

CdrFields = Mapping[str, Any]

_MAX_CALL_END_TIME_MS: Final = (1 << 48) - 1
_CERTAINTY_SHIFT: Final = 48  # the position of the certainty in a rank
# The parts of a certainty.
_ANSWERED: Final = 4
_ANSWER_OBSERVED: Final = 2
_END_OBSERVED: Final = 1


class CdrSummary(NamedTuple):
    """What is needed to find the other CDRs of a call, and to choose among them."""

    call_key: str
    rank: int
    start_ms: int

    @property
    def times(self) -> CallTimes:
        """The times that `is_same_call` compares."""
        certainty = self.rank >> _CERTAINTY_SHIFT
        has_hung_up = certainty & _ANSWERED and certainty & _END_OBSERVED
        return CallTimes(self.start_ms, end_ms_of_rank(self.rank) if has_hung_up else 0)


def parse_cdr_line(line: bytes) -> CdrFields:
    """Parse one line of a CDR file. Return {} if it is not a sipherd CDR."""
    try:
        cdr = orjson.loads(line)
    except orjson.JSONDecodeError:
        return {}
    return cdr if is_cdr(cdr) else {}


def is_cdr(value: object) -> bool:
    """Return True if a parsed JSON value is a CDR: a dict with a dialog ID and valid `end` and `inferred` fields."""
    if not isinstance(value, dict) or "did" not in value:
        return False
    end = value.get("end") or 0
    is_valid_time = isinstance(end, int | float) and 0 <= end < _MAX_CALL_END_TIME_MS / 1_000
    return is_valid_time and isinstance(value.get("inferred") or [], list)


def call_key_of_cdr(cdr: CdrFields) -> str:
    """Return a key that is equal for all CDRs of one call. A caller can give other calls the same key.

    Only the last part of the dialog ID (`did`) is used. If two nodes have routed the same
    INVITE, the other parts of their dialog IDs differ.
    """
    number = str(cdr["did"]).rpartition(".")[2]
    return f"{number} {cdr.get('caller_tag', '')} {cdr.get('call_id', cdr['did'])}"


def _outcome_certainty(cdr: CdrFields) -> int:
    """Return how reliable a CDR's account of its call is, as a score from 0 to 7, for choosing
    between duplicate CDRs. An answered call scores 4, an observed answer time adds 2, and an end
    that was not a timeout adds 1.
    """
    inferred = cdr.get("inferred") or ()
    is_answered = cdr.get("answer") is not None
    # Earlier versions have no `inferred` field. They give a missed answer the time of the BYE.
    has_answer_time = is_answered and "answer" not in inferred and cdr["answer"] != cdr.get("end")
    is_timeout = "end" in inferred or cdr.get("code") == 408
    parts = (_ANSWERED, is_answered), (_ANSWER_OBSERVED, has_answer_time), (_END_OBSERVED, not is_timeout)
    return sum(score for score, applies in parts if applies)


def rank_duplicate_cdr(cdr: CdrFields) -> int:
    """Return the sort key among duplicate CDRs of one call; the highest supersedes the others.

    The CDR with the more certain outcome ranks higher, and then the one with the earlier end.
    """
    end_ms = round(float(cdr.get("end") or 0) * 1_000)
    return _outcome_certainty(cdr) << _CERTAINTY_SHIFT | _MAX_CALL_END_TIME_MS - end_ms


def end_ms_of_rank(rank: int) -> int:
    """Return the end time of the CDR that has this rank."""
    return _MAX_CALL_END_TIME_MS - (rank & _MAX_CALL_END_TIME_MS)


def summarize_cdr(cdr: CdrFields) -> CdrSummary:
    """Return a CDR's summary. A missing or invalid `start` counts as 0."""
    start = cdr.get("start")
    is_valid = isinstance(start, int | float) and 0 <= start < _MAX_CALL_END_TIME_MS / 1_000
    return CdrSummary(call_key_of_cdr(cdr), rank_duplicate_cdr(cdr), round(cdr["start"] * 1_000) if is_valid else 0)


class DistinctCalls:
    """A set of calls. Add the CDRs in descending rank, so that the best one of each call is accepted."""

    def __init__(self) -> None:
        # by call key and period of the start, because a caller may repeat one key for months
        self._calls: defaultdict[tuple[str, int], list[CallTimes]] = defaultdict(list)

    def add(self, cdr: CdrSummary) -> bool:
        """Add a CDR's call. Return False if the set already has that call."""
        period, times = cdr.start_ms // MAX_START_DIFFERENCE_MS, cdr.times
        for neighbour in (period - 1, period, period + 1):
            if any(is_same_call(times, known) for known in self._calls.get((cdr.call_key, neighbour), ())):
                return False
        self._calls[cdr.call_key, period].append(times)
        return True


def select_best_cdrs(cdrs: Iterable[CdrFields]) -> list[int]:
    """Return the positions of the CDRs that no other one supersedes, in ascending order."""
    calls = DistinctCalls()
    by_rank = sorted(enumerate(map(summarize_cdr, cdrs)), key=lambda each: (-each[1].rank, each[1].start_ms))
    return sorted(position for position, summary in by_rank if calls.add(summary))
