"""Presents the outcome of one call, as JSON data and as text."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from proxy.api.public.rate import Rate
from sipherd.explain.calls import Call, describe_address
from sipherd.explain.simulation import Attempt, Outcome


def build_call_report(call: Call, outcome: Outcome, sources: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Return the result of `--json`. `sources` has the lines of the policy's files, as far as they are known."""
    return {
        "uri": call.request_uri,
        "from": call.from_uri,
        "source": describe_address(call.source),
        "account": outcome.account,
        "result": _classify(outcome),
        "lines": [
            {**each._asdict(), "text": "".join(sources[each.file][each.line - 1 : each.line]).rstrip()}
            for each in outcome.lines
        ],
        "attempts": [_report_attempt(attempt) for attempt in outcome.attempts],
        "forwards": outcome.forwards,
        "skipped": outcome.skipped,
        "status": outcome.status,
        "reason": outcome.reason,
        "cause": outcome.cause,
        "redirects": outcome.redirects,
        **({"recorders": outcome.recorders} if outcome.recorders else {}),
        "error": outcome.error,
        "not_run": outcome.withheld,
        "log": [*dict.fromkeys(_format_log_event(*each) for each in outcome.log if "trace" not in each[1])],
    }


def _classify(outcome: Outcome) -> str:
    if outcome.error or outcome.is_undetermined:
        return "error" if outcome.error else "undetermined"
    if outcome.attempts:
        return "forwarded"
    return {0: "dropped", 2: "answered", 3: "redirected"}.get(outcome.status // 100, "rejected")


def _report_attempt(attempt: Attempt) -> dict[str, Any]:
    uri, invite = (b"", b"") if attempt.invite is None else (attempt.invite.request_uri, attempt.invite.data)
    texts = {"uri": uri.decode(errors="replace"), "invite": invite.decode(errors="replace")}
    return {**attempt._asdict(), **texts, "rate": attempt.rate and _report_rate(attempt.rate)}


def _report_rate(rate: Rate) -> dict[str, Any]:
    """Return a rate with its amounts as text, because readers of JSON would round numbers."""
    return rate._asdict() | {"per_minute": str(rate.per_minute), "connection_fee": str(rate.connection_fee)}


def _format_rate(rate: Mapping[str, Any]) -> str:
    fee = f" and {rate['connection_fee']} per call" if rate["connection_fee"].strip("0.") else ""
    return (
        f"{rate['per_minute']} per minute{fee} at {rate['first_increment']}/{rate['increment']} for +{rate['prefix']}"
    )


def _format_log_event(event: str, fields: Mapping[str, object]) -> str:
    values = {name: each.decode(errors="replace") if isinstance(each, bytes) else each for name, each in fields.items()}
    return " ".join([event, *(f"{name}={value}" for name, value in values.items())])


def format_call_report(report: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of text for the result of `build_call_report`."""
    yield f"Call:   {report['uri']} from {report['from']} at {report['source']}"
    yield f"Result: {_format_result(report)}"
    invite = next((attempt["invite"] for attempt in report["attempts"] if attempt["invite"]), "")
    sections = {
        "Policy lines": [*_format_policy_lines(report["lines"])],
        "Destinations, in failover order": [*_format_attempts(report)],
        "Forwards": [_format_forward(forward) for forward in report["forwards"]],
        "Recording": [f"by SIPREC to {report['recorders']}, from the answer on"] if "recorders" in report else [],
        "Skipped": [f"{name}: {reason}" for name, reason in report["skipped"].items()],
        "Not run": report["not_run"],
        "Log": report["log"],
        "First INVITE": invite.splitlines(),
    }
    for title, lines in sections.items():
        if lines:
            yield from ("", f"{title}:", *(f"  {line}".rstrip() for line in lines))


def _format_result(report: Mapping[str, Any]) -> str:
    first_names = dict.fromkeys(attempt["name"] for attempt in report["attempts"] if attempt["step"] == 1)
    texts = {
        "error": f"the policy fails at {report['error']}",
        "undetermined": "undetermined, because the policy waits for something that was not run",
        "forwarded": f"forwarded to {', '.join(first_names)}",
        "dropped": "dropped without a response",
    }
    detail = report["cause"] or ", ".join(report["redirects"])
    response = f"{report['result']} with {report['status']} {report['reason']}" + f" ({detail})" * bool(detail)
    return texts.get(report["result"], response)


def _format_forward(forward: Mapping[str, Any]) -> str:
    text = f"{forward['user']} to {forward['target']} ({forward['reason']})"
    return f"{text}, which ends with {forward['code']}" if "code" in forward else text


def _format_policy_lines(lines: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    labels = [f"{Path(line['file']).name}:{line['line']}" for line in lines]
    width, failed_steps = max(map(len, labels), default=0), 0
    for label, line in zip(labels, lines, strict=True):
        if line["failed_steps"] != failed_steps:
            failed_steps = line["failed_steps"]
            yield f"If destination {failed_steps} fails:"
        yield f"{label:{width}} {line['text'].expandtabs(4)}"


def _format_attempts(report: Mapping[str, Any]) -> Iterator[str]:
    for attempt in report["attempts"]:
        peers = ", ".join(name for name in attempt["balanced"] if name not in (attempt["name"], *report["skipped"]))
        address = "" if attempt["address"] in attempt["uri"] else f"at {attempt['address']}"
        payer = attempt["forwarded_by"] and f"billed to {attempt['forwarded_by']}"
        price = attempt["rate"] and _format_rate(attempt["rate"])
        notes = ", ".join(filter(None, (address, attempt["origin"], price, peers and f"balanced with {peers}", payer)))
        yield f"{attempt['step']}. {attempt['name']}  {attempt['uri']}" + f"  ({notes})" * bool(notes)
    if report["attempts"] and report["status"]:
        yield f"If all fail, the caller gets {report['status']} {report['reason']}."
