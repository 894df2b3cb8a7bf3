"""Children that die on purpose."""

from __future__ import annotations

import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice

from proxy.shm.arena import arm_crash
from proxy.shm.table import Table


def spawn(action: Callable[[], object]) -> int:
    """Fork a child that runs `action` and leaves with 0, or 1 after a traceback."""
    pid = os.fork()
    if pid:
        return pid
    status = 1
    try:
        action()
        status = 0
    except BaseException:  # noqa: BLE001 - told to the parent by the exit status
        traceback.print_exc(file=sys.stderr)
    finally:
        os._exit(status)


def wait(pid: int) -> int:
    """The exit code of a child; -9 for one that was killed."""
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def run(action: Callable[[], object]) -> int:
    return wait(spawn(action))


def holding(action: Callable[[], object]) -> int:
    """A child that has done `action` and then stopped itself."""

    def hold() -> None:
        action()
        os.kill(os.getpid(), signal.SIGSTOP)

    pid = spawn(hold)
    assert os.WIFSTOPPED(os.waitpid(pid, os.WUNTRACED)[1])
    return pid


def end(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    assert wait(pid) == -signal.SIGKILL


def together(count: int, act: Callable[[int], int]) -> int:
    """The sum of what so many processes come to that act at the same time."""
    read, write = os.pipe()
    pids = [spawn(lambda each=each: os.write(write, b"%d\n" % act(each))) for each in range(count)]
    assert [wait(pid) for pid in pids] == [0] * count
    os.close(write)
    with os.fdopen(read) as told:
        return sum(map(int, told))


def killed_at(store: int, action: Callable[..., object], *arguments: object) -> bool:
    """Run `action` in a child that dies before its n-th shared store; False when it got through."""

    def armed() -> None:
        arm_crash(store)
        action(*arguments)
        arm_crash(0)

    status = run(armed)
    assert status in (0, -signal.SIGKILL)
    return status != 0


def deaths(least: int) -> Iterator[Callable[..., bool]]:
    """What kills an action at its first store, then at its second, until it gets through.

    That takes more than `least` stores.
    """
    store, dies = 0, [True]

    def kill(action: Callable[..., object], *arguments: object) -> bool:
        dies[0] = killed_at(store, action, *arguments)
        return dies[0]

    while dies[0]:
        store += 1
        yield kill
    assert store > least


@contextmanager
def family(*actions: Callable[[], object]) -> Iterator[list[int]]:
    """Children that are killed at the end if they are still there; the list may be changed."""
    pids = [spawn(action) for action in actions]
    try:
        yield pids
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
            assert wait(pid) == -signal.SIGKILL


def colliding(table: Table, count: int, bucket: int = 5) -> list[bytes]:
    """Keys that all fall into one bucket."""
    keys = (b"u%d@example.com" % number for number in range(1_000_000))
    alike = (key for key in keys if table.hash_of(key) & table.bucket_mask == bucket)
    return list(islice(alike, count))
