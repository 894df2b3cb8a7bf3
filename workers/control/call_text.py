"""Describes the forwards, the failed attempts, the end and the audio of a call in the history, as plain text."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import orjson

from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.dialog.states import END_REASON_TEXTS, EndReason
from proxy.limits.causes import CAUSES
from proxy.shm.history import HistoryEvent
from proxy.sip.reason import Q850_CAUSE_NAMES, find_q850_cause

_ENDING_BY_REASON: Final = {
    END_REASON_TEXTS[EndReason.DOWNSTREAM_BYE]: "the caller hung up",
    END_REASON_TEXTS[EndReason.UPSTREAM_BYE]: "the callee hung up",
    END_REASON_TEXTS[EndReason.MI_TERMINATION]: "the server ended the call on request",
}
_OTHER_PARTY: Final = {"caller": "callee", "callee": "caller"}
_AUDIO_MEASURES: Final = {
    "packets": "{:,} packets",
    "lost_percent": "{:g} % lost",
    "jitter_ms": "jitter {:g} ms",
    "mos": "MOS {:g}",
    "idle_seconds": "none in the last {} s",
}
_FORWARD_REASON_TEXTS: Final = {  # RFC 5806
    "unconditional": "always",
    "user-busy": "when busy",
    "no-answer": "after no answer",
    "unavailable": "when unreachable",
    "time-of-day": "outside the opening hours",
    "do-not-disturb": "on do not disturb",
    "deflection": "by the phone",
    "follow-me": "while the phones rang",
}
_LOCAL_CAUSES: Final = ("media_relay", "forbidden_target")
_CALLEE_CAUSES: Final = ("busy", "declined", "no_answer")
_MALFORMED: Final = (AttributeError, LookupError, TypeError, ValueError)  # the JSON may come from another node


def describe_call_summary(event: HistoryEvent, min_loss_percent: float = 0) -> list[str]:
    """Return the clauses that follow the outcome of a call. RTP with less loss than the minimum is not mentioned."""
    clauses = [_describe_end(event)]
    if attempts := list_failed_attempts(event):
        clauses.append("tried " + ", ".join(f"{name}: {result}" for name, result in attempts))
    with suppress(*_MALFORMED):
        clauses += _describe_audio(orjson.loads(event.media or b"{}"), min_loss_percent)
    return [clause for clause in clauses if clause]


def describe_forwards(event: HistoryEvent) -> list[str]:
    """Return a clause for each forward of a call, such as "forwarded by bob@example.com to +4915112345678 (always)"."""
    try:
        return [_describe_forward(forward) for forward in orjson.loads(event.forwards or b"[]")]
    except _MALFORMED:
        return []


def _describe_forward(forward: dict[str, Any]) -> str:
    notes = _FORWARD_REASON_TEXTS.get(forward["reason"], forward["reason"])
    if "code" in forward:
        notes += "; cancelled" if forward["code"] == 487 else f"; failed with {forward['code']}"
    return f"forwarded by {forward['user']} to {forward['target']} ({notes})"


def list_failed_attempts(event: HistoryEvent) -> list[tuple[str, str]]:
    """Return the gateway or address of each failed attempt, with its result."""
    try:
        attempts = orjson.loads(event.failed_attempts or b"[]")
        return [(str(each.get("gateway") or each["destination"]), _describe_result(each)) for each in attempts]
    except _MALFORMED:
        return []


def list_uncontacted_gateways(event: HistoryEvent) -> list[str]:
    """Return the gateways whose attempts failed in this node, before a request was sent."""
    try:
        attempts = orjson.loads(event.failed_attempts or b"[]")
        return [str(x.get("gateway")) for x in attempts if "code" not in x and x["cause"] in _LOCAL_CAUSES]
    except _MALFORMED:
        return []


def list_failed_gateways(event: HistoryEvent) -> list[str]:
    """Return the gateways whose attempts failed for another cause than a busy or absent callee."""
    try:
        attempts = orjson.loads(event.failed_attempts or b"[]")
        return [str(x["gateway"]) for x in attempts if "gateway" in x and x.get("cause") not in _CALLEE_CAUSES]
    except _MALFORMED:
        return []


def _describe_result(attempt: dict[str, Any]) -> str:
    if "code" not in attempt:
        cause = CAUSES.get(attempt["cause"].encode())
        return str(attempt["cause"]) if cause is None else cause.text
    patterns = {"code": "{}", "phrase": '"{}"', "details": "({})"}
    return " ".join(pattern.format(attempt[name]) for name, pattern in patterns.items() if name in attempt)


def _describe_end(event: HistoryEvent) -> str:
    reason, header = decode_utf8_for_json(event.reason), decode_utf8_for_json(event.hangup_reason)
    if "text=" not in header and (name := Q850_CAUSE_NAMES.get(find_q850_cause(event.hangup_reason))):
        header += f", {name}"
    if event.code != 200 or not reason:
        return f"Reason: {header}" if header else ""
    ending = _ENDING_BY_REASON.get(reason, f"the server ended the call ({reason})")
    return f"{ending} (Reason: {header})" if header else ending


def _describe_audio(media: dict[str, Any], min_loss_percent: float) -> list[str]:
    clauses = [
        f"audio from {party} to {_OTHER_PARTY[party]} stopped about {seconds:,} s after the answer"
        for party, seconds in media.get("stopped", {}).items()
    ]
    if media.get("on_hold"):
        clauses.append("the call ended on hold")
    for party in _OTHER_PARTY:
        sent = media.get(party, {})
        measures = [pattern.format(sent[name]) for name, pattern in _AUDIO_MEASURES.items() if name in sent]
        if measures and sent.get("lost_percent", 0) >= min_loss_percent:
            clauses.append(f"RTP from the {party}: {', '.join(measures)}")
    return clauses
