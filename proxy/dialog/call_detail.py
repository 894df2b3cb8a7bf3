"""Call detail records (CDRs): builds one line of the CDR file from a dialog record.

The fields are described in docs/billing.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import orjson

from proxy.dialog.bridge import Bridge
from proxy.dialog.clock_steps import decode_step
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.ended_call import caller_account
from proxy.dialog.layout import ANSWER_INFERRED, END_INFERRED
from proxy.dialog.rejection_sources import REMOTE_SOURCES
from proxy.dialog.states import EndReason

CdrDict = dict[str, object]

ENDING_PARTY_BY_REASON = {
    EndReason.DOWNSTREAM_BYE: "caller",  # OpenSIPS names the direction in which the BYE travels
    EndReason.UPSTREAM_BYE: "callee",
    EndReason.CANCELLED: "caller",
    EndReason.FAILED: "callee",
}
SUCCESS = 200
INFERENCE_FLAGS = {"answer": ANSWER_INFERRED, "end": END_INFERRED}


def build_cdr(record: DialogRecord, variables: Iterable[bytes] = ()) -> CdrDict:
    """Return the CDR of a call; `variables` names the dialog variables to include."""
    leg = _answering_leg(record)
    answered_ms, ended_ms = record.answered_ms, record.ended_ms
    start = record.created_ms - decode_step(record.start_step)
    answer, end = (
        answered_ms - decode_step(record.answer_step),
        ended_ms - decode_step(record.end_step),
    )
    detail: CdrDict = {
        "did": record.unique_did,
        "node": record.node,
        "call_id": decode_for_json(record.call_id),
        "caller_tag": decode_for_json(record.caller.tag),
        "callee_tag": decode_for_json(leg.tag),
        "caller": decode_for_json(record.from_uri),
        "callee": decode_for_json(record.to_uri),
        "account": decode_for_json(caller_account(record)),
        "forwarded_by": decode_for_json(record.forwarded_by),
        "transferred_by": decode_for_json(record.transferred_by),
        "billed_to": decode_for_json(billed_to(record)),
        "joined": decode_for_json(Bridge.decode(record.bridge_state).partner_unique_did),
        "source": decode_for_json(record.source),
        "destination": decode_for_json(leg.destination),
        "start": ms_to_seconds(record.created_ms),
        "answer": ms_to_seconds(answered_ms) if answered_ms else None,
        "end": ms_to_seconds(ended_ms),
        "setup_time": _elapsed_seconds(start, answer if answered_ms else end),
        "duration": _elapsed_seconds(answer, end) if answered_ms else 0.0,
        "code": SUCCESS if answered_ms else record.end_code,
        "reason": record.end_reason_text,
        "hung_up": _ending_party(record),
        "refused_by": "" if answered_ms else decode_for_json(record.rejected_by),
        "phrase": "" if answered_ms else decode_for_json(record.rejection_phrase),
        "gateways": decode_for_json(record.gateways_tried),
        "number": decode_for_json(record.sent_number),
        "profiles": [
            [decode_for_json(name), decode_for_json(value)] for name, value in record.profiles
        ],
        "variables": {
            decode_for_json(name): decode_for_json(record.variables[name])
            for name in variables
            if name in record.variables
        },
    }
    if record.media_stats:
        with suppress(orjson.JSONDecodeError):  # a record from another node may hold invalid JSON
            detail["media"] = orjson.loads(record.media_stats)
    others = [other for other in record.callees if other.answered_at_ms and other is not leg]
    if others:
        detail["forks"] = [_fork_entry(other) for other in others]
    if record.attest or record.verstat:
        detail["attest"] = decode_for_json(record.attest)
        detail["origid"] = decode_for_json(record.origid)
        detail["verstat"] = decode_for_json(record.verstat)
    if inferred := [name for name, flag in INFERENCE_FLAGS.items() if record.flags & flag]:
        detail["inferred"] = inferred
    return detail


def billed_to(record: DialogRecord) -> bytes:
    """Return who pays for a call: a user as user@domain, or else the IP address it came from."""
    host = record.source.partition(b";")[0].rpartition(b":")[0].strip(b"[]")
    return record.forwarded_by or caller_account(record) or host


def _ending_party(record: DialogRecord) -> str:
    """Return which party ended or rejected the call: "caller", "callee" or "proxy"."""
    reason = EndReason(record.end_reason)
    if (
        reason is EndReason.FAILED
        and record.rejected_by
        and not record.rejected_by.startswith(REMOTE_SOURCES)
    ):
        return "proxy"
    return ENDING_PARTY_BY_REASON.get(reason, "proxy")


def _answering_leg(record: DialogRecord) -> Leg:
    """Return the callee leg for the CDR: the first that answered, else the last one added."""
    answered = [leg for leg in record.callees if leg.answered_at_ms]
    if answered:
        return min(answered, key=lambda leg: leg.answered_at_ms)
    return record.callees[-1] if record.callees else Leg()


def _fork_entry(leg: Leg) -> CdrDict:
    """Return the CDR entry for an additional forked callee that also answered."""
    return {
        "callee_tag": decode_for_json(leg.tag),
        "destination": decode_for_json(leg.destination),
        "answer": ms_to_seconds(leg.answered_at_ms),
        "end": ms_to_seconds(leg.ended_at_ms) if leg.ended_at_ms else None,
    }


def _elapsed_seconds(first_ms: int, last_ms: int) -> float:
    return max(0, last_ms - first_ms) / 1000


def ms_to_seconds(milliseconds: int) -> float:
    """Convert a Unix time in milliseconds to seconds."""
    return milliseconds / 1000


def decode_for_json(text: bytes) -> str:
    """Decode bytes from a SIP message for JSON output, escaping invalid UTF-8."""
    return text.decode("utf-8", "backslashreplace")
