"""Tests for log line formatting with untrusted input, and for counting dropped lines."""

from __future__ import annotations

import os
import socket
from datetime import UTC, datetime
from pathlib import Path

import orjson
import pytest

from workers.runtime.log_levels import MAX_PROCESS_TABLE_ROWS, SharedLogLevels
from workers.runtime.logs import (
    MAX_LINE_BYTES,
    MAX_UNWRITTEN_LOG_BYTES,
    RATE_LIMIT_LINES_PER_PERIOD,
    RATE_LIMIT_PERIOD_S,
    Log,
    LoggerSettings,
    LogPipe,
    LogRateLimiter,
    LogSink,
    format_json_log_line,
    format_text_log_line,
)
from workers.system.rotated_files import list_recent_rotated_files

WHEN = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
HEAD = {"time": "2026-01-02T03:04:05.000Z", "level": "info", "process": "p[a]", "pid": 7}


def json_fields(event: str, /, **fields: object) -> dict[str, object]:
    """Return the fields of a JSON line other than its header.

    Also assert that the line fits one atomic pipe write and has no control characters.
    """
    line = format_json_log_line(WHEN, "info", "p[a][7]", event, fields)
    assert (len(line) <= MAX_LINE_BYTES, line.decode()[:-1].isprintable()) == (True, True)
    parsed = orjson.loads(line)
    assert {name: parsed.pop(name) for name in HEAD} == HEAD
    return parsed


def test_fields_cannot_override_header():
    assert json_fields("e", time=3, pid="x") == {"event": "e", "time_": 3, "pid_": "x"}


def test_oversized_json_line_stays_valid():
    assert json_fields("\x9b" * 5_000, a=1) == {"event": "\x9b" * 256, "a": "1"}
    assert json_fields("\udcff") == {"event": "\\udcff"}
    many = {f"k{number}": "x" * 300 for number in range(500)}
    subset = dict([*many.items()][:20])
    assert json_fields("\x9b", **subset) == {"event": "\x9b", **dict.fromkeys(subset, "...")}
    assert json_fields("e", **many) == {"event": "e"}


@pytest.mark.parametrize("event", ["e", "ee"])
def test_text_is_truncated_at_character_boundary(event):
    assert format_text_log_line(WHEN, "info", "p[7]", event, {"a": "ë" * 3_000}).decode().endswith("ë...\n")


def test_values_are_shown_faithfully_with_control_characters_escaped():
    fields = {"a": "x\\n", "b": memoryview(b"y"), "c": -(2**53), "d": 2**53 - 1, "e": True}
    line = format_text_log_line(WHEN, "info", "p[7]", "a\nb", fields)
    assert line.endswith(rb" a\nb a=x\\n b=y c=-9007199254740992 d=9007199254740991 e=True" + b"\n")
    assert json_fields("\x7f", **fields) == {**fields, "event": "\x7f", "b": "y", "c": str(-(2**53))}


def test_quote_is_escaped_and_float_stays_a_number():
    fields = {"a": '"x', "b": bytearray(b"y"), "c": 0.25}
    assert format_text_log_line(WHEN, "info", "p[7]", "e", fields).endswith(b' a="\\"x" b=y c=0.25\n')
    assert json_fields("e", **fields) == {**fields, "event": "e", "b": "y"}


@pytest.mark.parametrize("render", [format_text_log_line, format_json_log_line])
def test_line_is_truncated_only_above_atomic_pipe_write_size(render):
    def line(letters: int) -> bytes:
        return render(WHEN, "info", "p[7]", "e", {"a": "x" * letters})

    spare_bytes = MAX_LINE_BYTES + 1 - len(line(1))
    assert (len(line(spare_bytes)), b"x" * spare_bytes in line(spare_bytes)) == (MAX_LINE_BYTES, True)
    assert len(line(spare_bytes + 1)) <= MAX_LINE_BYTES


def test_suppressed_count_is_reported_once():
    limit = LogRateLimiter()
    for _ in range(RATE_LIMIT_LINES_PER_PERIOD + 3):
        limit.admit_line("x", 0.0)
    assert [limit.admit_line("x", n * RATE_LIMIT_PERIOD_S) for n in (1, 2)] == [3, 0]


