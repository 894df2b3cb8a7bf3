"""The progress line of the commands."""

from __future__ import annotations

import io
import re
import sys
from contextlib import contextmanager, redirect_stderr, redirect_stdout

import pytest

from sipherd.cli import command_line
from sipherd.cli.subcommands import Subcommand
from workers.system import progress
from workers.system.progress import PROGRESS_DELAY_S, hiding_progress, report_progress, showing_progress


class Terminal(io.BytesIO):
    def isatty(self):
        return True

    @property
    def screen(self):
        """The lines that a user sees."""
        text = re.sub(r"\x1b\[\?7[hl]", "", self.getvalue().decode())
        return [line.rpartition("\r\x1b[K")[2] for line in text.split("\n")]


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


@pytest.fixture(autouse=True)
def only_the_test_draws(monkeypatch):
    monkeypatch.setattr(progress, "_REDRAW_INTERVAL_S", 3_600)
    monkeypatch.setenv("TERM", "xterm")


@contextmanager
def standard_streams(stdout, stderr):
    streams = [io.TextIOWrapper(each, "utf-8") for each in (stdout, stderr)]
    with redirect_stdout(streams[0]), redirect_stderr(streams[1]):
        yield
    for each in streams:
        each.detach()


@pytest.mark.parametrize(
    ("activity", "text"),
    [
        (("", 0, 0), "2 s"),
        (("reading user", 2_000, 0), "reading user 2,000, 2 s"),
        (("reading line", 2, 3), "reading line 2 of 3 (66 %), 2 s"),
        (("reading line", 3, 3), "2 s"),
    ],
)
def test_line_appears_after_two_seconds_and_leaves_no_trace(activity, text):
    terminal, clock = Terminal(), Clock()
    with standard_streams(terminal, terminal), showing_progress("sipherd backup", clock) as line:
        report_progress(*activity)
        clock.now = PROGRESS_DELAY_S - 0.1
        line.draw()
        assert terminal.getvalue() == b""
        clock.now = PROGRESS_DELAY_S
        line.draw()
        assert terminal.screen == [f"sipherd backup: {text}"]
    assert terminal.screen == [""]


def test_output_and_prompts_never_share_a_line_with_the_progress():
    terminal, clock = Terminal(), Clock()
    with standard_streams(terminal, terminal), showing_progress("sipherd x", clock) as line:
        clock.now = 5
        for write in (
            lambda: print("result"),
            lambda: print("warning", file=sys.stderr),
            lambda: print("unfinished ", end="", flush=True),
            lambda: sys.stdout.buffer.write(b"bytes\n"),
        ):
            line.draw()
            write()
        line.draw()
        assert terminal.screen == ["result", "warning", "unfinished bytes", "sipherd x: 5 s"]
        with hiding_progress():
            assert terminal.screen[-1] == ""


def test_file_gets_only_the_output_even_if_the_command_fails():
    file, terminal, clock = io.BytesIO(), Terminal(), Clock()
    with standard_streams(file, terminal), pytest.raises(KeyboardInterrupt):  # noqa: PT012, SIM117
        with showing_progress("sipherd x", clock) as line:
            clock.now = 5
            print("müller", end="")
            line.draw()
            raise KeyboardInterrupt
    assert (file.getvalue().decode(), terminal.screen) == ("müller", [""])


@pytest.mark.parametrize(("stream_class", "term"), [(io.BytesIO, "xterm"), (Terminal, "dumb")])
def test_log_gets_no_progress(monkeypatch, stream_class, term):
    log = stream_class()
    monkeypatch.setenv("TERM", term)
    with standard_streams(Terminal(), log), showing_progress("sipherd x") as line:
        report_progress("reading line", 1, 2)
    assert (line, log.getvalue()) == (None, b"")


def test_every_command_has_the_line_unless_it_runs_until_it_is_stopped(monkeypatch):
    def has_line():
        return progress._CURRENT_LINE.get() is not None

    monkeypatch.setattr(command_line, "AUDITED_SUBCOMMANDS", ())
    names, without_line = [each.name for each in command_line.COMMANDS], set()
    for name in names:
        monkeypatch.setattr(command_line, "COMMANDS", [Subcommand(name, has_line, (), "")])
        with standard_streams(Terminal(), Terminal()):
            if not command_line.run_command(name.split()):
                without_line.add(name)
    assert without_line == {"run", "demo", "reset-helper", "cluster agent"}
