"""Overload test: goodput, latency and prioritisation above the server's capacity.

    python -m loadtests.speed.overload [--seconds 120] [--factor 2] [--policy-us 100] [--kamailio] [--untimed]

The server gets half of the CPUs and the generator the other half. First the capacity is measured
with REGISTER refreshes and calls (one in five), sent as fast as the server responds. Then `factor`
times that load is offered at a fixed rate, with calls that last two seconds, followed by half the
capacity for ten seconds. Goodput weights a call by its measured cost relative to a refresh.

The server responds late until it has found the overload to be sustained. So the latency limit applies to
`settled_*_p99_ms`, which leave out the first five seconds; `setup_p99_ms` and `refresh_p99_ms` include them.

`--policy-us` makes the policy burn that much CPU time per new request, as authentication and routing do. With 0,
the generator needs more cores than the server to offer the load. `--untimed` checks only what
does not depend on timing and measures nothing: it offers a `--rate` that is certainly too high
until more than `--least` calls and refreshes have completed.

Exit status: 1 if a threshold is missed.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from loadtests.machine import processes
from loadtests.nodes.servers import PROJECT_ROOT, Kamailio, Server, Sipherd
from loadtests.phones.load_generator import run_load_generator
from loadtests.results.command import build_option_parser

USER_COUNT: Final = 1_000
_ONE_CALL_EVERY_N_OPERATIONS: Final = 5
CALL_DURATION_S: Final = 2
# operations in flight: enough to saturate, too few for a standing queue
_OPERATIONS_IN_FLIGHT: Final = 128
_SLOW_POLICY_OPERATIONS_IN_FLIGHT: Final = 16  # window with a slow policy
# At twice the capacity, each served request comes with a rejected one. Reading that and sending its 503 takes about
# a tenth of the CPU time with the default `--policy-us`. The limit allows twice as much.
_MIN_GOODPUT_RATIO: Final = 0.8
_MAX_P99_LATENCY_MS: Final = 100.0
_MAX_RECOVERY_S: Final = 5.0
MAX_MEMORY_GROWTH_BYTES: Final = 32 << 20
_MEMORY_SAMPLE_INTERVAL_S: Final = 1.0
_MAX_LOAD_REPETITIONS: Final = 20  # maximum number of untimed runs
_GENERATOR_COUNTERS_TO_SUM: Final = (
    "calls",
    "calls_refused",
    "refreshes",
    "refreshes_refused",
    "byes",
    "byes_answered",
)
_CPU_BURN_POLICY: Final = """import time

import sipherd


@sipherd.on_in_dialog()
async def burn(request):
    until = time.thread_time() + {seconds}
    while time.thread_time() < until:
        pass


@sipherd.on_request()
async def route(request):
    await burn(request)
    if request.method == "REGISTER":
        request.save()
    else:
        request.relay(request.lookup())
