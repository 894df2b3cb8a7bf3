"""Non-blocking logging: one line per event, text or JSON, rate-limited per event.

A process writes its lines to a non-blocking pipe; only the supervisor copies them to stderr or a
file. If the pipe is full the line is dropped and counted, so a slow disk or terminal never delays
the packet path.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import orjson

from proxy.shm.history import HistoryEvent
from proxy.shm.inbox import InterProcessQueue
from workers.runtime.log_levels import SharedLogLevels, log_level_threshold
from workers.system.journal import add_priorities, is_journal
from workers.system.terminal_json import terminal_safe_json

MAX_LINE_BYTES: Final = 4_096  # PIPE_BUF: a write of up to this size is atomic
RATE_LIMIT_LINES_PER_PERIOD: Final = 20  # lines per cause and period
RATE_LIMIT_PERIOD_S: Final = 10.0
MAX_EVENT_NAMES_IN_RATE_LIMITER: Final = 1_024
MAX_EVENTS_PER_OVERLOADED_SECOND: Final = 100
_PIPE_CAPACITY_BYTES: Final = 1 << 20
MAX_UNWRITTEN_LOG_BYTES: Final = 1 << 20
# Disk full or out of memory: probably temporary, and the lines from that period matter most.
_TRANSIENT_WRITE_ERRNOS: Final = {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ENOMEM, errno.ENOBUFS}

LogLineWriter = Callable[[bytes], bool]


class LogRateLimiter:
    """Limits how many log lines each event may write per period, and counts the suppressed ones."""

    def __init__(self, limit: int = RATE_LIMIT_LINES_PER_PERIOD, period_s: float = RATE_LIMIT_PERIOD_S) -> None:
        self._limit, self._period_s = limit, period_s
        self._counts_by_event: dict[str, list[float]] = {}

    def admit_line(self, event: str, now: float) -> int:
        """Decide whether a log line for `event` may be written now.

        Return -1 if the line must be suppressed. Otherwise return the number of earlier suppressed
        lines, which is reported with this line.
        """
        entry = self._counts_by_event.get(event)
        if entry is None:
            if len(self._counts_by_event) >= MAX_EVENT_NAMES_IN_RATE_LIMITER:
                self._counts_by_event.clear()
            self._counts_by_event[event] = [now, 1, 0]
            return 0
        if now - entry[0] >= self._period_s:
            suppressed = int(entry[2])
            entry[:] = [now, 1, 0]
            return suppressed
        if entry[1] >= self._limit:
            entry[2] += 1
            return -1
        entry[1] += 1
        return 0


@dataclass(frozen=True, slots=True)
class LoggerSettings:
    """A logger's settings: its process name, its row in the shared table of log levels, and whether it writes JSON."""

    process_name: str
    row_in_log_level_table: int
    uses_json_format: bool


