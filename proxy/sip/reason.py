"""The Reason header (RFC 3326), in which a party says why it ends or rejects a call."""

import re
from collections.abc import Iterable
from typing import Final

_MAX_STORED_BYTES: Final = 120
_Q850_CAUSE: Final = re.compile(rb'Q\.850(?:[^,"]|"[^"]*")*?;\s*cause\s*=\s*(\d{1,3})\b', re.IGNORECASE)
Q850_CAUSE_NAMES: Final = {
    16: "normal clearing",
    17: "user busy",
    18: "no user responding",
    19: "no answer",
    21: "call rejected",
    27: "destination out of order",
    31: "normal, unspecified",
    34: "no circuit available",
    38: "network out of order",
    41: "temporary failure",
    42: "switching equipment congestion",
    44: "requested channel not available",
    47: "resource unavailable",
    88: "incompatible destination",
    102: "recovery on timer expiry",
    111: "protocol error",
    127: "interworking",
}


def join_reasons(values: Iterable[bytes]) -> bytes:
    """Return the values of Reason headers as one short line without NUL bytes."""
    return b" ".join(b", ".join(values).replace(b"\0", b" ").split())[:_MAX_STORED_BYTES]


def join_reason_lines(lines: bytes) -> bytes:
    """Return `join_reasons` for complete header lines."""
    return join_reasons(value.strip() for value in re.split(rb"(?im)^Reason\s*:", lines)[1:])


def find_q850_cause(reasons: bytes) -> int:
    """Return the Q.850 cause in the values of Reason headers, or 0 if there is none."""
    match = _Q850_CAUSE.search(reasons)
    return int(match[1]) if match else 0
