"""Creates a log whose lines a test can read."""

from __future__ import annotations

from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings


def log(lines: list[bytes], *, level: str = "info", json: bool = False) -> Log:
    def write(line: bytes) -> bool:
        lines.append(line)
        return True

    return Log(LoggerSettings("udp worker 1", 3, json), SharedLogLevels(level), write)
