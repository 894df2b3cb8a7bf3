"""Helpers that fork child processes and crash them on purpose."""

from __future__ import annotations

import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice

from proxy.shm.arena import arm_crash
from proxy.shm.table import SharedHashTable


def spawn(action: Callable[[], object]) -> int:
    """Fork a child that runs `action` and exits with 0, or with 1 after a traceback."""
    pid = os.fork()
    if pid:
        return pid
    status = 1
    try:
        action()
        status = 0
    except BaseException:  # noqa: BLE001 - reported to the parent by the exit status
        traceback.print_exc(file=sys.stderr)
    finally:
        os._exit(status)


def wait(pid: int) -> int:
    """Wait for a child and return its exit code; -9 if it was killed."""
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def run(action: Callable[[], object]) -> int:
    return wait(spawn(action))


def spawn_stopped(action: Callable[[], object]) -> int:
    """Fork a child that runs `action`, then stops itself with SIGSTOP; return its PID."""

    def hold() -> None:
        action()
        os.kill(os.getpid(), signal.SIGSTOP)

    pid = spawn(hold)
    assert os.WIFSTOPPED(os.waitpid(pid, os.WUNTRACED)[1])
    return pid


def end(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    assert wait(pid) == -signal.SIGKILL


def sum_in_parallel(count: int, action: Callable[[int], int]) -> int:
    """Run `action` in `count` concurrent processes and return the sum of their results."""
    read, write = os.pipe()
    pids = [spawn(lambda index=index: os.write(write, b"%d\n" % action(index))) for index in range(count)]
    assert [wait(pid) for pid in pids] == [0] * count
    os.close(write)
    with os.fdopen(read) as results:
        return sum(map(int, results))


def killed_at(store: int, action: Callable[..., object], *arguments: object) -> bool:
    """Run `action` in a child that is killed before its n-th shared-memory store.

    Return False if the action completed first.
    """

    def armed() -> None:
        arm_crash(store)
        action(*arguments)
        arm_crash(0)

    status = run(armed)
    assert status in (0, -signal.SIGKILL)
    return status != 0


def crash_points(min_stores: int) -> Iterator[Callable[..., bool]]:
    """Yield runners that kill an action at store 1, 2, ... until the action completes.

    Assert that the action needs more than `min_stores` stores.
    """
    store, was_killed = 0, [True]

    def kill(action: Callable[..., object], *arguments: object) -> bool:
        was_killed[0] = killed_at(store, action, *arguments)
        return was_killed[0]

    while was_killed[0]:
        store += 1
        yield kill
    assert store > min_stores


@contextmanager
def child_processes(*actions: Callable[[], object]) -> Iterator[list[int]]:
    """Spawn a child per action, yield the mutable PID list and kill those PIDs on exit."""
    pids = [spawn(action) for action in actions]
    try:
        yield pids
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
            assert wait(pid) == -signal.SIGKILL


def colliding_keys(table: SharedHashTable, count: int, bucket: int = 5) -> list[bytes]:
    """Return `count` keys that all hash to the same bucket."""
    keys = (b"u%d@example.com" % number for number in range(1_000_000))
    colliding = (key for key in keys if table.hash_key(key) & table.bucket_mask == bucket)
    return list(islice(colliding, count))
