"""The trace of a run: a checksum of all frames, and the latest events formatted lazily."""

from __future__ import annotations

from collections import deque
from zlib import crc32

from proxy.cluster.frames import FRAME_HEADER_BYTES, decode_frame
from proxy.cluster.messages import FrameKind
from proxy.errors import BadClusterFrame

MAX_EVENTS = 400


class Trace:
    """A run's trace. Identical runs have the same checksum."""

    def __init__(self) -> None:
        self._checksum = 0
        self._events: deque[tuple[int, str, tuple[object, ...]]] = deque(maxlen=MAX_EVENTS)

    def log_event(self, now: int, template: str, *values: object) -> None:
        """Record an event. `values` are formatted later, so they must not change."""
        self._events.append((now, template, values))

    def log_frame(self, now: int, source: int, target: int, data: bytes) -> None:
        """Record a delivered frame. Its header includes the body's checksum."""
        self._checksum = crc32(data[:FRAME_HEADER_BYTES], self._checksum ^ now << 8 ^ source << 4 ^ target)
        self._events.append((now, "", (source, target, data)))

    @property
    def checksum(self) -> str:
        """The checksum of the trace so far."""
        return f"{self._checksum:08x}"

    def lines(self) -> list[str]:
        """Return the latest events as text, without heartbeats."""
        return [
            f"{now:>6} {template.format(*values) if template else _describe_frame(*values)}"  # type: ignore[arg-type]
            for now, template, values in self._events
            if template or not _is_heartbeat(values[2])
        ]


def _is_heartbeat(data: object) -> bool:
    return isinstance(data, bytes) and data[3:4] == bytes([FrameKind.HEARTBEAT])


def _describe_frame(source: int, target: int, data: bytes) -> str:
    try:
        frame = decode_frame(data)
    except BadClusterFrame as error:
        return f"{source}>{target} {error}"
    is_known = frame.kind in FrameKind.__members__.values()
    name = FrameKind(frame.kind).name if is_known else f"kind {frame.kind}"
    return f"{source}>{target} {name} {frame.sender_start_epoch}.{frame.sequence}"
