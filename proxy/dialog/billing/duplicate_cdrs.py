"""The rule by which one CDR of a call supersedes another (docs/billing.md#cdrs-in-a-cluster).

It depends only on the two CDRs, so every reader picks the same one, in whatever order it gets them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import orjson

from proxy.dialog.billing.call_end import END_RANK_BITS, FLAG_BY_END_BASIS, rank_end, read_ranked_end
from proxy.dialog.encoding.layout import FLAG_END_INFERRED_FROM_TIMEOUT
from proxy.dialog.replication.call_identity import MAX_START_DIFFERENCE_MS, CallTimes, is_same_call
from proxy.dialog.replication.outcome_certainty import EndEvidence, rate_end
from proxy.dialog.states import END_REASON_TEXTS, EndReason

CdrFields = Mapping[str, Any]

_MAX_CALL_END_TIME_MS: Final = (1 << 48) - 1
# The parts of a rank above that of the end.
_ANSWER_OBSERVED: Final = 1 << END_RANK_BITS
_ANSWERED: Final = 2 << END_RANK_BITS
_REASON_BY_TEXT: Final = {text: reason for reason, text in END_REASON_TEXTS.items()}


class CdrSummary(NamedTuple):
    """The fields that identify the other CDRs of a call, and that decide among them."""

    call_key: str
    rank: int
    start_ms: int

    @property
    def times(self) -> CallTimes:
        """The times that `is_same_call` compares."""
        evidence, end_ms = read_ranked_end(self.rank)
        has_hung_up = self.rank & _ANSWERED and evidence == EndEvidence.OBSERVED
        return CallTimes(self.start_ms, end_ms if has_hung_up else 0)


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


def _rank_answer(cdr: CdrFields) -> int:
    if cdr.get("answer") is None:
        return 0
    if "answer" in (cdr.get("inferred") or ()):
        is_observed = "answer_margin" in cdr  # then only its time is in doubt
    else:  # Earlier versions have no `inferred` field. They give a missed answer the time of the BYE.
        is_observed = cdr["answer"] != cdr.get("end") or "end_basis" in cdr
    return _ANSWERED | (_ANSWER_OBSERVED if is_observed else 0)


def _rate_end(cdr: CdrFields) -> int:
    if "end" not in (cdr.get("inferred") or ()) and cdr.get("code") != 408:
        return EndEvidence.OBSERVED
    flags = FLAG_END_INFERRED_FROM_TIMEOUT | FLAG_BY_END_BASIS.get(str(cdr.get("end_basis")), 0)
    return rate_end(_REASON_BY_TEXT.get(str(cdr.get("reason")), EndReason.NONE), flags)


def rank_duplicate_cdr(cdr: CdrFields) -> int:
    """Return the sort key among duplicate CDRs of one call; the highest supersedes the others.

    The CDR with the more certain answer ranks higher, and then the one with the better end.
    """
    return _rank_answer(cdr) | rank_end(_rate_end(cdr), round(float(cdr.get("end") or 0) * 1_000))


def end_ms_of_rank(rank: int) -> int:
    """Return the end time of the CDR that has this rank."""
    return read_ranked_end(rank)[1]


def read_start_ms(cdr: CdrFields) -> int:
    """Return a CDR's start. A missing or invalid one counts as 0."""
    start = cdr.get("start")
    return round(start * 1_000) if isinstance(start, int | float) and 0 <= start < _MAX_CALL_END_TIME_MS / 1_000 else 0


def summarize_cdr(cdr: CdrFields) -> CdrSummary:
    """Return a CDR's summary."""
    return CdrSummary(call_key_of_cdr(cdr), rank_duplicate_cdr(cdr), read_start_ms(cdr))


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
