"""Who goes first on a busy machine, asked of the system itself."""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.unit.workers.test_live_settings import with_one
from workers.control.statistics import private_memory
from workers.runtime.child import set_title
from workers.streams import process as streams
from workers.system import memory, priority
from workers.udp import process as udp


@contextmanager
def process(act: Callable[[], None]) -> Iterator[int]:
    """A process that has done `act`, and stays until the block ends."""
    done, tell = os.pipe()
    stay, leave = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            os.close(leave)
            act()
            os.write(tell, b".")
            os.read(stay, 1)
        finally:
            os._exit(0)
    for fd in (tell, stay):
        os.close(fd)
    try:
        assert os.read(done, 1) == b"."
        yield pid
    finally:
        os.close(leave)
        os.close(done)
        os.waitpid(pid, 0)


def may_go_ahead() -> bool:
    """Whether this system lets us."""
    wanted = max(priority.FIRST, priority.usual() - 1)

    def act() -> None:
        with suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, 0, wanted)

    with process(act) as pid:
        return os.getpriority(os.PRIO_PROCESS, pid) == wanted


@pytest.mark.parametrize(
    ("hard", "megabytes", "soft"),
    [(2 << 30, 1_024, 1 << 30), (2 << 30, 4_096, 2 << 30), (1 << 50, 1 << 31, 1 << 50)],
)
def test_memory_is_bound_as_far_as_the_system_has_not_done_so(hard, megabytes, soft):
    def act() -> None:
        resource.setrlimit(resource.RLIMIT_DATA, (hard, hard))
        memory.bound(megabytes)

    with process(act) as pid:
        assert resource.prlimit(pid, resource.RLIMIT_DATA) == (soft, hard)
        installed = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        assert private_memory(pid)["total_size"] == min(soft, installed), "as metrics have it"


@pytest.mark.parametrize(("module", "section"), [(streams, "streams"), (udp, "workers")])
def test_a_process_may_take_as_much_memory_as_its_section_says(child, module, section):
    child.config = with_one(child.config, section, "memory_mb", 2_500)

    def act() -> None:
        child.tables = child.streams = None  # it comes no further
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, 512))
        with suppress(Exception):
            module.run(child)

    with process(act) as pid:
        assert resource.prlimit(pid, resource.RLIMIT_DATA)[0] == 2_500 << 20
        files = 512 if module is streams else 256  # each connection is one
        assert resource.prlimit(pid, resource.RLIMIT_NOFILE)[0] == files


def test_who_steps_back_runs_when_nobody_else_wants_to_until_it_has_to_hurry():
    if not may_go_ahead():
        pytest.skip("needs CAP_SYS_NICE")
    nice = priority.usual()

    def act() -> None:
        priority.raise_priority()
        priority.run_when_idle(nice)

    with process(act) as pid:
        assert os.sched_getscheduler(pid) == os.SCHED_IDLE
        assert os.getpriority(os.PRIO_PROCESS, pid) == nice
        priority.run_normally(pid)
        assert os.sched_getscheduler(pid) == os.SCHED_OTHER
        assert os.getpriority(os.PRIO_PROCESS, pid) == nice


def test_who_could_not_be_brought_back_does_not_step_back():
    with process(lambda: priority.run_when_idle(priority.usual())) as pid:
        assert os.sched_getscheduler(pid) == os.SCHED_OTHER


def test_to_hurry_who_is_gone_is_no_mistake():
    with process(lambda: None) as pid:
        pass
    priority.run_normally(pid)


@pytest.mark.parametrize(("given", "wanted"), [(0, -10), (15, 5), (-15, -20)])
def test_who_goes_ahead_twice_goes_no_further(given, wanted, monkeypatch):
    monkeypatch.setattr(priority, "AT_START", given)
    if not may_go_ahead():
        pytest.skip("needs CAP_SYS_NICE")
    with process(lambda: (priority.raise_priority(), priority.raise_priority())) as pid:
        assert os.getpriority(os.PRIO_PROCESS, pid) == wanted


def test_a_worker_waits_for_its_turn_when_it_is_woken():
    with process(priority.use_batch_scheduling) as pid:
        assert os.sched_getscheduler(pid) == os.SCHED_BATCH


def test_memory_is_given_back_again_while_a_large_flood_ebbs():
    trims = []
    trimmer = memory.MemoryTrimmer(trims.append)
    for floods in (20, 4, 0):
        trimmer.watch(floods * memory.FLOOD)
    assert trims == [0, 0]


def test_a_flood_is_over_below_a_quarter_of_it():
    trims, found = [], []
    trimmer = memory.MemoryTrimmer(trims.append)
    for taken in (8_000, 2_000, 1_999):
        trimmer.watch(taken), found.append(len(trims))
    assert found == [0, 0, 1]


def test_a_process_is_named_by_its_role_and_the_whole_path_of_its_file(monkeypatch):
    titles = []
    monkeypatch.setattr("workers.runtime.child.setproctitle", titles.append)
    set_title("udp worker 2", Path("/etc/one/sipherd.toml"))
    assert titles == ["sipherd: udp worker 2 (/etc/one/sipherd.toml)"]
