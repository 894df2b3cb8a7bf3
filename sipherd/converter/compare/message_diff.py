"""Compares the messages that two servers sent in one scenario."""

from __future__ import annotations

import re
from difflib import unified_diff
from itertools import zip_longest
from typing import Final

from proxy.sip.message import parse
from sipherd.converter.compare.scenarios import CapturedMessage, ScenarioStep

_DELAY_TOLERANCE_S, _DELAY_TOLERANCE_FRACTION = 0.4, 0.1  # of a delay
# Headers that each server fills in its own way. sipherd/converter/README.md lists what is not compared.
_IGNORED_HEADERS: Final = ("content-length", "max-forwards", "max-breadth", "server", "warning", "p-registrar-error")
# Header name, and what is removed from its value: tokens that only their author reads.
_IGNORED_TOKEN_REGEX_BY_HEADER: Final = {
    "via": r"(?::5060)?;.*",
    "route": r";(?!transport=)[^;>]*",
    "record-route": r";(?!transport=)[^;>]*|:5060",
    "to": r";tag=(?!calle).*",
    "contact": r";(?:alias|received|did|th|thinfo)=(?:\"[^\"]*\"|[^;>]*)",
    "www-authenticate": r"(?<=\"),.*",
    "proxy-authenticate": r"(?<=\"),.*",
}


def describe_message(captured: CapturedMessage) -> list[str]:
    """Return a SIP message as text lines for comparison: addresses and start line, headers, body."""
    (transport, (host, port), server), message = captured.flow, parse(captured.data)
    head, _, body = captured.data.decode("utf-8", "replace").partition("\r\n\r\n")
    start, *lines = head.split("\r\n")
    method = message.cseq_method
    is_internal = start.startswith("SIP/2.0 500") or start.endswith(("/SL)", "/TM)"))
    if not message.is_request and (method == "CANCEL" or is_internal):
        start = str(message.status)  # the reason phrase is the server's, not the script's
    source = f"{server[0]}:{server[1]}" if transport == "udp" else "connection"
    found = [f"{transport} {source} > {host}:{port} {start.replace('SIP/2.0', '').strip()}"]
    if method == "CANCEL" or is_internal or (method == "ACK" and len(message.named(b"Via")) == 1):
        return found  # the server's own message
    ignored = _IGNORED_HEADERS + (
        ("accept", "allow", "supported") if method in ("OPTIONS", "REGISTER") and not message.is_request else ()
    )
    headers = [(name.strip().lower(), value) for name, _, value in (h.partition(":") for h in lines)]
    for name, value in sorted(headers, key=lambda item: item[0]):
        for item in re.split(r",\s*(?=<|SIP/)", value) if name in _IGNORED_TOKEN_REGEX_BY_HEADER else [value]:
            line = f"  {name}: {re.sub(_IGNORED_TOKEN_REGEX_BY_HEADER.get(name, '$^'), '', item.strip())}"
            if name not in ignored and not (name.endswith("-authenticate") and line in found):
                found.append(line)
    return [*found, *(f"  | {line}" for line in body.splitlines())]


def format_messages_of_scenario_step(step: ScenarioStep | None) -> list[str]:
    """Return the text lines that represent the messages a server sent in one scenario step.

    `step` is None if the server did not get that far.
    """
    if step is None:
        return []
    return [f"after {step[0]}:", *(line for item in step[1] for line in describe_message(item))]


def find_differences(old: list[ScenarioStep], new: list[ScenarioStep]) -> list[str]:
    """Return a diff of the first scenario step in which two servers' messages differ, or [] if none does."""
    for theirs, ours in zip_longest(old, new):
        lines = list(
            unified_diff(
                format_messages_of_scenario_step(theirs), format_messages_of_scenario_step(ours), n=999, lineterm=""
            )
        )
        if lines:
            return [line for line in lines[3:] if not line.startswith("   ")]
        for old_line, other in zip(theirs[1], ours[1], strict=True):
            if (
                abs(old_line.delay_s - other.delay_s)
                > _DELAY_TOLERANCE_S + _DELAY_TOLERANCE_FRACTION * old_line.delay_s
            ):
                times = f"-  after {old_line.delay_s:.1f} s", f"+  after {other.delay_s:.1f} s"
                return [f" after {theirs[0]}:", f" {describe_message(old_line)[0]}", *times]
    return []
