"""Compare the CPU time and memory of sipherd and Kamailio on a provider's ordinary day.

    python -m loadtests.speed.ordinary_day
    python -m loadtests.speed.ordinary_day --kamailio kamailio,/srv/trixie
    python -m loadtests.speed.ordinary_day --phones 10000 --ramp 30 --windows 2 --seconds 30
    python -m loadtests.speed.ordinary_day --pairs 1 --kamailio=

All servers run at the same time in a private network namespace, and are measured in the same windows.
loadtests/README.md describes the traffic and the method. Exit status: 1 if a server has not done all its work.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from loadtests.comparison.report import format_table, format_with_range
from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.speed.ordinary_day.measurement import summarize, take_sample
from loadtests.speed.ordinary_day.pairs import PairProvider
from loadtests.speed.ordinary_day.population import Traffic
from loadtests.speed.ordinary_day.providers import KamailioProvider, Provider, SipherdProvider
from loadtests.speed.ordinary_day.steady_state import isolate_network, reach_steady_state

_GOAL: Final = 0.8
_PHONES_PER_CPS: Final = 2_000


def _create_providers(args: argparse.Namespace, directory: Path) -> list[Provider]:
    rate = args.rate or args.phones / _PHONES_PER_CPS
    traffic = Traffic(args.phones, rate, args.ramp, has_service=not args.basic)
    providers: list[Provider] = []
    if not args.without_sipherd:
        providers.append(SipherdProvider(traffic, directory / "sipherd", PROJECT_ROOT, "sipherd"))
    providers += (PairProvider(traffic, directory / f"pair-{n}", n, args.pairs) for n in range(1, args.pairs + 1))
    if args.sipherd:
        providers.append(SipherdProvider(traffic, directory / "other", Path(args.sipherd).resolve(), args.sipherd))
    for number, program in enumerate(filter(None, args.kamailio.split(","))):
        providers.append(KamailioProvider(traffic, directory / f"kamailio-{number}", program))
    return providers


def measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the day; return the report, and True if all work was done."""
    isolate_network()
    providers = _create_providers(args, directory)
    with ExitStack() as cleanup:
        reach_steady_state(providers, args.one_core, cleanup)
        samples = {provider: [take_sample(provider)] for provider in providers}
        for _ in range(args.windows):
            time.sleep(args.seconds)
            for provider in providers:
                samples[provider].append(take_sample(provider))
        results = [summarize(provider, samples[provider]) for provider in providers]
    for provider, result in zip(providers, results, strict=True):
        windows = zip(results[0]["cpu_percent_by_window"], result["cpu_percent_by_window"], strict=True)
        result["ratio_by_window"] = [ours / theirs for ours, theirs in windows]
        result["ratio"] = results[0]["cpu_percent"] / result["cpu_percent"]
        if result["problems"]:
            print(f"{provider.title}'s log ends with:\n{provider.server.log[-2_000:]}", file=sys.stderr)
    has_passed = not any(result["problems"] for result in results)
    return {"options": vars(args), "goal": _GOAL, "servers": results}, has_passed


def _print_table(report: LoadTestJsonReport) -> None:
    costs = (
        "CPU, % of a core",
        "sipherd's ratio to it",
        "Its standby, % of a core",
        "Memory, MB",
        "MariaDB, % of a core",
    )
    lines = [["Server", *costs, "INVITE delay, ms: median, p99", "Problems"]]
    for result in report["servers"]:
        windows = {name: result[f"{name}_by_window"] for name in ("cpu_percent", "ratio")}
        lines.append(
            [
                result["server"],
                *(format_with_range(result[name], (min(each), max(each)), "{:.2f}") for name, each in windows.items()),
                f"{sum(result['standby_cpu_percent_by_process'].values()):.2f}",
                f"{result['memory_mb']:,.0f}",
                f"{result['database_cpu_percent']:.1f}",
                f"{result['p50_ms']:.2f}, {result['p99_ms']:.1f}",
                "; ".join(result["problems"]) or "None",
            ]
        )
    print(format_table(lines), end="\n\n")


def main() -> int:
    parser = build_option_parser(
        __doc__,
        phones=100_000,
        rate=(0.0, f"calls per second; by default one per {_PHONES_PER_CPS:,} phones"),
        ramp=(90.0, "seconds in which the calls build up; a multiple of 30 spreads their pings evenly"),
        pairs=(0, "also run so many pairs of sipherd, each with this traffic, that share registrations and limits"),
        windows=6,
        seconds=(60.0, "duration of a window"),
        kamailio=("kamailio", "programs or chroot directories, separated by commas; empty for none"),
        sipherd=("", "also run the sipherd in this compiled source tree"),
    )
    parser.add_argument("--without-sipherd", action="store_true", help="run only the other servers")
    parser.add_argument("--basic", action="store_true", help="use the policies without subscriber features")
    parser.add_argument("--one-core", action="store_true", help="give the servers one core, and the rest the others")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))  # so that the servers are stopped
    return run_load_test_and_print_report(measure, args, _print_table)


if __name__ == "__main__":
    sys.exit(main())
