"""Shows on a terminal what a slow command is doing.

The command line runs each command within `showing_progress`. Code of any depth may then call `report_progress`, which
does nothing in the server, or if standard error is no terminal.
"""

from __future__ import annotations

import io
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    contextmanager,
    nullcontext,
    redirect_stderr,
    redirect_stdout,
    suppress,
)
from contextvars import ContextVar
from typing import Any, Final, TextIO

PROGRESS_DELAY_S: Final = 2.0
_REDRAW_INTERVAL_S: Final = 0.25
_ERASE: Final = b"\r\x1b[K"
_WITHOUT_WRAPPING: Final = b"\x1b[?7l%b\x1b[?7h"  # a wrapped line could not be erased


class ProgressLine:
    """The terminal's last line, which has a command's name, its activity and its duration. Any thread may use it."""

    def __init__(self, title: str, terminal: TextIO, clock: Callable[[], float]) -> None:
        self.activity = "", 0, 0  # the arguments of `report_progress`
        self._title = title
        self._terminal = terminal
        self._clock = clock
        self._started_at = clock()
        self._lock = threading.RLock()
        self._is_drawn = False
        self._is_line_occupied = False  # by output without a line feed

    def draw(self) -> None:
        """Show the current state, unless the command is young or the line is in use."""
        with self._lock:
            if (elapsed_s := self._clock() - self._started_at) >= PROGRESS_DELAY_S and not self._is_line_occupied:
                text = ", ".join(filter(None, (self._describe_activity(), f"{elapsed_s:.0f} s")))
                self._send(_ERASE + _WITHOUT_WRAPPING % f"{self._title}: {text}".encode("ascii", "replace"))
                self._is_drawn = True

    def _describe_activity(self) -> str:
        activity, done, total = self.activity
        if not total:
            return f"{activity} {done:,}" if done else activity
        return f"{activity} {done:,} of {total:,} ({100 * done // total} %)" if done < total else ""

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Keep the line off the terminal during a block."""
        with self._lock:
            self.erase()
            yield

    def erase(self) -> None:
        """Remove the line from the terminal until it is drawn again."""
        with self._lock:
            if self._is_drawn:
                self._send(_ERASE)
                self._is_drawn = False

    def write(self, stream: TextIO, data: bytes, may_reach_terminal: bool) -> None:
        """Write the command's own output. The line is not drawn while that blocks, as it does for a pager."""
        with self.hidden() if may_reach_terminal else self._lock:
            stream.buffer.write(data)
            stream.buffer.flush()
            if data and stream.isatty():
                self._is_line_occupied = not data.endswith(b"\n")

    def _send(self, data: bytes) -> None:
        with suppress(OSError):  # a command that has lost its terminal must still finish
            self._terminal.buffer.write(data)
            self._terminal.buffer.flush()


class _SharedOutput(io.BufferedIOBase):
    """Standard output or standard error while a `ProgressLine` may be on the terminal."""

    def __init__(self, stream: TextIO, line: ProgressLine) -> None:
        self._stream = stream
        self._line = line
        self._has_written = False

    def write(self, data: Any) -> int:
        # A pipe may end in `head` or `grep`. Erasing the line for each block of a long export would hide it.
        self._line.write(self._stream, bytes(data), self.isatty() or not self._has_written)
        self._has_written = True
        return len(data)

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return self._stream.isatty()

    def fileno(self) -> int:
        return self._stream.fileno()


_CURRENT_LINE: Final[ContextVar[ProgressLine | None]] = ContextVar("progress_line", default=None)


def report_progress(activity: str, done: int = 0, total: int = 0) -> None:
    """Note an activity such as "reading line", with the amount done and the total. Either is 0 if it is unknown."""
    if (line := _CURRENT_LINE.get()) is not None:
        line.activity = activity, done, total


def hiding_progress() -> AbstractContextManager[None]:
    """Leave the terminal to a block that may prompt for a password."""
    return nullcontext() if (line := _CURRENT_LINE.get()) is None else line.hidden()


@contextmanager
def showing_progress(title: str, clock: Callable[[], float] = time.monotonic) -> Iterator[ProgressLine | None]:
    """Show a line on standard error once a block has taken two seconds. Yield None if it cannot be erased."""
    if sys.stderr is None or not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield None
        return
    line, has_ended = ProgressLine(title, sys.stderr, clock), threading.Event()

    def redraw() -> None:
        while not has_ended.wait(_REDRAW_INTERVAL_S):
            line.draw()

    with ExitStack() as stack:
        for stream, redirect in ((sys.stderr, redirect_stderr), (sys.stdout, redirect_stdout)):
            if stream is not None:
                output: Any = _SharedOutput(stream, line)
                text = io.TextIOWrapper(output, stream.encoding, stream.errors, line_buffering=stream.isatty())
                stack.enter_context(redirect(stack.enter_context(text)))
        stack.callback(_CURRENT_LINE.reset, _CURRENT_LINE.set(line))
        (thread := threading.Thread(target=redraw, daemon=True)).start()
        try:
            yield line
        finally:
            has_ended.set()
            thread.join()
            line.erase()
