"""Makes each invocation of each system call fail once, during the server's startup, operation and shutdown.

    python -m loadtests.reliability.failing_calls [--upto 200] [--beyond 30] [--sample N]
        [--seed N] [WORD …]

For every scenario and every system call made in it, the first `--upto` invocations fail in turn,
followed by `--beyond` random later ones. `--sample` runs only that many random faults. WORDs select
the scenarios and calls whose names contain them. Python's allocations are included, because every
object uses malloc.

After each fault the supervisor must be alive (a start may fail with a message and status 1), all
processes must run, REGISTER and OPTIONS must get responses, every confirmed registration must be in
an intact table, and each failed operation must be logged.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from loadtests.machine.syscall_faults import (
    ERRNO_BY_SYSCALL,
    MAX_PID,
    PidRange,
    SyscallFaultInjector,
    build_fault_injection_library,
)
from loadtests.nodes.faulty_server import (
    START_TIMEOUT_S,
    WORKER_COUNT,
    FaultInjectionResult,
    SyscallFaultTestBench,
    has_traceback,
)
from loadtests.nodes.servers import ServerFailed
from loadtests.nodes.warm_start import ForkServerClient
from loadtests.results.command import build_option_parser
from proxy.errors import ExitStatus

# Scenarios: the processes in which system calls fail, and what the server is doing meanwhile.


_NEVER_REACHED_SYSCALL_OCCURRENCE: Final = 1 << 60  # a call number that is never reached
WAIT_TIMEOUT_S: Final = 15.0
_NEW_WORKERS_TIMEOUT_S: Final = 60.0  # includes 30 s for a worker that never starts
USER_COUNT: Final = 6


def _supervisor_pid_range(bench: SyscallFaultTestBench) -> PidRange:
    return bench.current_server.pid, bench.current_server.pid


def _worker_pid_range(bench: SyscallFaultTestBench) -> PidRange:
    return min(bench.worker_pids()), max(bench.worker_pids())


def _child_pid_range(bench: SyscallFaultTestBench) -> PidRange:
    pids = bench.child_pids_by_title().values()
    return min(pids), max(pids)


def _pid_range_of_future_processes(bench: SyscallFaultTestBench) -> PidRange:
    """Return the PID range of processes forked from now on, allowing for PID wraparound."""
    last_pid = int(Path("/proc/loadavg").read_text().split()[-1])
    server_pids = [bench.current_server.pid, *bench.child_pids_by_title().values()]
    return last_pid + 1, min((pid for pid in server_pids if pid > last_pid), default=MAX_PID) - 1


def _control_process_pid_range(bench: SyscallFaultTestBench) -> PidRange:
    pid = bench.child_pids_by_title()["control"]
    return pid, pid


def _storage_process_pid_range(bench: SyscallFaultTestBench) -> PidRange:
    pid = bench.child_pids_by_title()["storage"]
    return pid, pid


@dataclass(frozen=True)
class SyscallFaultScenario:
    """A test scenario that performs an action on a running server while one system call is made to fail.

    The fault applies only to the processes whose PIDs are in the range that
    `target_pid_range_getter` returns.
    """

    name: str
    target_pid_range_getter: Callable[[SyscallFaultTestBench], PidRange]
    action_under_test: Callable[[SyscallFaultTestBench], bool]  # returns True if the action succeeded completely
    uses_database: bool = False

    def run_with_fault(self, bench: SyscallFaultTestBench, syscall: str, occurrence: int) -> FaultInjectionResult:
        """Run the scenario with one failing system call and check that the server recovers."""
        bench.ensure_running(self.uses_database)
        self._perform_action_with_fault(bench, syscall, occurrence, outcome := FaultInjectionResult())
        bench.check_recovery(outcome)
        return outcome

    def count_system_calls(self, bench: SyscallFaultTestBench) -> dict[str, int]:
        """Run the scenario without faults and return the count of each system call."""
        bench.ensure_running(self.uses_database)
        self._perform_action_with_fault(bench, "", _NEVER_REACHED_SYSCALL_OCCURRENCE, FaultInjectionResult())
        return bench.fault_injector.syscall_counts

    def _perform_action_with_fault(
        self, bench: SyscallFaultTestBench, syscall: str, occurrence: int, outcome: FaultInjectionResult
    ) -> None:
        bench.mark_scenario_start_in_log()
        bench.fault_injector.inject(syscall, occurrence)
        bench.fault_injector.set_target_pids(self.target_pid_range_getter(bench))
        outcome.was_operation_rejected = not self.action_under_test(bench)
        bench.fault_injector.stop()
        outcome.was_fault_injected = bool(bench.fault_injector.failed_syscall_count)


def reload_server(bench: SyscallFaultTestBench) -> bool:
    """Send SIGHUP and return True if the reload succeeds.

    The outcome is read from the server's reload counters, because log lines may be suppressed.
    """
    counters_before = _read_reload_counters(bench)
    bench.current_server.signal(signal.SIGHUP)
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while time.monotonic() < deadline and not bench.current_server.has_ended():
        if (now := _read_reload_counters(bench)) != counters_before:
            return now["sipherd:reloads"] > counters_before["sipherd:reloads"]
        time.sleep(0.01)
    return False


def _read_reload_counters(bench: SyscallFaultTestBench) -> dict[str, int]:
    """Return the counters of applied and rejected reloads."""
    names = ["reloads", "reloads_refused"]
    counters: dict[str, int] | None = None
    while counters is None and not bench.current_server.has_ended():
        counters = bench.run_control_command("get_statistics", {"statistics": names})
    return counters or {}


def _kill_and_replace_worker(bench: SyscallFaultTestBench) -> bool:
    """Kill a worker and return True if it is replaced and the server responds."""
    victim = bench.kill_worker()
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while time.monotonic() < deadline and not bench.current_server.has_ended():
        if bench.are_process_titles_as_expected(set(bench.child_pids_by_title())) and victim not in bench.worker_pids():
            return bench.phone_pair.send_options() == 200
        time.sleep(0.005)
    return False


def _add_and_remove_worker(bench: SyscallFaultTestBench) -> bool:
    """Make the supervisor add a worker (SIGTTIN) and then remove one (SIGTTOU). Return True if both
    succeed. Faults are injected only during the first step.
    """
    if not _signal_and_await_new_workers(bench, signal.SIGTTIN):
        return False
    bench.fault_injector.stop()
    return _signal_and_await_new_workers(bench, signal.SIGTTOU)


def _signal_and_await_new_workers(bench: SyscallFaultTestBench, signal_number: int) -> bool:
    """Send the supervisor a signal, and return True if it replaces all workers with new ones."""
    old_pids = set(bench.worker_pids())
    # not len(before), because a worker may be restarting
    expected = WORKER_COUNT + (signal_number == signal.SIGTTIN)
    bench.current_server.signal(signal_number)
    deadline = time.monotonic() + _NEW_WORKERS_TIMEOUT_S
    while time.monotonic() < deadline and not bench.current_server.has_ended():
        now = set(bench.worker_pids())
        if len(now) == expected and not now & old_pids:
            return True
        if ": new workers aborted " in bench.read_log_of_current_scenario():
            return False
        time.sleep(0.005)
    return False


def _register_and_call(bench: SyscallFaultTestBench) -> bool:
    """Register, refresh, unregister and call; return True if everything got a 200."""
    phones, statuses = bench.phone_pair, []
    for number in range(USER_COUNT):
        statuses.append(phones.register(f"user{number}"))
    statuses.append(phones.register("user0"))
    statuses.append(phones.register("user1", expires=0))
    calls = [phones.call("before1") for _ in range(2)]
    return {*statuses} == {200} and {*calls} == {(200, 200)}


def _register_with_db_commit(bench: SyscallFaultTestBench) -> bool:
    """Send REGISTERs whose responses wait for a database commit; True if all got a 200."""
    statuses = [bench.phone_pair.register(f"user{number}") for number in range(3)]
    return {*statuses, bench.phone_pair.register("user0", expires=0)} == {200}


def _run_control_commands(bench: SyscallFaultTestBench) -> bool:
    """Run some control commands and return True if all succeed."""
    results = [
        bench.run_control_command("ul_dump", {}),
        bench.run_control_command("get_statistics", {"statistics": ["all"]}),
        bench.run_control_command("ps", {}),
    ]
    return None not in results


@dataclass(frozen=True)
class FaultDuringStartupScenario(SyscallFaultScenario):
    """A test scenario in which a system call fails while the server starts. The start is either a
    fresh one or follows a kill. The fault hits either the supervisor or its children.
    """

    processes_to_inject_into: str = "itself"
    is_restart_after_kill: bool = False

    def run_with_fault(self, bench: SyscallFaultTestBench, syscall: str, occurrence: int) -> FaultInjectionResult:
        """Start a server while invocation number `occurrence` of `syscall` fails, and check that it
        recovers. If that start fails, a second start without the fault must succeed.
        """
        outcome = FaultInjectionResult()
        server = bench.new_server(
            self.uses_database, bench.killed_server_runtime_dir() if self.is_restart_after_kill else None
        )
        bench.fault_injector.inject(syscall, occurrence)
        server.start_without_waiting(self.processes_to_inject_into)
        is_up = server.wait_until_running(START_TIMEOUT_S)
        bench.fault_injector.stop()
        outcome.was_fault_injected = bool(bench.fault_injector.failed_syscall_count)
        outcome.was_operation_rejected = not is_up
        if not is_up:
            self._check_failed_start(bench, outcome)
            bench.mark_scenario_start_in_log()
            server.start_without_waiting()
            if not server.wait_until_running(START_TIMEOUT_S):
                outcome.problems.append("the next start failed as well")
        problem_count = len(outcome.problems)
        bench.check_recovery(fault_outcome := FaultInjectionResult())
        outcome.problems += fault_outcome.problems
        outcome.crashes = fault_outcome.crashes
        outcome.log = server.log.splitlines() if problem_count else fault_outcome.log
        bench.kill_server_and_delete_directory()
        return outcome

    def _check_failed_start(self, bench: SyscallFaultTestBench, outcome: FaultInjectionResult) -> None:
        server = bench.current_server
        if not server.has_ended(5.0):
            outcome.problems.append("the server neither started nor exited")
            server.kill_supervisor()
        elif server.exit_status not in set(ExitStatus):
            outcome.problems.append(f"the start failed with status {server.exit_status}")
        text = server.log
        if has_traceback(text) or not text.strip():
            outcome.problems.append(f"no readable error message: {text[-1500:]!r}")

    def count_system_calls(self, bench: SyscallFaultTestBench) -> dict[str, int]:
        """Return the count of each system call made until the server is up."""
        server = bench.new_server(
            self.uses_database, bench.killed_server_runtime_dir() if self.is_restart_after_kill else None
        )
        bench.fault_injector.inject("", _NEVER_REACHED_SYSCALL_OCCURRENCE)
        server.start_without_waiting(self.processes_to_inject_into)
        server.wait_until_running(START_TIMEOUT_S)
        bench.kill_server_and_delete_directory()
        return bench.fault_injector.syscall_counts


@dataclass(frozen=True)
class FaultDuringShutdownScenario(SyscallFaultScenario):
    """A test scenario in which a system call fails during shutdown; the restarted server must still
    have all its data.
    """

    def run_with_fault(self, bench: SyscallFaultTestBench, syscall: str, occurrence: int) -> FaultInjectionResult:
        """Make one system call fail during shutdown, restart the server and check its data."""
        server = bench.ensure_running(self.uses_database)
        self._perform_action_with_fault(bench, syscall, occurrence, outcome := FaultInjectionResult())
        problems = outcome.problems
        if outcome.was_operation_rejected:
            problems.append(f"the server exited with status {server.exit_status}")
        text = bench.read_log_of_current_scenario()
        if has_traceback(text):
            problems.append("the log has a traceback")
        outcome.was_operation_rejected, outcome.log = False, text.splitlines()
        bench.mark_scenario_start_in_log()
        server.start_without_waiting()
        if not server.wait_until_running(START_TIMEOUT_S):
            problems.append("the next start failed")
        bench.check_recovery(fault_outcome := FaultInjectionResult())
        problems += fault_outcome.problems
        return outcome

    def count_system_calls(self, bench: SyscallFaultTestBench) -> dict[str, int]:
        """Run the scenario without faults and return the count of each system call."""
        counts = super().count_system_calls(bench)
        bench.kill_server_and_delete_directory()
        return counts


def stop_server(bench: SyscallFaultTestBench) -> bool:
    """Send SIGTERM and return True if the server exits in time with status 0 or 1."""
    with suppress(ServerFailed):
        return bench.current_server.terminate_and_wait() in {0, 1}
    return False


def _pid_range_matching_no_process(bench: SyscallFaultTestBench) -> PidRange:
    return 0, 0


SCENARIOS: Final = (
    FaultDuringStartupScenario("start of the supervisor", _pid_range_matching_no_process, stop_server),
    FaultDuringStartupScenario(
        "start of the children", _pid_range_matching_no_process, stop_server, processes_to_inject_into="children"
    ),
    FaultDuringStartupScenario(
        "restart of the supervisor", _pid_range_matching_no_process, stop_server, is_restart_after_kill=True
    ),
    FaultDuringStartupScenario(
        "restart of the children",
        _pid_range_matching_no_process,
        stop_server,
        processes_to_inject_into="children",
        is_restart_after_kill=True,
    ),
    SyscallFaultScenario("reload by the supervisor", _supervisor_pid_range, reload_server),
    SyscallFaultScenario("reload by its trial", _pid_range_of_future_processes, reload_server),
    SyscallFaultScenario("reload by the children", _child_pid_range, reload_server),
    SyscallFaultScenario("replacement by the supervisor", _supervisor_pid_range, _kill_and_replace_worker),
    SyscallFaultScenario("replacement by the new worker", _pid_range_of_future_processes, _kill_and_replace_worker),
    SyscallFaultScenario("generation by the supervisor", _supervisor_pid_range, _add_and_remove_worker),
    SyscallFaultScenario("generation by the new workers", _pid_range_of_future_processes, _add_and_remove_worker),
    SyscallFaultScenario("registering and calling", _worker_pid_range, _register_and_call),
    SyscallFaultScenario("commit", _storage_process_pid_range, _register_with_db_commit, uses_database=True),
    SyscallFaultScenario("commands", _control_process_pid_range, _run_control_commands),
    FaultDuringShutdownScenario("stop by the supervisor", _supervisor_pid_range, stop_server),
    FaultDuringShutdownScenario("stop by the children", _child_pid_range, stop_server),
)


# -- the run --------------------------------------------------------------------------------------


_MAX_CONSECUTIVE_UNTRIGGERED_FAULTS = 2  # unreached call numbers in a row that end a series


class _FaultInjectionRun:
    """One run of the test that makes the server's system calls fail. It runs the scenarios, and
    collects the counts of injected faults and the problems found.
    """

    def __init__(self, server_test_bench: SyscallFaultTestBench, rng: random.Random) -> None:
        self.server_test_bench, self.rng = server_test_bench, rng
        self.injected_fault_counts: Counter[str] = Counter()
        self.failed_syscall_counts: Counter[str] = Counter()
        self.failed_action_count_by_scenario: Counter[str] = Counter()
        self.crashes: Counter[str] = Counter()
        self.failures: list[dict[str, Any]] = []

    def _inject_one_fault(self, scenario: SyscallFaultScenario, syscall: str, occurrence: int) -> bool:
        """Run a scenario with one failing system call; return True if that system call was made."""
        outcome = scenario.run_with_fault(self.server_test_bench, syscall, occurrence)
        self.injected_fault_counts[scenario.name] += 1
        self.failed_syscall_counts[scenario.name] += outcome.was_fault_injected
        self.failed_action_count_by_scenario[scenario.name] += outcome.was_operation_rejected
        self.crashes[scenario.name] += outcome.crashes
        if outcome.problems:
            fault = {"scenario": scenario.name, "call": syscall, "number": occurrence}
            self.failures.append({**fault, "problems": outcome.problems, "log": outcome.log[-8:]})
            print(json.dumps(self.failures[-1], indent=1), file=sys.stderr, flush=True)
            self.server_test_bench.kill_server_and_delete_directory()
        return outcome.was_fault_injected

    def _fail_each_occurrence(
        self, scenario: SyscallFaultScenario, syscall: str, call_count: int, args: argparse.Namespace
    ) -> None:
        """Run a scenario repeatedly, making a different invocation of `syscall` fail each time.

        The first `args.upto` invocations fail in turn, and then `args.beyond` random later ones.
        `call_count` is the number of invocations in a run without faults.
        """
        misses = 0
        for occurrence in range(1, args.upto + 1):
            misses = 0 if self._inject_one_fault(scenario, syscall, occurrence) else misses + 1
            if misses >= _MAX_CONSECUTIVE_UNTRIGGERED_FAULTS:
                return
        higher_occurrences = range(args.upto + 1, call_count + 1)
        for occurrence in self.rng.sample(higher_occurrences, min(args.beyond, len(higher_occurrences))):
            self._inject_one_fault(scenario, syscall, occurrence)

    def count_syscalls_per_scenario(self, name_filters: list[str]) -> dict[tuple[SyscallFaultScenario, str], int]:
        """Count how often each scenario makes each system call, keyed by (scenario, system call).

        If `name_filters` is not empty, a pair is included only if its names contain one of those
        words.
        """
        call_counts: dict[tuple[SyscallFaultScenario, str], int] = {}
        for scenario in SCENARIOS:
            names = {syscall: f"{scenario.name} {syscall}" for syscall in ERRNO_BY_SYSCALL}
            selected = [
                syscall for syscall in ERRNO_BY_SYSCALL if any(word in names[syscall] for word in name_filters or [""])
            ]
            counts = scenario.count_system_calls(self.server_test_bench) if selected else {}
            call_counts.update({(scenario, syscall): counts[syscall] for syscall in selected if counts[syscall]})
        return call_counts

    def inject_random_faults(
        self, call_counts: dict[tuple[SyscallFaultScenario, str], int], args: argparse.Namespace
    ) -> None:
        """Run `args.sample` scenarios, each with one randomly chosen system call invocation failing.

        `call_counts` gives the number of invocations for each pair of scenario and system call.
        Every pair is equally likely.
        """
        pairs = sorted(call_counts, key=lambda pair: (pair[0].name, pair[1]))
        for _ in range(args.sample):
            scenario, syscall = self.rng.choice(pairs)
            self._inject_one_fault(scenario, syscall, self.rng.randint(1, min(call_counts[scenario, syscall], 2_000)))

    def fail_each_syscall_in_turn(
        self, call_counts: dict[tuple[SyscallFaultScenario, str], int], args: argparse.Namespace
    ) -> None:
        """Make each occurrence of each selected system call fail in turn, and print progress."""
        for (scenario, syscall), call_count in call_counts.items():
            started_at, count_before = time.monotonic(), self.injected_fault_counts[scenario.name]
            self._fail_each_occurrence(scenario, syscall, call_count, args)
            injected = self.injected_fault_counts[scenario.name] - count_before
            print(
                f"{scenario.name}: {syscall} ({call_count} seen): {injected} tried in "
                f"{time.monotonic() - started_at:.1f} s; {len(self.failures)} failures so far",
                file=sys.stderr,
                flush=True,
            )


def run_syscall_fault_scenarios(args: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Make system calls fail in each selected scenario, and return the report."""
    started_at = time.monotonic()
    faults = SyscallFaultInjector(directory / "orders")
    environment = faults.injection_environment(build_fault_injection_library(directory))
    if args.trace:
        environment["FAILING_CALLS_TRACE"] = "1"
    fork_server = ForkServerClient({**environment, "PYTHONMALLOC": "malloc"})
    bench = SyscallFaultTestBench(faults, fork_server, directory)
    run = _FaultInjectionRun(bench, random.Random(args.seed))
    try:
        call_counts = run.count_syscalls_per_scenario(args.words)
        (run.inject_random_faults if args.sample else run.fail_each_syscall_in_turn)(call_counts, args)
    finally:
        bench.kill_server_and_delete_directory()
        fork_server.close()
    return {
        "seed": args.seed,
        "seconds": round(time.monotonic() - started_at, 1),
        "tried": sum(run.injected_fault_counts.values()),
        "failed_calls": sum(run.failed_syscall_counts.values()),
        "by_scenario": {
            name: {
                "tried": run.injected_fault_counts[name],
                "failed_calls": run.failed_syscall_counts[name],
                "refused": run.failed_action_count_by_scenario[name],
                "replaced": run.crashes[name],
            }
            for name in run.injected_fault_counts
        },
        "failure_count": len(run.failures),
        "failures": run.failures[:20],
    }


def main() -> int:
    parser = build_option_parser(__doc__, upto=200, beyond=30, sample=0, seed=int(time.time()))
    parser.add_argument("words", nargs="*", metavar="WORD", help="run only the scenarios and system calls that match")
    parser.add_argument("--trace", action="store_true", help="print the Python stack at each fault")
    args = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="failing-calls-"))
    report = run_syscall_fault_scenarios(args, directory)
    if report["failure_count"] == 0:
        shutil.rmtree(directory)
    print(json.dumps(report))
    return 1 if report["failure_count"] else 0


if __name__ == "__main__":
    sys.exit(main())
