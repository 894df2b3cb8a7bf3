"""Ends a task process as Python ends a program. A forked process leaves by `os._exit`, which skips all of this."""

from __future__ import annotations

import asyncio
import atexit
import gc
import io
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from workers.policy.policy_script import RoutingScript
from workers.runtime.logs import Log
from workers.runtime.task_calls import close_resources

_STEP_TIMEOUT_S: Final = 3  # so that one step that hangs does not prevent the others
MAX_SHUTDOWN_S: Final = 20.0


def shut_down(loop: asyncio.AbstractEventLoop, script: RoutingScript, log: Log, has_stuck_calls: bool) -> None:
    """Close what the task has opened. With `has_stuck_calls`, do not wait for its threads."""
    atexit.unregister(gc.freeze)  # the command's own handler would hide the open files
    steps: dict[str, Callable[[], object]] = {
        "flush": _flush_files,  # first, because a stop may not leave time for the last step
        "resources": lambda: loop.run_until_complete(close_resources(script, log)),
        "asyncio tasks": lambda: loop.run_until_complete(_cancel_other_tasks()),
        "threads": lambda: has_stuck_calls or threading._shutdown(),  # type: ignore[attr-defined]
        "atexit": atexit._run_exitfuncs,
        "files": _close_files,
    }
    signal.signal(signal.SIGALRM, _on_step_timeout)
    for name, step in steps.items():
        signal.alarm(_STEP_TIMEOUT_S)
        try:
            step()
        except BaseException as error:  # noqa: BLE001 - a task's code may raise anything
            log.error("task clean-up failed", step=name, error=repr(error))
    signal.alarm(0)


def _on_step_timeout(*_: object) -> None:
    raise SystemExit(f"not finished after {_STEP_TIMEOUT_S} s")  # unlike an Exception, this leaves the asyncio loop


async def _cancel_other_tasks() -> None:
    tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task() and task.cancel()]
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_asyncgens()


def _list_output_files() -> list[io.IOBase]:
    """Return the open files of this process, each wrapper, such as a GzipFile, before the file that it writes to.

    Inherited objects are frozen, so the garbage collector does not list them.
    """
    files = []
    for each in gc.get_objects():
        with suppress(Exception):  # it is closed or detached
            if issubclass(type(each), io.TextIOBase | io.BufferedIOBase) and not each.closed and each.writable():
                files.append(each)
    return sorted(files, key=lambda file: (not isinstance(file, io.TextIOBase), type(file).__module__ == "_io"))


def _flush_files() -> None:
    for file in _list_output_files():
        with suppress(Exception):  # closing it reports the error
            file.flush()


def _close_files() -> None:
    with ExitStack() as stack:  # continues after an error, in reverse order
        for file in reversed(_list_output_files()):
            stack.callback(file.close)
        for stream in filter(None, (sys.stdout, sys.stderr)):
            stack.callback(stream.flush)
