"""The rule by which one CDR of a call supersedes another (docs/billing.md#cdrs-in-a-cluster).

It depends only on the two CDRs, so every reader picks the same one, in whatever order it gets them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import orjson

CdrFields = Mapping[str, Any]

_MAX_CALL_END_TIME_MS: Final = (1 << 48) - 1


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
    """Return a key that is equal for all CDRs of one call, and for no others.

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
    return is_answered << 2 | has_answer_time << 1 | (not is_timeout)


def rank_duplicate_cdr(cdr: CdrFields) -> int:
    """Return the sort key among duplicate CDRs of one call; the highest supersedes the others.

    The CDR with the more certain outcome ranks higher, and then the one with the earlier end.
    """
    end_ms = round(float(cdr.get("end") or 0) * 1_000)
    return _outcome_certainty(cdr) << 48 | _MAX_CALL_END_TIME_MS - end_ms
