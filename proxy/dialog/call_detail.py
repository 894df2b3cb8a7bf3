"""Call detail records (CDRs): builds one line of the CDR file from a dialog record.

The fields are described in docs/dialogs.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import orjson

from proxy.dialog.bridge import Joint
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.ended_call import account_of
from proxy.dialog.rejection_sources import CALLEES
from proxy.dialog.states import EndReason

Detail = dict[str, object]

HUNG_UP = {
    EndReason.DOWNSTREAM_BYE: "caller",  # OpenSIPS names the direction in which the BYE travels
    EndReason.UPSTREAM_BYE: "callee",
    EndReason.CANCELLED: "caller",
    EndReason.FAILED: "callee",
}
SUCCESS = 200


def call_detail(record: DialogRecord, variables: Iterable[bytes] = ()) -> Detail:
    """Return the CDR of a call; `variables` names the dialog variables to include."""
    leg = answering(record)
    answered_ms, ended_ms = record.answered_ms, record.ended_ms
    detail: Detail = {
        "did": record.whole_did,
        "node": record.node,
        "call_id": shown(record.call_id),
        "caller_tag": shown(record.caller.tag),
        "callee_tag": shown(leg.tag),
        "caller": shown(record.from_uri),
        "callee": shown(record.to_uri),
        "account": shown(account_of(record)),
        "forwarded_by": shown(record.forwarded_by),
        "transferred_by": shown(record.transferred_by),
        "billed_to": shown(billed_to(record)),
        "joined": shown(Joint.decode(record.joined).call),
        "source": shown(record.source),
        "destination": shown(leg.destination),
        "start": seconds(record.created_ms),
        "answer": seconds(answered_ms) if answered_ms else None,
        "end": seconds(ended_ms),
        "setup_time": _between(record.created_ms, answered_ms or ended_ms),
        "duration": _between(answered_ms, ended_ms) if answered_ms else 0.0,
        "code": SUCCESS if answered_ms else record.end_code,
        "reason": record.end_words,
        "hung_up": hung_up(record),
        "refused_by": "" if answered_ms else shown(record.refuser),
        "phrase": "" if answered_ms else shown(record.phrase),
        "gateways": shown(record.gateways),
        "number": shown(record.sent_number),
        "profiles": [[shown(name), shown(value)] for name, value in record.profiles],
        "variables": {
            shown(name): shown(record.variables[name])
            for name in variables
            if name in record.variables
        },
    }
    if record.heard:
        with suppress(orjson.JSONDecodeError):  # a record from another node may hold invalid JSON
            detail["media"] = orjson.loads(record.heard)
    others = [other for other in record.callees if other.answered_ms and other is not leg]
    if others:
        detail["forks"] = [_fork(other) for other in others]
    return detail


def billed_to(record: DialogRecord) -> bytes:
    """Return who pays for a call: a user as user@domain, or else the IP address it came from."""
    host = record.source.partition(b";")[0].rpartition(b":")[0].strip(b"[]")
    return record.forwarded_by or account_of(record) or host


def hung_up(record: DialogRecord) -> str:
    """Return which party ended or rejected the call: "caller", "callee" or "proxy"."""
    reason = EndReason(record.end_reason)
    if reason is EndReason.FAILED and record.refuser and not record.refuser.startswith(CALLEES):
        return "proxy"
    return HUNG_UP.get(reason, "proxy")


def answering(record: DialogRecord) -> Leg:
    """Return the callee leg for the CDR: the first that answered, else the last one added."""
    answered = [leg for leg in record.callees if leg.answered_ms]
    if answered:
        return min(answered, key=lambda leg: leg.answered_ms)
    return record.callees[-1] if record.callees else Leg()


def _fork(leg: Leg) -> Detail:
    """Return the CDR entry for an additional forked callee that also answered."""
    return {
        "callee_tag": shown(leg.tag),
        "destination": shown(leg.destination),
        "answer": seconds(leg.answered_ms),
        "end": seconds(leg.ended_ms) if leg.ended_ms else None,
    }


def _between(first_ms: int, last_ms: int) -> float:
    return max(0, last_ms - first_ms) / 1000


def seconds(milliseconds: int) -> float:
    """Convert a Unix time in milliseconds to seconds."""
    return milliseconds / 1000


def shown(text: bytes) -> str:
    """Decode bytes from a SIP message for JSON output, escaping invalid UTF-8."""
    return text.decode("utf-8", "backslashreplace")
