"""The Diversion header (RFC 5806), and how often a call has been forwarded."""

from __future__ import annotations

import re
from typing import Final

from proxy.core.forwarding import ForwardingState
from proxy.sip.header_ids import DIVERSION, HISTORY_INFO
from proxy.sip.message import Message

REASON_PATTERN: Final = re.compile(rb"[a-z-]{1,20}")
_REASON_PARAM_PATTERN: Final = re.compile(rb";\s*reason\s*=\s*\"?(%b)" % REASON_PATTERN.pattern, re.IGNORECASE)
_COUNTER_PARAM_PATTERN: Final = re.compile(rb";\s*counter\s*=\s*\"?(\d{1,2})", re.IGNORECASE)
# RFC 4458 §2.2. Other entries of History-Info, such as one for a translated number, are not forwards.
# RFC 7044 §10.2 has the cause in an escaped Reason header instead, which is all that Microsoft Teams sends.
_FORWARDING_CAUSE_PATTERNS: Final = [
    re.compile(prefix + rb"(?:302|404|408|480|486|487|503)\b", re.IGNORECASE)
    for prefix in (rb";cause=", rb"[?&]Reason=SIP%3Bcause%3D")
]
_QUOTED_OR_BRACKETED_PATTERN: Final = re.compile(rb'"(?!\d{1,2}")[^"]*"|<[^<>]*>')


def diversion_value(diverter: bytes, reason: bytes) -> bytes:
    """Build a Diversion header value for a forwarded or transferred call."""
    return b"<%b>;reason=%b;counter=1" % (diverter, reason)


def read_redirect_reason(response: Message) -> bytes:
    """Return the reason in the Diversion header of a 3xx response; "unconditional" if there is none."""
    match = _REASON_PARAM_PATTERN.search(b",".join(response.headers(DIVERSION)))
    return match[1].lower() if match else b"unconditional"


def count_forwards(forwarding: ForwardingState) -> int:
    """Return how often a request has been forwarded, here and in other networks (3GPP TS 24.604 §4.5.2.6.1).

    Received headers count even if caller ID screening has removed them, because a loop may lead through a PBX.
    """
    message, changes = forwarding.message, forwarding.pending_header_changes
    added = [] if changes is None else [line for line in changes.lines_to_insert if line[:10].lower() == b"diversion:"]
    history = b",".join(message.headers(HISTORY_INFO))
    in_history = max(len(pattern.findall(history)) for pattern in _FORWARDING_CAUSE_PATTERNS) if history else 0
    return max(_sum_counters(message.headers(DIVERSION)), in_history) + _sum_counters(added)


def _sum_counters(lines: list[bytes]) -> int:
    """Add up the counters of Diversion values. A value without a counter stands for one forward."""
    values = [value for line in lines for value in _QUOTED_OR_BRACKETED_PATTERN.sub(b"_", line).split(b",")]
    counters = (_COUNTER_PARAM_PATTERN.search(value) for value in values if value.strip())
    return sum(max(int(counter[1]), 1) if counter else 1 for counter in counters)
