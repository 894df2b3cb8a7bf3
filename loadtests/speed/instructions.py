"""Count instructions per operation with Valgrind, independently of machine load.

One worker's event loop runs with sockets on 127.0.0.1 and the default policy, plus the process that
handles TCP and TLS. The provider, media and trunk calls use a complete worker with the
configuration of `loadtests/nodes/setups`, and include writing the CDR and the call history. The
kernel and the phones are not counted. Memory layout changes the count by up to 1.4 %, through
collisions in the interpreter's attribute cache, so the lowest of several runs is used. Requires
Debian's valgrind package, and `--only moved-call` also rtpengine.

    python -m loadtests.speed.instructions --only provider-carrier --runs 1 --by inclusive --top 80

`--by module` and `--by function` show self costs, and `--by inclusive` those of our compiled
functions with everything they call. `--by interpreted` needs no Valgrind: it lists how often each
of our functions runs as plain Python.
"""

from __future__ import annotations

import collections
import functools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import FrameType

from loadtests.nodes.node_benchmark import CALL_SCENARIOS_BY_BENCHMARK_NAME, NodeBenchmark
from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.nodes.worker_benchmark import (
    REGISTER_TEMPLATE_BY_VENDOR,
    ValgrindInstructionCounter,
    WorkerBenchmark,
    run_batches,
)
from loadtests.results.command import build_option_parser

BENCHMARK_OPERATIONS = ("options", "register", "restarted", "digest", "call", "tracked", *REGISTER_TEMPLATE_BY_VENDOR)
_BENCHMARKS_WITH_TOPOLOGY_HIDING = ("hidden", "between")  # calls with topology hiding and in B2BUA mode
_BENCHMARKS_WITH_SMALL_BATCHES = ("call@8", "call@2")  # smaller batches, as on a lightly loaded server
_BENCHMARKS_OVER_TCP_OR_TLS = ("tcp-refresh", "tls-refresh", "tcp-call", "tls-call", "tls-connect")
_OPERATIONS_PER_BATCH = 32  # operations per batch, unless the name has an @ suffix
PROFILED_BATCH_COUNT = 6  # counted batches
_VALGRIND_COMMAND = (
    *("valgrind", "--tool=callgrind", "--instr-atstart=no", "--collect-atstart=no"),
    *("--compress-strings=no", "--compress-pos=no"),
)
SIPHERD_PACKAGES = ("proxy", "sipherd", "workers")
_CYTHON_SYMBOL_PREFIX = re.compile(r"^__pyx_(?:f|pf|gb)_\d+(?:proxy|workers)_")
_ProfiledFunction = tuple[str, str]  # module, name
_CostByFunction = collections.Counter[_ProfiledFunction]