class Log:
    """The structured logger of one process, which never blocks.

    Each line has an `event`, which is a constant phrase, and key=value fields. Lines are
    rate-limited per event.
    """

    def __init__(self, settings: LoggerSettings, log_levels: SharedLogLevels, write: LogLineWriter) -> None:
        self.settings = settings
        self.dropped_line_count = 0  # lines that found the pipe full
        self._reported_dropped_line_count = 0
        self._log_level_by_process = log_levels.levels
        self._line_writer = write
        self._rate_limiter = LogRateLimiter()
        self._pid = os.getpid()
        self._event_history_queue: InterProcessQueue | None = None
        self._on_event_history_push_failed: Callable[[], object] = int
        # called for each event that has a cause, even if the history is disabled
        self.on_failure: Callable[[HistoryEvent], None] = lambda _: None
        self.on_failure_omitted: Callable[[bytes], None] = lambda _: None  # called with the cause
        self._overload_limiter = LogRateLimiter(MAX_EVENTS_PER_OVERLOADED_SECOND, 1.0)

    # -- event history ----------------------------------------------------------------------------

    def set_event_history_queue(self, queue: InterProcessQueue | None, on_event_lost: Callable[[], object]) -> None:
        """Set the shared-memory queue to which `add_to_event_history` sends events.

        None disables the event history. `on_event_lost` is called for each event that cannot be
        queued.
        """
        self._event_history_queue, self._on_event_history_push_failed = queue, on_event_lost

    @property
    def is_event_history_enabled(self) -> bool:
        """True if the event history is enabled; check this before building an event."""
        return self._event_history_queue is not None

    def add_to_event_history(self, event: HistoryEvent) -> None:
        """Queue an event, such as a registration, that the history and the webhook will receive."""
        if event.cause:
            self.on_failure(event)
        self.add_encoded_history_event(event.encode())

    def admit_event_in_overload(self, cause: bytes, now: float) -> bool:
        """Return True if a rejection may be added to the history. Otherwise only count it, under its cause."""
        if self._overload_limiter.admit_line("rejection", now) >= 0:
            return True
        self.on_failure_omitted(cause)
        if self._event_history_queue is not None:
            self._on_event_history_push_failed()
        return False

    def add_encoded_history_event(self, body: bytes) -> None:
        """Queue an encoded event for the history and the webhook, without reporting it as a failure."""
        inbox = self._event_history_queue
        if inbox is not None and not inbox.push(0, b"", 0, body):
            self._on_event_history_push_failed()

    # -- lines ------------------------------------------------------------------------------------

    def is_level_enabled(self, level: str) -> bool:
        """Return True if lines of `level` are logged; check before building a costly line."""
        return self._log_level_by_process[self.settings.row_in_log_level_table] >= log_level_threshold(level)

    def debug(self, event: str, **fields: object) -> None:
        """Log at debug level: details for developers."""
        self._emit("debug", event, fields)

    def info(self, event: str, **fields: object) -> None:
        """Log at info level: expected events."""
        self._emit("info", event, fields)

    def notice(self, event: str, **fields: object) -> None:
        """Log at notice level: events that an operator should see."""
        self._emit("notice", event, fields)

    def warning(self, event: str, **fields: object) -> None:
        """Log at warning level: problems that need attention soon."""
        self._emit("warning", event, fields)

    def error(self, event: str, **fields: object) -> None:
        """Log at error level: failures."""
        self._emit("error", event, fields)

    def audit(self, **fields: object) -> None:
        """Log a management action. Neither the log level nor the rate limit applies."""
        self._write_line("notice", "audit", fields, is_rate_limited=False)

    def on_asyncio_exception(self, _loop: object, context: dict[str, Any]) -> None:
        """Log an unhandled callback exception; used as the asyncio loop's exception handler."""
        self.error("callback failed", reason=repr(context.get("exception", context["message"])))

    def _emit(self, level: str, event: str, fields: dict[str, object]) -> None:
        if not self.is_level_enabled(level):
            return
        try:  # a logging failure must never break the caller
            try:
                self._write_line(level, event, fields)
            except MemoryError:  # memory may be available again immediately
                self._write_line(level, event, fields)
        except (OSError, MemoryError):
            self.dropped_line_count += 1

    def _write_line(self, level: str, event: str, fields: dict[str, object], is_rate_limited: bool = True) -> None:
        suppressed = self._rate_limiter.admit_line(event, time.monotonic()) if is_rate_limited else 0
        if suppressed < 0:
            return
        if suppressed:
            fields["suppressed"] = suppressed
        if unreported := self.dropped_line_count - self._reported_dropped_line_count:
            fields["dropped_lines"] = unreported
        render = format_json_log_line if self.settings.uses_json_format else format_text_log_line
        line = render(datetime.now(UTC), level, f"{self.settings.process_name}[{self._pid}]", event, fields)
        if self._line_writer(line):
            self._reported_dropped_line_count += unreported
        else:
            self.dropped_line_count += 1


def format_text_log_line(
    timestamp: datetime, level: str, process_label: str, event: str, fields: dict[str, object]
) -> bytes:
    """Format a human-readable log line: time, level, process, event, key=value."""
    parts = [timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z"), level, f"{process_label}:"]
    parts.append(_escape_unprintable(event))
    parts.extend(f"{key}={_quote_if_needed(_to_text(value))}" for key, value in fields.items())
    return _truncate_line(" ".join(parts).encode("utf-8", "backslashreplace"))


def format_json_log_line(
    timestamp: datetime, level: str, process_label: str, event: str, fields: dict[str, object]
) -> bytes:
    """Format a log line as one JSON object."""
    process, _, pid = process_label.rpartition("[")
    common_fields = {
        "time": timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "level": level,
        "process": process,
        "pid": int(pid.rstrip("]")),
        "event": _to_text(event),
    }
    # shorten the values, because truncated JSON is invalid
    for format_value in (_json_value, _truncate_value, _replace_with_ellipsis):
        extra_fields = {
            f"{key}_" if key in common_fields else key: format_value(value) for key, value in fields.items()
        }
        text = terminal_safe_json(orjson.dumps(common_fields | extra_fields))
        if len(text) < MAX_LINE_BYTES:
            return text + b"\n"
        common_fields["event"] = _truncate_value(event)
    return terminal_safe_json(orjson.dumps(common_fields)) + b"\n"


def _truncate_value(value: object) -> object:
    return _to_text(value)[:256]


def _replace_with_ellipsis(value: object) -> object:
    return "..."


def _json_value(value: object) -> object:
    if isinstance(value, bool | int | float) and abs(value) < 2**53:
        return value
    return _to_text(value)


def _to_text(value: object) -> str:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).decode("utf-8", "backslashreplace")
    if isinstance(value, float):
        return f"{value:.6g}"
    return str(value).encode("utf-8", "backslashreplace").decode()