def test_failed_callback_is_logged_and_lost_line_is_counted(log, lines):
    log.on_asyncio_exception(None, {"message": "in a task", "exception": KeyError(3)})
    log.on_asyncio_exception(None, {"message": "late"})
    assert [line.split()[-1] for line in lines] == ["reason=KeyError(3)", "reason='late'"]
    lost = Log(LoggerSettings("a", 1, False), SharedLogLevels(), lambda line: False)
    lost.info("no room")
    assert lost.dropped_line_count == 1


def test_per_process_log_levels_survive_upgrade():
    page = SharedLogLevels("error")
    page.set_level(4, process_table_row=0)
    successor = SharedLogLevels(fd=page.fd)
    assert [successor.get_level(row) for row in range(MAX_PROCESS_TABLE_ROWS)] == [4] + [-1] * (
        MAX_PROCESS_TABLE_ROWS - 1
    )
    assert not os.get_inheritable(page.fd), "a process that a policy starts does not inherit the descriptor"
    os.close(page.fd), os.close(successor.fd)  # each has its own descriptor


def test_log_pipe_is_read_in_bulk_and_not_inherited():
    pipe, line = LogPipe(), b"x" * (MAX_LINE_BYTES - 1) + b"\n"
    assert (pipe.write(line), pipe.write(line), pipe.read()) == (True, True, 2 * line)
    assert not any(map(os.get_inheritable, pipe.fds))
    os.close(pipe.fds[0]), os.close(pipe.fds[1])


def sink_at(fd: int, lines: bytes = b"one\ntwo\n") -> LogSink:
    """Return a sink that was created with `fd` as stderr and has written `lines`."""
    saved_stderr = os.dup(2)
    try:
        os.dup2(fd, 2)
        sink = LogSink(None)
        sink.write(lines)
    finally:
        os.dup2(saved_stderr, 2), os.close(saved_stderr)
    return sink


def test_stderr_file_is_written_at_its_current_offset(tmp_path):
    with (tmp_path / "log").open("wb", buffering=0) as file:
        file.write(b"earlier\n")
        sink_at(file.fileno())
    assert (tmp_path / "log").read_bytes() == b"earlier\none\ntwo\n"


def test_each_undelivered_line_is_counted():
    journal, sock = socket.socketpair()
    journal.close()
    with sock:
        sink = sink_at(sock.fileno(), b"line\n" * 20_000)
    sink._socket.close()
    assert sink.dropped_line_count == 20_000
    full = LogSink(Path("/dev/full"), bytes(MAX_UNWRITTEN_LOG_BYTES - 4))
    assert [full.write(data) for data in (b"a\nb\nc\n", b"a\nb\n")] == [False, True]
    assert (full.dropped_line_count, len(full.buffered_lines)) == (3, MAX_UNWRITTEN_LOG_BYTES)


def test_old_file_is_kept_if_reopen_fails(tmp_path):
    sink = LogSink(file := tmp_path / "log")
    file.rename(tmp_path / "old"), file.mkdir()
    assert (sink.reopen(), sink.write(b"one\n")) == (f"{file}: Is a directory", True)
    assert (tmp_path / "old").read_bytes() == b"one\n"


def test_rotated_files_are_ordered_by_age_not_name(tmp_path):
    names = ["log.3", "log.2", "log-20260102", "log.1", "log"]
    for age, name in enumerate(names):
        (tmp_path / name).touch(), os.utime(tmp_path / name, (age, age))
    (tmp_path / "log.d").mkdir()
    assert [file.name for file in list_recent_rotated_files(tmp_path / "log")] == names[1:]
    for name in names:  # equal times, as after copying
        os.utime(tmp_path / name, (1, 1))
    assert [file.name for file in list_recent_rotated_files(tmp_path / "log")] == [*sorted(names)[2:], "log"]


def test_line_has_time_and_process_despite_flood_of_other_events(log, lines, tokyo):
    started_at = datetime.now(UTC).replace(microsecond=0)
    for event in ["again"] * RATE_LIMIT_LINES_PER_PERIOD + ["other"]:
        log.info(event)
    when, *rest = lines[-1].split()
    assert rest == ["info", f"test[{os.getpid()}]:", "other"]
    assert started_at <= datetime.fromisoformat(when) <= datetime.now(UTC)
    assert not log.is_event_history_enabled
