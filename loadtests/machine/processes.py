"""Members, CPU time and memory of a process tree, read from /proc."""

from __future__ import annotations

import os
import signal
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

_CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def _read_proc_stat(pid: int) -> list[str] | None:
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return text.rpartition(")")[2].split()


def child_pids(pid: int) -> list[int]:
    """Return the children of `pid`, oldest first, excluding zombies."""
    try:
        text = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return []
    pids = [int(word) for word in text.split()]
    return [child for child in pids if (stat := _read_proc_stat(child)) and stat[0] not in "ZX"]


def process_tree_pids(pid: int) -> list[int]:
    """Return `pid` and all its live descendants."""
    if not (stat := _read_proc_stat(pid)) or stat[0] in "ZX":
        return []
    pids = [pid]
    for member in pids:
        pids.extend(child_pids(member))
    return pids


def tree_cpu_seconds(pid: int, with_exited: bool = False) -> float:
    """Return the user and system CPU time of a process tree, by default excluding exited children."""
    stats = [stat for member in process_tree_pids(pid) if (stat := _read_proc_stat(member))]
    return sum(int(ticks) for stat in stats for ticks in stat[11 : 15 if with_exited else 13]) / _CLOCK_TICKS_PER_S


def process_cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of one process, with nanosecond resolution."""
    total_ns = 0
    for thread in Path(f"/proc/{pid}/task").glob("*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            total_ns += int(thread.joinpath("schedstat").read_text().split()[0])
    return total_ns / 1e9


def total_tree_cpu_seconds(pid: int) -> float:
    """Return all CPU time of a process tree, also of exited threads and children. Only the latter's is in ticks."""
    total_s = 0.0
    for member in process_tree_pids(pid):
        with suppress(OSError):  # it has just exited
            total_s += time.clock_gettime(~member << 3 | 2)  # the result of clock_getcpuclockid(3)
            total_s += sum(map(int, (_read_proc_stat(member) or [])[13:15])) / _CLOCK_TICKS_PER_S
    return total_s


def count_wakeups(pid: int) -> int:
    """Return how often the threads of one process have gone to sleep."""
    threads = Path(f"/proc/{pid}/task").glob("*")
    return sum(_read_proc_number(pid, f"task/{thread.name}/status", "voluntary_ctxt_switches") for thread in threads)


def process_title(pid: int) -> str:
    """Return a process's command line, or "" if the process is gone. For a sipherd process, return
    only "sipherd: <role>", without the part in parentheses.
    """
    try:
        raw = Path(f"/proc/{pid}/cmdline").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return ""
    words = raw.replace(b"\0", b" ").decode(errors="replace").strip()
    return words.partition(" (")[0] if words.startswith("sipherd: ") else words


def child_pids_by_role(supervisor: int) -> dict[str, list[int]]:
    """Return the PIDs of a supervisor's children by role, ignoring worker numbers."""
    pids_by_role: dict[str, list[int]] = defaultdict(list)
    for pid in child_pids(supervisor):
        name = process_title(pid).partition("sipherd: ")[2]
        if name and name != "supervisor":  # otherwise just forked, with no title yet
            pids_by_role[name.rstrip(" 0123456789")].append(pid)
    return pids_by_role


def _read_proc_number(pid: int, file: str, name: str) -> int:
    try:
        lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return next((int(line.split()[1]) for line in lines if line.startswith(name + ":")), 0)


def pss_bytes(pid: int) -> int:
    """Return the proportional set size of a process tree (shared pages count once)."""
    return 1024 * sum(_read_proc_number(member, "smaps_rollup", "Pss") for member in process_tree_pids(pid))


def rss_bytes(pid: int) -> int:
    """Return the resident memory of one process, including shared pages."""
    return 1024 * _read_proc_number(pid, "status", "VmRSS")


def peak_rss_bytes(pid: int) -> int:
    """Return the highest resident memory of one process so far, including shared pages."""
    return 1024 * _read_proc_number(pid, "status", "VmHWM")


def private_memory_bytes(pid: int) -> int:
    """Return the anonymous memory of one process, which is where leaks show."""
    return 1024 * _read_proc_number(pid, "status", "RssAnon")


def count_open_fds(pid: int) -> int:
    """Return the number of open file descriptors of a process."""
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except (FileNotFoundError, ProcessLookupError):
        return 0


def list_open_files(pid: int) -> list[str]:
    """Return what each open file descriptor of a process refers to."""
    files = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # closed meanwhile
                files.append(os.readlink(link))
    return files


def is_process_alive(pid: int) -> bool:
    """Return True if `pid` exists and is not a zombie."""
    stat = _read_proc_stat(pid)
    return bool(stat) and stat[0] not in "ZX"


def signal_tree(pid: int, signal_number: int) -> list[int]:
    """Send a signal to `pid` and then to its descendants, and return their PIDs."""
    members = process_tree_pids(pid)
    for member in members:
        with suppress(ProcessLookupError):
            os.kill(member, signal_number)
    return members


def kill_tree(pid: int, timeout_s: float = 5.0) -> None:
    """Send SIGKILL to `pid` and its descendants, and wait until all have exited."""
    members = signal_tree(pid, signal.SIGKILL)
    deadline = time.monotonic() + timeout_s
    while any(is_process_alive(member) for member in members) and time.monotonic() < deadline:
        with suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)
        time.sleep(0.005)