def _escape_unprintable(text: str) -> str:
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def _quote_if_needed(text: str) -> str:
    escaped = _escape_unprintable(text.replace("\\", "\\\\"))
    if escaped and not any(c in ' "=' for c in escaped):
        return escaped
    return '"' + escaped.replace('"', '\\"') + '"'


def _truncate_line(line: bytes) -> bytes:
    if len(line) < MAX_LINE_BYTES:
        return line + b"\n"
    # Cut at a character boundary: journald does not display invalid UTF-8.
    return line[: MAX_LINE_BYTES - 4].decode("utf-8", "ignore").encode() + b"...\n"


class LogPipe:
    """Non-blocking pipe that carries the children's log lines to the supervisor."""

    def __init__(self, fds: tuple[int, int] | None = None) -> None:
        self.fds = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC) if fds is None else fds
        self.reader, self._writer = self.fds
        with contextlib.suppress(OSError):  # the kernel's limit for pipes may be lower
            fcntl.fcntl(self._writer, fcntl.F_SETPIPE_SZ, _PIPE_CAPACITY_BYTES)

    def write(self, line: bytes) -> bool:
        """Write a line to the pipe; return False if it was dropped."""
        try:
            return os.write(self._writer, line) == len(line)
        except OSError:
            return False

    def read(self) -> bytes:
        """Return the pending log data, at most one pipe buffer."""
        try:
            return os.read(self.reader, _PIPE_CAPACITY_BYTES)
        except BlockingIOError:
            return b""

    def close_read_end_in_child(self) -> None:
        """Close the read end of the pipe in a newly forked child."""
        os.close(self.reader)


class LogSink:
    """Non-blocking writer to the final log destination: stderr or a file."""

    def __init__(self, file: Path | None, backlog: bytes = b"") -> None:
        self._socket: socket.socket | None = None
        self._write_buffer = bytearray(backlog)
        self.dropped_line_count = 0
        self._file = file
        self._fd = _open_stderr() if file is None else _open_file(file)
        self._is_journal = is_journal(self._fd)
        if stat.S_ISSOCK(os.fstat(self._fd).st_mode):
            self._socket = socket.socket(fileno=os.dup(self._fd))

    @property
    def has_backlog(self) -> bool:
        """True if lines are buffered because the destination is slow."""
        return bool(self._write_buffer)

    @property
    def buffered_lines(self) -> bytes:
        """The buffered log lines that the destination has not accepted yet."""
        return bytes(self._write_buffer)

    def reopen(self) -> str:
        """Reopen the log file after rotation; return an error message, or "" on success."""
        if self._file is None:
            return ""
        try:
            fd = _open_file(self._file)
        except OSError as error:
            return f"{self._file}: {error.strerror}"
        os.dup2(fd, self._fd, inheritable=False)
        os.close(fd)
        return ""

    def write(self, lines: bytes) -> bool:
        """Write log lines to the destination, buffering what it does not accept at once.

        Return False if the buffer is full and the lines were dropped.
        """
        if len(self._write_buffer) + len(lines) > MAX_UNWRITTEN_LOG_BYTES:
            self.dropped_line_count += lines.count(b"\n")
            return False
        self._write_buffer += add_priorities(lines) if self._is_journal else lines
        self.flush()
        return True

    def flush(self) -> None:
        """Write as many buffered log lines as the destination accepts without blocking."""
        with contextlib.suppress(BlockingIOError):
            while self._write_buffer:
                chunk = bytes(self._write_buffer[:65_536])
                try:
                    written = self._send(chunk)
                except BlockingIOError:
                    raise
                except OSError as error:
                    if error.errno in _TRANSIENT_WRITE_ERRNOS:
                        return
                    written = len(chunk)  # the reader is gone, so the error cannot be reported
                    self.dropped_line_count += chunk.count(b"\n")
                del self._write_buffer[:written]

    def _send(self, chunk: bytes) -> int:
        if self._socket is not None:
            return self._socket.send(chunk, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
        return os.write(self._fd, chunk)


def _open_file(file: Path) -> int:
    return os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)


def _open_stderr() -> int:
    """Open stderr for non-blocking writes without changing the terminal's own flags."""
    mode = os.fstat(2).st_mode
    if stat.S_ISREG(mode) or stat.S_ISSOCK(mode):
        return 2
    try:
        return os.open("/proc/self/fd/2", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY)
    except OSError:
        return 2
