"""Compare the CPU time per operation of sipherd and Kamailio, in the set-ups that providers run.

    python -m loadtests.speed.side_by_side --json results.json
    python -m loadtests.speed.side_by_side --rows trunk,sql --rounds 1
    python -m loadtests.speed.side_by_side --rows minimal --opensips /usr/sbin/opensips

Each benchmark case is one row of the results. Both servers are started once per row and loaded in
alternating rounds. The cost is the CPU time of all processes of all nodes, including the work that
follows seconds after a call. The results are Markdown tables; loadtests/README.md describes the
set-ups and the method.

`--rows` takes names of rows and of these groups:

- `provider`: the provider, trunk, lookup and Debian set-ups, and the default policy.
- `provider-tls`: the provider set-up with 10,000 phones on TLS: REGISTER, call and reconnection storm.
- `minimal`: a registrar and proxy without features. Only its plain rows support --opensips.
- `streams`: the same with phones on TCP and TLS.
- `trunk-rate`, `call-rate`, `refresh-rate`: the highest sustained rate of that row, and the latency
  at half of the slower server's rate.
- `full-tables`: sipherd with 100,000 phones and routing prefixes, 50,000 established calls and a
  full history, compared with a tenth of each.

Everything runs in a private network namespace. Exit status: 2 if a server fails to start,
or rejects or loses operations.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from loadtests.comparison import capacity, report
from loadtests.comparison.cases import (
    ALL_CASES,
    MINIMAL_CONFIG_CASES,
    PROVIDER_TLS_CASES,
    STREAM_TRANSPORT_CASES,
    VOIP_PROVIDER_BENCHMARKS,
)
from loadtests.comparison.deployment import (
    BenchmarkHelperServices,
    Deployment,
    KamailioDeployment,
    OpenSipsDeployment,
    SipherdDeployment,
)
from loadtests.comparison.report import ComparisonResult
from loadtests.comparison.rounds import LoadFailed, compare_cpu_costs, run_alternating_rounds
from loadtests.machine.isolation import enter_private_network
from loadtests.machine.namespaces import EXIT_NOT_PERMITTED
from loadtests.results.command import build_option_parser

_BENCHMARK_CASES_BY_GROUP: Final = {
    "provider": VOIP_PROVIDER_BENCHMARKS,
    "provider-tls": PROVIDER_TLS_CASES,
    "minimal": MINIMAL_CONFIG_CASES,
    "streams": STREAM_TRANSPORT_CASES,
}
_SUSTAINED_RATE_BENCHMARK_CASES: Final = {f"{name}-rate": ALL_CASES[name] for name in ("trunk", "call", "refresh")}
_FULL_TABLES_BENCHMARK_NAME: Final = "full-tables"
_DEFAULT_CASES: Final = f"trunk-rate,provider,{_FULL_TABLES_BENCHMARK_NAME}"
# for the history entries of the phones' first registrations
_WAIT_AFTER_REGISTRATION_S: Final = 1.5


class ServerComparisonRun:
    """Runs the benchmark cases that compare sipherd with another SIP server, one after the other.

    While one case is loaded, the servers of earlier cases finish their deferred work, such as
    writing CDRs and freeing transactions.
    """

    def __init__(self, args: argparse.Namespace, directory: Path, executor: ThreadPoolExecutor) -> None:
        self.args, self.directory, self.executor = args, directory, executor
        peer = OpenSipsDeployment if args.opensips else KamailioDeployment
        self.deployment_classes: tuple[type[Deployment], ...] = (SipherdDeployment, peer)
        self.result_futures: dict[str, Future[ComparisonResult]] = {}

    def measure(self, name: str) -> None:
        """Run the benchmark case `name`, and store a future for its result or exception in `result_futures`."""
        directory = self.directory / name
        directory.mkdir()
        outcome: Future[ComparisonResult] = Future()
        try:
            with ExitStack() as cleanup:
                if name in _SUSTAINED_RATE_BENCHMARK_CASES:
                    outcome.set_result(self._measure_sustained_rate(name, directory, cleanup))
                elif name == _FULL_TABLES_BENCHMARK_NAME:
                    outcome = self._measure_cost_of_large_data_set(directory, cleanup)
                else:
                    outcome = self._measure_cpu_cost(name, directory, cleanup)
        except Exception as error:  # noqa: BLE001 - the other rows are still worth measuring
            print(f"{name} FAILED: {_describe_error(error)}", file=sys.stderr, flush=True)
            outcome.set_exception(error)
        self.result_futures[name] = outcome

    def _measure_cpu_cost(self, name: str, directory: Path, cleanup: ExitStack) -> Future[ComparisonResult]:
        case = ALL_CASES[name]
        services = BenchmarkHelperServices(case, directory, cleanup)
        deployments = [kind(case, services, directory / kind.title) for kind in self.deployment_classes]
        for deployment in deployments:
            deployment.start(cleanup)
        time.sleep(_WAIT_AFTER_REGISTRATION_S if case.needs_registrations else 0)
        goal = 1.0 if self.args.opensips else case.goal
        return self._run_rounds(deployments, case.title, goal, cleanup)

    def _measure_cost_of_large_data_set(self, directory: Path, cleanup: ExitStack) -> Future[ComparisonResult]:
        sizes = (self.args.phones, self.args.phones // 10)
        deployments = [capacity.start_server_filled_to_capacity(size, directory, cleanup) for size in sizes]
        # for the transactions of the established calls
        time.sleep(SipherdDeployment.state_cleanup_wait_s)
        title = "Provider: call by least-cost routing, full tables"
        return self._run_rounds(deployments, title, capacity.FULL_TABLES_MAX_CPU_RATIO, cleanup)

    def _run_rounds(
        self, deployments: Sequence[Deployment], title: str, goal: float, cleanup: ExitStack
    ) -> Future[ComparisonResult]:
        """Load the two servers in alternating rounds, and return a future for the comparison.

        The future completes when both have finished their deferred work, such as writing CDRs.

        Args:
            title: The name of this comparison in the result table.
            goal: The goal for the ratio of the first server's CPU time to the second's.
            cleanup: Stops the servers and their helper services. The future takes it over.
        """
        sipherd_meter, other_meter = run_alternating_rounds(deployments, self.args.rounds, self.args.seconds)
        cleanups = [self.executor.submit(meter.add_cleanup_cpu_time) for meter in (sipherd_meter, other_meter)]
        result = partial(compare_cpu_costs, sipherd_meter, other_meter, title, goal)
        return self.executor.submit(_await_cleanup_and_get_result, cleanups, result, cleanup.pop_all())

    def _measure_sustained_rate(self, name: str, directory: Path, cleanup: ExitStack) -> ComparisonResult:
        """Find each server's highest sustained rate. Only one server runs at a time, because
        another's cleanup after its load would slow it down.
        """
        for future in self.result_futures.values():
            future.exception()
        case, args = _SUSTAINED_RATE_BENCHMARK_CASES[name], self.args
        services = BenchmarkHelperServices(case, directory, cleanup)
        starts = count(1)

        def start_server(kind: type[Deployment]) -> Deployment:
            deployment = kind(case, services, directory / f"{kind.title}-{next(starts)}")
            deployment.start(cleanup)
            return deployment

        max_rates = [
            capacity.find_sustained_rate(partial(start_server, kind), args.seconds) for kind in self.deployment_classes
        ]
        servers = []
        if not min(max_rates):
            raise LoadFailed(f"a server sustained none of the rates that were tried: {max_rates}")
        for kind, rate in zip(self.deployment_classes, max_rates, strict=True):
            deployment = start_server(kind)
            latency = capacity.measure_latency(deployment, min(max_rates) // 2, args.rounds, 1.5 * args.seconds)
            servers.append({"highest_rate": rate, **latency})
            deployment.stop()
        is_met = max_rates[0] > max_rates[1] and servers[0]["p99_ms"] < servers[1]["p99_ms"]
        return {
            "title": case.title,
            "met": is_met,
            "ratio": max_rates[1] / max_rates[0],
            "servers": servers,
        }


def _await_cleanup_and_get_result(
    cleanups: Sequence[Future[None]], result: Callable[[], ComparisonResult], cleanup: ExitStack
) -> ComparisonResult:
    """Finish a benchmark case and return its result.

    Args:
        cleanups: Futures that complete when each server has done its deferred work, such as writing
            CDRs.
        result: Computes the result once they have completed.
        cleanup: Stops the servers and their helper services.
    """
    with cleanup:
        for failure in [future.exception() for future in cleanups]:
            if failure is not None:
                raise failure
    return result()


def _describe_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


def print_results(results: dict[str, ComparisonResult], chart: Path | None) -> None:
    """Print the benchmark results as tables. If `chart` is a path, also draw a chart into that file."""
    costs = [result for name, result in results.items() if name in ALL_CASES]
    rates = [result for name, result in results.items() if name in _SUSTAINED_RATE_BENCHMARK_CASES]
    if costs:
        print(report.format_cpu_time_table(costs), end="\n\n")
    if rates:
        print(report.format_latencies(rates), end="\n\n")
    if _FULL_TABLES_BENCHMARK_NAME in results:
        print(report.format_cpu_time_table([results[_FULL_TABLES_BENCHMARK_NAME]]), end="\n\n")
    if chart and costs:
        report.draw_chart(costs, chart)


def parse_arguments() -> argparse.Namespace:
    """Parse the command line. The `--rows` option is expanded to a list of the benchmark cases to run."""
    parser = build_option_parser(
        __doc__,
        rows=(_DEFAULT_CASES, f"groups or rows, separated by commas: {' '.join(ALL_CASES)}"),
        rounds=5,
        seconds=(2.0, "duration of a round"),
        phones=(100_000, "size of the full tables"),
    )
    parser.add_argument("--json", type=Path, help="write everything measured to this file")
    parser.add_argument("--chart", type=Path, help="draw the CPU times in this PNG file")
    parser.add_argument(
        "--opensips", default="", metavar="PROGRAM", help="compare with this OpenSIPS instead of Kamailio"
    )
    args = parser.parse_args()
    names = [name for word in args.rows.split(",") for name in _BENCHMARK_CASES_BY_GROUP.get(word, [word])]
    if unknown := set(names) - {*ALL_CASES, *_SUSTAINED_RATE_BENCHMARK_CASES, _FULL_TABLES_BENCHMARK_NAME}:
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    if args.opensips:
        OpenSipsDeployment.executable = args.opensips
        plain = {name for name, case in MINIMAL_CONFIG_CASES.items() if not case.server_setup_variant}
        names = [name for name in names if name.removesuffix("-rate") in plain]
        if not names:
            parser.error("--opensips needs --rows minimal")
    args.rows = list(dict.fromkeys(names))
    return args


def main() -> int:
    args = parse_arguments()
    if not enter_private_network():
        print("this test needs permission to create a network namespace", file=sys.stderr)
        return EXIT_NOT_PERMITTED
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))  # so that the servers are stopped
    with (
        tempfile.TemporaryDirectory(prefix="side-by-side-") as directory,
        ThreadPoolExecutor(3 * len(args.rows)) as executor,
    ):
        comparison = ServerComparisonRun(args, Path(directory), executor)
        for name in args.rows:
            comparison.measure(name)
    outcomes = comparison.result_futures.items()
    failures = {name: _describe_error(error) for name, item in outcomes if (error := item.exception())}
    results = {name: item.result() for name, item in outcomes if name not in failures}
    if args.json:
        machine = {"cpus": os.cpu_count(), "system": platform.platform()}
        run = {"machine": machine, "rounds": args.rounds, "seconds": args.seconds}
        args.json.write_text(json.dumps({**run, "rows": results, "failures": failures}, indent=1))
    print_results(results, args.chart)
    for name, reason in failures.items():
        print(f"{name} FAILED: {reason}")
    return 2 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
