"""The list of active traces, which the tracer publishes as JSON to all workers."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Final

import orjson

CONFIG_FILE_TRACE_NAME: Final = "hep"  # name of the trace configured by [trace] hep
# collector value for a trace shown only on the status page
STATUS_PAGE_AS_TRACE_DESTINATION: Final = "page"
FAILED_CALL_MASK: Final = 0  # in place of a trace mask: the messages of a failed call, which 1.4's tracer ignores
OUTGOING_MESSAGE_FLAG: Final = 1 << 15  # flag in the trace mask: the message is outgoing


@dataclass(frozen=True, slots=True)
class Trace:
    """An active SIP trace: the filter that selects calls, and the collector to which all messages
    of those calls are sent.

    `caller`, `callee` and `ip` form the filter. `number` is the trace's bit in the trace mask.
    """

    number: int  # bit number in the trace mask
    name: str
    collector: str  # such as "udp:192.0.2.70:9060"
    ends_at: int = 0  # wall-clock time; 0: never
    caller: str = ""  # alice, or alice@example.com
    callee: str = ""
    ip: str = ""


_TRACE_FIELD_NAMES = frozenset(field.name for field in fields(Trace))


def encode_traces(traces: list[Trace]) -> bytes:
    """Serialize the list of traces as JSON."""
    return orjson.dumps(traces)


def decode_traces(text: bytes) -> list[Trace]:
    """Parse a JSON list of traces, ignoring fields from newer versions."""
    return [
        Trace(**{name: value for name, value in entry.items() if name in _TRACE_FIELD_NAMES})
        for entry in orjson.loads(text or b"[]")
    ]