"""


def _server_and_generator_cpus() -> tuple[set[int], set[int]]:
    """Return the set of CPUs for the server and the set for the load generator, half each. On a
    machine with one CPU, both get that CPU.
    """
    cpus = sorted(os.sched_getaffinity(0))
    middle = len(cpus) // 2
    return (set(cpus[:middle]), set(cpus[middle:])) if middle else (set(cpus), set(cpus))


@contextmanager
def pin_to_cpus(cpus: set[int]) -> Iterator[None]:
    """Restrict this process to the given CPUs for the duration of the context. Processes that it
    starts meanwhile keep the restriction.
    """
    original = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        os.sched_setaffinity(0, original)


@dataclass
class MemorySampler:
    """Samples the workers' anonymous memory once per second."""

    server: Sipherd
    samples: list[int] = field(default_factory=list)
    _stop_event: threading.Event = field(default_factory=threading.Event)

    def _keep_sampling(self) -> None:
        """Take samples until the context exits."""
        while not self._stop_event.wait(_MEMORY_SAMPLE_INTERVAL_S):
            pids = self.server.worker_pids()
            self.samples.append(sum(map(processes.private_memory_bytes, pids)))

    def __enter__(self) -> MemorySampler:
        self._thread = threading.Thread(target=self._keep_sampling)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_event.set()
        self._thread.join()

    @property
    def memory_growth_bytes(self) -> int:
        """The growth of the workers' memory during the run, in bytes. It is the peak in the last
        quarter of the run minus the value at the end of the first quarter.
        """
        quarter = max(1, len(self.samples) // 4)
        return max(self.samples[-quarter:]) - self.samples[quarter - 1] if self.samples else 0


def create_server(directory: Path, policy_cpu_time_us: int) -> Sipherd:
    """Create a server whose policy burns `policy_cpu_time_us` of CPU time per request, if set."""
    settings = ""
    if policy_cpu_time_us:
        script = directory / "burn.py"
        script.write_text(_CPU_BURN_POLICY.format(seconds=policy_cpu_time_us / 1e6))
        settings = f"[routing]\nscript = {json.dumps(str(script))}\n"
    return Sipherd(directory, capacity=20_000, settings=settings)


def _measure_capacity(server: Server, max_in_flight: int, seconds: float) -> dict[str, float]:
    """Measure the server's maximum throughput for the mix of REGISTER refreshes and calls.

    Also measure the cost of one call, expressed as a number of refreshes.
    """
    mix: tuple[object, ...] = ("-u", USER_COUNT, "-w", max_in_flight, "-c", _ONE_CALL_EVERY_N_OPERATIONS)
    # warm up caches and branch predictors
    run_load_generator(server, "mix", *mix, "-d", 1, strict=False)
    mix_result = run_load_generator(server, "mix", *mix, "-d", seconds, strict=False)
    refresh_result = run_load_generator(server, "refresh", "-u", USER_COUNT, "-w", max_in_flight, "-d", 2, strict=False)
    call = run_load_generator(server, "call", "-u", USER_COUNT, "-w", max_in_flight // 2, "-d", 2, strict=False)
    weight = call["server_cpu_us"] / refresh_result["server_cpu_us"]
    return {
        "operations": mix_result["per_second"],
        "weight": weight,
        "work": (mix_result["refreshes"] + weight * mix_result["calls"]) / mix_result["seconds"],
    }


def _evaluate_pass_criteria(results: dict[str, Any], skip_timing_checks: bool) -> dict[str, bool]:
    """Return the description of each pass criterion of the overload test, with True if it was met."""
    shed = results["shed"]
    untimed_criteria = {
        "every BYE got a response": results["byes"] == results["byes_answered"] > 0,
        "load was shed and counted": sum(shed.values()) > 0,
        "no worker was replaced": results["restarts"] == 0,
        "no internal error occurred": results["internal_errors"] == 0,
    }
    if skip_timing_checks:
        return untimed_criteria
    return untimed_criteria | {
        # timed only: a starved process drops packets
        "nothing was lost in queues": results["receive_drops"] == 0,
        f"goodput is {_MIN_GOODPUT_RATIO:.0%} of capacity": results["goodput"] >= _MIN_GOODPUT_RATIO,
        f"p99 of admitted requests is at most {_MAX_P99_LATENCY_MS:.0f} ms after the onset": (
            max(results["settled_setup_p99_ms"], results["settled_refresh_p99_ms"]) <= _MAX_P99_LATENCY_MS
        ),
        f"shedding stops within {_MAX_RECOVERY_S:.0f} s": results["calm_after_s"] <= _MAX_RECOVERY_S,
        "memory is flat": results["growth_bytes"] <= MAX_MEMORY_GROWTH_BYTES,
        "the generator kept up": results["generator_lag_ms"] < _MAX_P99_LATENCY_MS and not results["skipped"],
    }


def _offer_fixed_rate_load(
    server: Server, max_in_flight: int, rate: float, seconds: float, *options: object
) -> dict[str, Any]:
    """Send REGISTER refreshes and calls at a fixed rate, however slowly the server responds, and
    return the load generator's result. `options` are further command-line arguments for the
    generator.
    """
    mix: tuple[object, ...] = (
        "-u",
        USER_COUNT,
        "-w",
        max_in_flight,
        "-c",
        _ONE_CALL_EVERY_N_OPERATIONS,
        "-H",
        CALL_DURATION_S,
    )
    load = (*mix, "-r", round(rate), "-d", seconds, *options)
    return run_load_generator(server, "mix", *load, timeout=seconds + 180, strict=False)


def _repeat_load_until_enough_operations(
    server: Server, max_in_flight: int, args: argparse.Namespace
) -> dict[str, Any]:
    """Repeat the load until more calls and REGISTER refreshes than the `--least` option requires
    have completed and a call was rejected; return the summed counters.
    """
    totals = dict.fromkeys(_GENERATOR_COUNTERS_TO_SUM, 0)
    for _ in range(_MAX_LOAD_REPETITIONS):
        result = _offer_fixed_rate_load(server, max_in_flight, args.rate, args.seconds)
        totals = {name: totals[name] + result[name] for name in _GENERATOR_COUNTERS_TO_SUM}
        if min(totals["byes"], totals["refreshes"]) > args.least and totals["calls_refused"]:
            break
    return result | totals


def _measure_overload_phases(
    server: Server, max_in_flight: int, args: argparse.Namespace, on_overload: Callable[[], None] = lambda: None
) -> dict[str, Any]:
    """Measure the server's maximum throughput, overload it, and then let it recover at half of that
    maximum. Return the results, including the goodput as a fraction of the maximum.
    """
    capacity = _measure_capacity(server, max_in_flight, min(args.seconds / 4, 5))
    rate = args.rate or args.factor * capacity["operations"]
    print(f"capacity {capacity}, offering {rate:.0f}/s", file=sys.stderr, flush=True)
    on_overload()
    half_rate = round(capacity["operations"] / 2)
    result = _offer_fixed_rate_load(server, max_in_flight, rate, args.seconds, "-A", half_rate)
    work = (result["refreshes_before_recovery"] + capacity["weight"] * result["calls_before_recovery"]) / args.seconds
    return result | {"capacity": capacity, "goodput": work / capacity["work"]}


def _operations_in_flight(args: argparse.Namespace) -> int:
    return _SLOW_POLICY_OPERATIONS_IN_FLIGHT if args.policy_us else _OPERATIONS_IN_FLIGHT


def _measure_kamailio(args: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Overload Kamailio by the same factor of its own capacity."""
    server_cpus, generator_cpus = _server_and_generator_cpus()
    server = Kamailio(directory)
    if args.policy_us:
        server.preprocessor_defines = (f"BURN_US={args.policy_us}",)
    with pin_to_cpus(server_cpus):
        server.start()
    try:
        with pin_to_cpus(generator_cpus):
            return _measure_overload_phases(server, _operations_in_flight(args), args)
    finally:
        server.kill_all_processes()


def run(args: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Start a server, overload it, and return the results."""
    server_cpus, generator_cpus = _server_and_generator_cpus()
    window = _operations_in_flight(args)
    with pin_to_cpus(server_cpus):
        server = create_server(directory, args.policy_us)
        server.source_root = args.source
        server.start()
    try:
        with pin_to_cpus(generator_cpus), MemorySampler(server) as memory:
            if args.untimed:
                results = _repeat_load_until_enough_operations(server, window, args)
            else:
                results = _measure_overload_phases(server, window, args, memory.samples.clear)
        statistics = server.statistics("sipherd:")
        log = server.log
    finally:
        server.stop()
    results |= {
        "shed": {name[13:]: n for name, n in statistics.items() if name.startswith("sipherd:shed_")},
        "overloads": statistics["sipherd:overloads"],
        "transactions_refused": statistics["sipherd:transactions_refused"],
        "restarts": statistics["sipherd:restarts"],
        "internal_errors": statistics["sipherd:internal_errors"],
        "receive_drops": statistics["sipherd:receive_drops"] + statistics["sipherd:inbox_full"],
        "growth_bytes": memory.memory_growth_bytes,
        "lines": [line for line in log.splitlines() if "overload" in line][:8],
    }
    return results


def main() -> int:
    parser = build_option_parser(
        __doc__, seconds=120.0, factor=2.0, policy_us=100, least=0, source=(PROJECT_ROOT, "compiled source tree to run")
    )
    parser.add_argument("--rate", type=float, help="operations per second instead of a factor")
    parser.add_argument("--untimed", action="store_true")
    parser.add_argument("--kamailio", action="store_true", help="then overload Kamailio in the same way")
    args = parser.parse_args()
    if args.kamailio and args.untimed:
        parser.error("--kamailio needs a timed run")
    if args.untimed and not args.rate:
        parser.error("--untimed needs a --rate, because the capacity is not measured")
    with tempfile.TemporaryDirectory(prefix="overload-") as directory:
        results = run(args, Path(directory))
        if args.kamailio:
            results["kamailio"] = _measure_kamailio(args, Path(directory))
    verdict = _evaluate_pass_criteria(results, args.untimed)
    for criterion, is_met in verdict.items():
        print(f"{'met' if is_met else 'NOT MET':8}{criterion}", file=sys.stderr)
    print(json.dumps({**results, "bars": verdict}))
    return 0 if all(verdict.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
