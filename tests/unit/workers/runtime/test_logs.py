"""Tests for logging: line format, rate limit per event, and non-blocking output."""

from __future__ import annotations

import errno
import os
import resource
import socket
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.inbox import InterProcessQueue
from tests.support.workers.cdr_files import read_last_cdr_dialog_ids
from tests.support.workers.child_fixtures import without_root_privileges
from tests.support.workers.log_capture import log
from workers.control.process import _listen
from workers.runtime import logs
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import (
    MAX_LINE_BYTES,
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
from workers.system.terminal_json import terminal_safe_json
from workers.timekeeper import cdr_file
from workers.timekeeper.cdr_file import CdrFile

WHEN = datetime(2026, 1, 2, 3, 4, 5, 678_900, UTC)


@pytest.mark.parametrize("error", [OSError(5, "I/O"), MemoryError()])
def test_write_error_drops_line_without_raising(error):
    def write(line: bytes) -> bool:
        raise error

    log = Log(LoggerSettings("control", 3, False), SharedLogLevels("info"), write)
    log.notice("it happened")
    assert log.dropped_line_count == 1


def test_next_written_line_reports_dropped_lines_once():
    accepts, written = iter([False, False, True, True]), []

    def write(line: bytes) -> bool:
        written.append(line)
        return next(accepts)

    log = Log(LoggerSettings("control", 3, False), SharedLogLevels("info"), write)
    for _ in range(4):
        log.notice("it happened")
    assert written[2].endswith(b": it happened dropped_lines=2\n")
    assert written[3].endswith(b": it happened\n")


def test_text_line_format():
    fields: dict[str, object] = {"a": "b=1", "b": b"x y\r\n", "c": 'say "no"', "d": "", "e": 1234.5}
    line = format_text_log_line(WHEN, "info", "control[7]", "it happened", fields)
    assert line == (
        b'2026-01-02T03:04:05.678Z info control[7]: it happened a="b=1" b="x y\\r\\n" c="say \\"no\\"" d="" e=1234.5\n'
    )


def test_json_line_format():
    line = format_json_log_line(WHEN, "info", "control[7]", "it happened", {"a": 1, "b": b"\xffx"})
    assert orjson.loads(line) == {
        "time": "2026-01-02T03:04:05.678Z",
        "level": "info",
        "process": "control",
        "pid": 7,
        "event": "it happened",
        "a": 1,
        "b": "\\xffx",
    }


@given(
    st.sampled_from([format_text_log_line, format_json_log_line]),
    st.dictionaries(
        st.text("abc", min_size=1),
        st.one_of(st.text(), st.binary(), st.integers(), st.floats(), st.none(), st.booleans()),
    ),
)
def test_any_fields_give_one_line_of_limited_length(render, fields):
    line: bytes = render(WHEN, "info", "p[1]", "event", fields)  # type: ignore[operator]
    assert line.endswith(b"\n")
    assert len(line.splitlines()) == 1
    assert len(line) <= MAX_LINE_BYTES


@pytest.mark.parametrize("render", [format_text_log_line, format_json_log_line])
def test_long_values_are_cut(render):
    fields: dict[str, object] = {f"k{n}": "x" * 3_000 for n in range(20)}
    line: bytes = render(WHEN, "info", "p[1]", "event", fields)  # type: ignore[operator]
    assert (len(line) <= MAX_LINE_BYTES, line[-1:]) == (True, b"\n")
    if render is format_json_log_line:
        assert orjson.loads(line)["event"] == "event"
        line = format_json_log_line(WHEN, "info", "p[1]", "event", {"long": "x" * 9_000, "short": "y"})
        assert line.endswith(b'"long":"%b","short":"y"}\n' % (b"x" * 256))


def test_messages_below_level_are_dropped():
    lines: list[bytes] = []
    quiet = log(lines, level="warning")
    quiet.debug("a")
    quiet.info("b")
    quiet.notice("c")
    quiet.warning("d")
    quiet.error("e")
    assert [line.split()[-1] for line in lines] == [b"d", b"e"]
    assert not quiet.is_level_enabled("info")


def test_shared_page_sets_level_of_all_processes():
    page = SharedLogLevels("error")
    first = Log(LoggerSettings("a", 1, False), page, lambda line: True)
    second = Log(LoggerSettings("b", 2, False), page, lambda line: True)
    page.set_level(4, process_table_row=2)
    assert (first.is_level_enabled("debug"), second.is_level_enabled("debug")) == (False, True)
    page.set_level(3)
    assert (first.is_level_enabled("info"), second.is_level_enabled("debug")) == (True, False)
    assert page.get_level(1) == 3


def test_event_is_rate_limited_and_suppressed_count_returned():
    limit = LogRateLimiter()
    admitted = [limit.admit_line("x", n / 100) for n in range(RATE_LIMIT_LINES_PER_PERIOD + 30)]
    assert admitted == [0] * RATE_LIMIT_LINES_PER_PERIOD + [-1] * 30
    assert limit.admit_line("other", 1.0) == 0
    assert limit.admit_line("x", RATE_LIMIT_PERIOD_S + 0.1) == 30
    assert [limit.admit_line("x", RATE_LIMIT_PERIOD_S + 0.2) for _ in range(RATE_LIMIT_LINES_PER_PERIOD)] == [0] * (
        RATE_LIMIT_LINES_PER_PERIOD - 1
    ) + [-1]


def test_next_line_reports_suppressed_count(monkeypatch):
    lines, now = [], [0.0]
    logger = log(lines)
    monkeypatch.setattr(logs, "time", SimpleNamespace(monotonic=lambda: now[0]))
    for _ in range(RATE_LIMIT_LINES_PER_PERIOD + 3):
        logger.info("again")
    now[0] = RATE_LIMIT_PERIOD_S
    logger.info("again")
    assert len(lines) == RATE_LIMIT_LINES_PER_PERIOD + 1
    assert lines[-1].endswith(b" again suppressed=3\n")


def test_rate_limiter_tracks_limited_number_of_events():
    limit = LogRateLimiter()
    for number in range(logs.MAX_EVENT_NAMES_IN_RATE_LIMITER * 3):
        limit.admit_line(str(number), 0.0)
    assert len(limit._counts_by_event) <= logs.MAX_EVENT_NAMES_IN_RATE_LIMITER


def test_full_pipe_only_drops_lines():
    pipe = LogPipe()
    logger = Log(LoggerSettings("a", 1, False), SharedLogLevels(), pipe.write)
    for number in range(2_000):
        logger.info(f"event {number}", text="x" * 2_000)
    assert logger.dropped_line_count > 0
    received = b""
    while piece := pipe.read():
        received += piece
    assert received.count(b"\n") == 2_000 - logger.dropped_line_count


@pytest.mark.parametrize("kind", ["pipe", "socket"])  # the latter is systemd's journal
def test_sink_never_blocks_and_limits_its_backlog(kind):
    reader, writer = os.pipe() if kind == "pipe" else [s.detach() for s in socket.socketpair()]
    os.set_blocking(reader, False)
    saved_stderr = os.dup(2)
    try:
        os.dup2(writer, 2)
        sink = LogSink(None)
    finally:
        os.dup2(saved_stderr, 2)
    for _ in range(200):
        sink.write(b"x" * 9_999 + b"\n")
    assert sink.has_backlog
    assert sink.dropped_line_count > 0
    before = sink.dropped_line_count
    total = 0
    while sink.has_backlog:
        total += len(os.read(reader, 1 << 20))
        sink.flush()
    assert total + len(os.read(reader, 1 << 20)) == (200 - before) * 10_000
    if sink._socket is not None:
        sink._socket.close()


@pytest.mark.parametrize(
    ("number", "lines"),
    [
        (errno.ENOSPC, b"one\ntwo\n"),
        (errno.EDQUOT, b"one\ntwo\n"),
        (errno.ENOMEM, b"one\ntwo\n"),
        (errno.EPIPE, b"two\n"),
    ],
)
def test_lines_are_buffered_while_disk_is_full(tmp_path, monkeypatch, number, lines):
    sink = LogSink(tmp_path / "log")

    def refuse(fd: int, data: bytes) -> int:
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", refuse)
        sink.write(b"one\n")
    assert sink.has_backlog == (number != errno.EPIPE)
    assert sink.dropped_line_count == (number == errno.EPIPE)
    sink.write(b"two\n")
    assert (tmp_path / "log").read_bytes() == lines


def test_a_file_is_appended_to(tmp_path):
    file = tmp_path / "log"
    file.write_bytes(b"first\n")
    sink = LogSink(file)
    sink.write(b"second\n")
    assert file.read_bytes() == b"first\nsecond\n"
    file.rename(tmp_path / "log.1")
    assert sink.reopen() == ""
    sink.write(b"third\n")
    assert file.read_bytes() == b"third\n"
    assert not os.get_inheritable(sink._fd), "an upgraded server opens the file itself"
    opened = len(os.listdir("/proc/self/fd"))
    assert (sink.reopen(), len(os.listdir("/proc/self/fd")) <= opened) == ("", True)
    assert LogSink(None).reopen() == "", "stderr is not reopened"


def test_events_lost_to_full_queue_are_counted():
    ring, lost = InterProcessQueue.create(None, 4_096), []
    logger = log([])
    logger.set_event_history_queue(ring, lambda: lost.append(1))
    for number in range(100):
        logger.add_to_event_history(HistoryEvent(EventKind.REGISTERED, number, b"alice@example.com"))
    assert len(lost) == 100 - len(ring.pop_batch(100)) > 0


# -- CDR file: appending, rotation and repair -----------------------------------------------------


def detail(number: int, **more: object) -> bytes:
    cdr = {"did": f"1.1.{number}", "reason": "Downstream BYE\x9b2J", **more}
    return orjson.dumps(cdr, option=orjson.OPT_APPEND_NEWLINE)


def test_cdr_file_has_one_line_per_call(tmp_path):
    file = CdrFile(tmp_path / "cdr.jsonl")
    assert file.append([detail(1), detail(2)])
    lines = file.path.read_text().splitlines()
    assert [orjson.loads(line) for line in lines] == [orjson.loads(detail(n)) for n in (1, 2)]
    assert all(line.isprintable() for line in lines), "no terminal control characters"
    assert file.has_recent_cdr(detail(1))
    assert not file.has_recent_cdr(detail(3))


def test_superseding_cdr_does_not_count_as_written(tmp_path):
    versions = [
        detail(1, answer=None, inferred=["end"]),
        detail(1, answer=None),
        detail(1, answer=5.0, inferred=["answer"]),
        detail(1, answer=5.0),
    ]
    for line in versions:
        file = CdrFile(tmp_path / "cdr.jsonl")
        assert (file.open(), file.has_recent_cdr(line)) == (True, False)
        assert (file.append([line]), file.has_recent_cdr(line)) == (True, True)


def test_rotated_cdr_file_is_closed(tmp_path):
    file = CdrFile(tmp_path / "cdr.jsonl")
    file.append([detail(1)])
    file.path.rename(tmp_path / "cdr.jsonl.1")
    opened = len(os.listdir("/proc/self/fd"))
    file.append([detail(2)])
    assert len(os.listdir("/proc/self/fd")) <= opened, "otherwise a deleted file would keep its disk space"
    assert read_last_cdr_dialog_ids(tmp_path / "cdr.jsonl.1") == ["1.1.1"]
    assert read_last_cdr_dialog_ids(file.path) == ["1.1.2"]
    assert file.has_recent_cdr(detail(1))
    file.path.rename(tmp_path / "cdr.jsonl.2")
    file.path.touch()  # as logrotate does
    file.append([detail(3)])
    assert read_last_cdr_dialog_ids(file.path) == ["1.1.3"]


def test_next_process_knows_most_recently_written_cdrs(tmp_path):
    for number in range(6):
        CdrFile(tmp_path / "cdr.jsonl").append([detail(number)])
        (tmp_path / "cdr.jsonl").rename(tmp_path / f"cdr.jsonl.{number}")
        os.utime(tmp_path / f"cdr.jsonl.{number}", (number, number))
    CdrFile(tmp_path / "cdr.jsonl").append([detail(6)])
    (tmp_path / "cdr.jsonl.d").mkdir()
    successor = CdrFile(tmp_path / "cdr.jsonl")
    assert successor.open()
    assert [number for number in range(7) if successor.has_recent_cdr(detail(number))] == [3, 4, 5, 6]


def test_unreadable_backup_file_does_not_block_cdrs(tmp_path, monkeypatch):
    (tmp_path / "cdr.jsonl.bak").touch(0)
    tmp_path.chmod(0o777)
    monkeypatch.chdir(tmp_path)
    with without_root_privileges():
        assert CdrFile(Path("cdr.jsonl")).append([detail(1)])


def test_partial_last_line_is_removed(tmp_path):
    path = tmp_path / "cdr.jsonl"
    path.write_bytes(detail(1) + b'{"did":"1.1.2","rea')
    assert CdrFile(path).append([detail(2)])
    assert read_last_cdr_dialog_ids(path) == ["1.1.1", "1.1.2"]
    whole = b"x" * cdr_file.CDR_TAIL_READ_BYTES + b"\n" + path.read_bytes()
    for torn in (9, cdr_file.READ_CHUNK_BYTES - 1, 200_000):
        path.write_bytes(whole + b"x" * torn)
        successor = CdrFile(path)
        assert (successor.open(), successor.has_recent_cdr(detail(2)), path.stat().st_size) == (True, True, len(whole))
    path.write_bytes(b"x" * 200_000)
    assert CdrFile(path).append([detail(3)])
    assert path.read_bytes() == terminal_safe_json(detail(3))


def test_malformed_cdr_lines_are_skipped(tmp_path):
    path = tmp_path / "cdr.jsonl"
    path.write_bytes(b'half a line"}\n\n[1]\n{"no": 1}\n' + detail(1))
    assert read_last_cdr_dialog_ids(path) == ["1.1.1"]


def test_cdr_write_to_full_disk_fails_cleanly(tmp_path):
    file = CdrFile(Path("/dev/full"))
    assert not file.append([detail(1)])
    assert file.write_error == "No space left on device"
    assert not file.has_recent_cdr(detail(1))


def test_partially_written_cdr_is_rolled_back_and_retried(tmp_path):
    file, before = CdrFile(tmp_path / "cdr.jsonl"), resource.getrlimit(resource.RLIMIT_FSIZE)
    assert file.append([detail(1)])
    whole = file.path.read_bytes()
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(whole) + 10, before[1]))
    try:
        assert not file.append([detail(2)])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert file.path.read_bytes() == whole
    assert file.append([detail(2)])
    assert read_last_cdr_dialog_ids(file.path) == ["1.1.1", "1.1.2"]
    assert file.write_error == ""


