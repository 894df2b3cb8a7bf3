"""The trace of a run: a checksum of all frames, and the latest events formatted lazily."""

from __future__ import annotations

from collections import deque
from zlib import crc32

from proxy.cluster.frames import FRAME_HEADER_BYTES, decode
from proxy.cluster.messages import FrameKind
from proxy.errors import BadClusterFrame

KEPT = 400


class Trace:
    """A run's trace. Identical runs have the same checksum."""

    def __init__(self) -> None:
        self._sum = 0
        self._last: deque[tuple[int, str, tuple[object, ...]]] = deque(maxlen=KEPT)

    def log_event(self, now: int, form: str, *values: object) -> None:
        """Record an event. `values` are formatted into `form` later, so they must not change."""
        self._last.append((now, form, values))

    def frame(self, now: int, source: int, target: int, data: bytes) -> None:
        """Record a delivered frame. Its header includes the body's checksum."""
        self._sum = crc32(data[:FRAME_HEADER_BYTES], self._sum ^ now << 8 ^ source << 4 ^ target)
        self._last.append((now, "", (source, target, data)))

    @property
    def sum(self) -> str:
        """The checksum of the trace so far."""
        return f"{self._sum:08x}"

    def lines(self) -> list[str]:
        """Return the latest events as text, without heartbeats."""
        return [
            f"{now:>6} {form.format(*values) if form else _frame(*values)}"  # type: ignore[arg-type]
            for now, form, values in self._last
            if form or not _is_beat(values[2])
        ]


def _is_beat(data: object) -> bool:
    return isinstance(data, bytes) and data[3:4] == bytes([FrameKind.HEARTBEAT])


def _frame(source: int, target: int, data: bytes) -> str:
    try:
        frame = decode(data)
    except BadClusterFrame as bad:
        return f"{source}>{target} {bad}"
    known = frame.kind in FrameKind.__members__.values()
    name = FrameKind(frame.kind).name if known else f"kind {frame.kind}"
    return f"{source}>{target} {name} {frame.sender_start_epoch}.{frame.sequence}"