def run_profiler(
    operations: Sequence[str], batch_count: int, directory: Path, env_padding_bytes: int = 0
) -> dict[str, Path]:
    """Run the benchmark operations under Valgrind, and return the profile file of each.

    Each operation is measured in `batch_count` batches of repetitions. `env_padding_bytes` enlarges
    the environment, to vary the memory layout between runs.
    """
    command = [*_VALGRIND_COMMAND, f"--callgrind-out-file={directory}/%p", sys.executable]
    argv = ["-m", "loadtests.nodes.tcp_tls_benchmark", str(_OPERATIONS_PER_BATCH), str(batch_count), *operations]
    result = subprocess.run(
        [*command, *argv],
        env={**os.environ, "PYTHONHASHSEED": "0", "PADDING": "." * env_padding_bytes},
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        raise SystemExit(result.stderr[-2_000:])
    processes = result.stdout.split()
    return {item: directory / f"{pid}.1" for item, pid in zip(operations, processes, strict=True)}


def _collect_lowest_cost_profiles(operations: Sequence[str], runs: int, directory: Path) -> dict[str, Path]:
    """Profile the operations `runs` times, and return for each the profile file with the lowest instruction count."""
    all_profiles = [run_profiler(operations, PROFILED_BATCH_COUNT, directory, 1_000 * run) for run in range(runs)]
    return {
        operation: min((run[operation] for run in all_profiles), key=instructions_per_operation)
        for operation in operations
    }


def instructions_per_operation(profile: Path, batch_count: int = PROFILED_BATCH_COUNT) -> int:
    """Return the average number of CPU instructions per benchmark operation, from a Callgrind
    profile that covers `batch_count` batches of operations.
    """
    total = re.findall(r"^summary: (\d+)", profile.read_text(), re.MULTILINE)[0]
    return int(total) // _OPERATIONS_PER_BATCH // batch_count


def mangle_module_name(module: str) -> str:
    """Return a module's name as it appears in Cython's symbols."""
    return "".join(f"{len(part)}{part}_" for part in module.split("."))


@functools.cache
def compiled_modules() -> dict[str, str]:
    """Return the names of the modules compiled with Cython, keyed by the form in which they appear in C symbols."""
    files = [path for package in SIPHERD_PACKAGES for path in (PROJECT_ROOT / package).rglob("*.so")]
    names = [str(path.relative_to(PROJECT_ROOT)).partition(".")[0].replace("/", ".") for path in files]
    return {mangle_module_name(name): name for name in names}


def module_of_symbol(symbol: str) -> str:
    """Return the module in which a compiled function is written; "" for any other function."""
    return next((name for mangled, name in compiled_modules().items() if mangled in symbol), "")


def _iter_profile_line_costs(profile: Path, inclusive: bool) -> Iterator[tuple[_ProfiledFunction, int]]:
    """Yield the instruction count of each line of a Callgrind profile, with its function. The cost
    of callees is included only if `inclusive` is set.
    """
    function: _ProfiledFunction = ("", "")
    library, is_call = "", False
    for text in profile.open():
        key, _, value = text.rstrip().partition("=")
        if key == "ob":
            library = value.rsplit("/", 1)[-1]
        elif key == "fn":
            function = (module_of_symbol(value) or library, _CYTHON_SYMBOL_PREFIX.sub("", value))
        elif key == "calls":
            is_call = True
        elif text[:1].isdigit():
            if not is_call or inclusive:
                yield function, int(text.split()[1])
            is_call = False


def _cost_by_function(profile: Path, inclusive: bool = False) -> _CostByFunction:
    """Return the instructions per benchmark operation that each function executes; with
    `inclusive`, those of the functions that it calls are counted too.
    """
    costs: _CostByFunction = collections.Counter()
    for function, cost in _iter_profile_line_costs(profile, inclusive):
        if not inclusive or function[0].startswith(SIPHERD_PACKAGES):
            costs[function] += cost
    return collections.Counter(
        {item: cost // _OPERATIONS_PER_BATCH // PROFILED_BATCH_COUNT for item, cost in costs.items()}
    )


class _PythonCallCounter(ValgrindInstructionCounter):
    """Counts calls of sipherd's uncompiled Python functions during the measured parts of a benchmark."""

    def __init__(self) -> None:
        self.call_counts: collections.Counter[str] = collections.Counter()
        self._is_instrumentation_on = self._is_collecting = False

    def send_request_to_valgrind(self, request: int) -> None:
        """Turn the counting of Python calls on or off. `request` is the start, stop or toggle
        command (a "client request") that the benchmark would otherwise send to Valgrind.
        """
        self._is_collecting ^= request == self.TOGGLE_COLLECT_REQUEST
        if request in (self.START_INSTRUMENTATION_REQUEST, self.STOP_INSTRUMENTATION_REQUEST):
            self._is_instrumentation_on = request == self.START_INSTRUMENTATION_REQUEST
        sys.setprofile(self._on_event if self._is_instrumentation_on and self._is_collecting else None)

    def _on_event(self, frame: FrameType, event: str, _argument: object) -> None:
        path = Path(frame.f_code.co_filename)
        if event == "call" and path.is_relative_to(PROJECT_ROOT):
            name = path.relative_to(PROJECT_ROOT)
            if name.parts[0] in SIPHERD_PACKAGES:
                self.call_counts[f"{name}: {frame.f_code.co_qualname}"] += 1


def count_uncompiled_function_calls(operation: str, directory: Path, batch_size: int) -> dict[str, float]:
    """Return how often each sipherd function that is not compiled with Cython is called per
    benchmark operation, most frequent first.
    """
    kind = NodeBenchmark if operation in CALL_SCENARIOS_BY_BENCHMARK_NAME else WorkerBenchmark
    benchmark = kind(directory, operation, batch_size)
    counter = benchmark.valgrind_counter = _PythonCallCounter()
    try:
        run_batches(benchmark, operation, 2)
    finally:
        sys.setprofile(None)
        benchmark.close()
    return {name: count / 2 / batch_size for name, count in counter.call_counts.most_common()}


def _sum_costs_by_label(costs: _CostByFunction, label: Callable[[_ProfiledFunction], str]) -> collections.Counter[str]:
    """Return the total instruction count of each group of profiled functions. `label` returns the
    group of a function, for example its module.
    """
    totals: collections.Counter[str] = collections.Counter()
    for function, cost in costs.items():
        totals[label(function)] += cost
    return totals


def _print_uncompiled_function_calls(operations: Sequence[str], rows: int) -> None:
    """Print, for each benchmark operation, the most frequently called functions that are not compiled with Cython."""
    for operation in operations:
        with tempfile.TemporaryDirectory() as directory:
            calls = count_uncompiled_function_calls(operation, Path(directory), _OPERATIONS_PER_BATCH)
        print(f"{operation}: {sum(calls.values()):.1f} interpreted calls")
        for name, count in list(calls.items())[:rows]:
            print(f"  {count:6.2f}  {name}")


def main() -> None:
    parser = build_option_parser(__doc__, top=(20, "rows of the profile"), runs=(3, "runs; the lowest count is used"))
    parser.add_argument(
        "--only",
        default=",".join(
            (
                *CALL_SCENARIOS_BY_BENCHMARK_NAME,
                *BENCHMARK_OPERATIONS,
                *_BENCHMARKS_WITH_TOPOLOGY_HIDING,
                *_BENCHMARKS_WITH_SMALL_BATCHES,
                *_BENCHMARKS_OVER_TCP_OR_TLS,
            )
        ),
        help="comma-separated operations",
    )
    views = ("module", "function", "inclusive", "interpreted")
    parser.add_argument("--by", choices=views, help="also show a profile")
    args = parser.parse_args()
    if args.by == "interpreted":
        _print_uncompiled_function_calls(args.only.split(","), args.top)
        return
    if not shutil.which("valgrind"):
        raise SystemExit("valgrind is missing: apt-get install valgrind")
    result = {}
    with tempfile.TemporaryDirectory() as directory:
        profiles = _collect_lowest_cost_profiles(args.only.split(","), args.runs, Path(directory))
        for operation, profile in profiles.items():
            result[operation] = instructions_per_operation(profile)
            print(f"{operation}: {result[operation]:,} instructions")
            if args.by:
                label = (lambda function: function[0]) if args.by == "module" else ": ".join
                costs = _cost_by_function(profile, inclusive=args.by == "inclusive")
                for name, cost in _sum_costs_by_label(costs, label).most_common(args.top):
                    print(f"  {cost:9,}  {name}")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