def test_failed_writes_do_not_displace_remembered_dialog_ids(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", Mock(side_effect=[None, *[OSError("disk error")] * 3]))
    file, written = CdrFile(tmp_path / "cdr.jsonl"), [detail(n) for n in range(cdr_file.MAX_CDRS_IN_DUPLICATE_FILTER)]
    assert file.append(written)
    for _ in range(3):  # each attempt reopens the file and reads its last lines again
        assert not file.append([detail(len(written))])
    assert all(map(file.has_recent_cdr, written))


def test_number_of_remembered_dialog_ids_is_limited(tmp_path):
    file = CdrFile(tmp_path / "cdr.jsonl")
    file.append([detail(number) for number in range(cdr_file.MAX_CDRS_IN_DUPLICATE_FILTER + 5)])
    assert not file.has_recent_cdr(detail(4))
    assert file.has_recent_cdr(detail(5))


def test_control_socket_cdr_and_log_files_are_not_world_accessible(tmp_path):
    before = os.umask(0)  # as some service managers start their programs
    try:
        listener = _listen(tmp_path)
        calls = CdrFile(tmp_path / "calls")
        assert calls.open()
        LogSink(tmp_path / "log")
        assert os.umask(0) == 0, "the umask is changed only for the socket"
    finally:
        os.umask(before)
    listener.close(), calls.close()
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
    assert modes == {"control.sock": 0o660, "calls": 0o640, "log": 0o640}
