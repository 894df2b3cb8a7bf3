"""Log lines get their priority in the journal, and nowhere else."""

import os
import socket
from datetime import UTC, datetime

import pytest

from workers.runtime import logs


@pytest.mark.parametrize("render", [logs.format_text_log_line, logs.format_json_log_line])
@pytest.mark.parametrize("is_journal", [True, False])
def test_priority_follows_the_level(monkeypatch, render, is_journal):
    reader, writer = socket.socketpair()
    with reader, writer:
        status = os.fstat((writer if is_journal else reader).fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        monkeypatch.setattr(logs, "_open_stderr", writer.fileno)
        levels = {"error": b"<3>", "warning": b"<4>", "notice": b"<5>", "info": b"<6>", "debug": b"<7>"}
        lines = [render(datetime.now(UTC), level, "udp[1]", "event", {"user": "\n1 error"}) for level in levels]
        sink = logs.LogSink(None)
        sink.write(b"".join(lines))
        sink._socket.close()
        expected = [prefix * is_journal + line for prefix, line in zip(levels.values(), lines, strict=True)]
        assert reader.recv(9_999) == b"".join(expected)
