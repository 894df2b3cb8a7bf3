"""Removal of auto-answer (intercom) headers, which would let a caller eavesdrop on a room.

Vendors use many values in Alert-Info and Call-Info (`info=alert-autoanswer`, `Ring Answer`,
`answer-after=0`, `intercom=true`, `delay=0`). There are also dedicated headers (RFC 5373).
"""

from __future__ import annotations

import re

from proxy.core.header_changes import HeaderChanges
from proxy.sip.headers import split_commas
from proxy.sip.message import Message

_AUTO_ANSWER_HEADERS = (b"Answer-Mode", b"Priv-Answer-Mode", b"P-Auto-Answer", b"X-Auto-Answer")
_ALERT_AND_CALL_INFO_HEADERS = (b"Alert-Info", b"Call-Info")
_AUTO_ANSWER_PATTERN = re.compile(rb"answer|intercom|;\s*delay\s*=", re.IGNORECASE)


def asks_for_auto_answer(request: Message) -> bool:
    """Return True if a received request has a header that `remove_auto_answer_headers` would change."""
    if any(map(request.header_indexes_by_name, _AUTO_ANSWER_HEADERS)):
        return True
    return any(
        _AUTO_ANSWER_PATTERN.search(line) for name in _ALERT_AND_CALL_INFO_HEADERS for line in request.named(name)
    )


def remove_auto_answer_headers(header_changes: HeaderChanges) -> int:
    """Remove the header values that ask a phone to answer automatically, but keep icons and ring
    tones. Return the number of header lines changed.
    """
    removed = sum(header_changes.remove(name) for name in _AUTO_ANSWER_HEADERS)
    edits = dict(header_changes.line_edits)
    for name in _ALERT_AND_CALL_INFO_HEADERS:
        for index in header_changes.message.header_indexes_by_name(name):
            values = split_commas(edits.get(index, header_changes.message.value(index)) or b"")
            remaining = [value for value in values if not _AUTO_ANSWER_PATTERN.search(value)]
            if len(remaining) < len(values):
                header_changes.set_line_value(index, b", ".join(remaining) or None)
                removed += 1
    return removed
