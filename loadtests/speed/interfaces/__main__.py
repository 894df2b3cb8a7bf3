"""Measure every command, REST route and console page, at a provider's usual size and at ten times that.

    python -m loadtests.speed.interfaces [--interfaces console,rest,commands,pair] [--sizes 10000,100000]
                                         [--only REGEX] [--rounds 3] [--keep FOLDER] [--sipherd FOLDER]

The server runs the service with SQLite. A size is its number of users, all of whom are registered. A fifth of them are
in one tenant, and a fifth have a call. For each user there are two routes, a price, three CDRs and ten history events.

A row has the medians of the rounds. The CPU time is that of the command and of all servers, less their idle load;
"later" is what the servers use after a change until they are idle. The memory is the peak of the command, or for a
request that of the largest control process. The baseline is the CPU time of the named program for the same work, and
the growth compares the CPU time of the last size with that of the first. The exit status is 1 if a result is wrong.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any, Final

from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.speed.interfaces.catalog import CASES_BY_INTERFACE, name_case
from loadtests.speed.interfaces.data_set import Deployment, build_data_set, deploy_pair, deploy_single_node
from loadtests.speed.interfaces.runner import Runner, Sample

_PAIR: Final = "pair"
_MIN_CPU_MS: Final = 0.1  # a smaller one is noise, and no divisor
_ROW: Final = "{:<72} {:>9} {:>9} {:>7} {:>9} {:>9} {:>5} {:>9} {:>7}  {}"

Figures = dict[str, Any]


def _measure(
    args: argparse.Namespace, deployment: Deployment, interfaces: list[str], failures: list[str]
) -> Iterator[Sample]:
    """Start the servers, and yield the samples of the selected cases. A wrong result ends only its own steps."""
    runner = Runner(deployment, args.quiet_s)
    with ExitStack() as stack:
        for server in deployment.servers:
            server.source_root = args.sipherd.absolute()
            stack.push(server)
        yield from runner.start()
        for interface in interfaces:
            for rounds in zip(*map(CASES_BY_INTERFACE[interface], range(args.rounds)), strict=True):
                if not any(re.search(args.only, name_case(case)) for case in rounds[0]):
                    continue
                try:
                    for round_number, steps in enumerate(rounds):
                        for case in steps:
                            yield from runner.run(case, round_number)
                except ServerFailed as error:
                    failures.append(f"{deployment.size} users: {error}")
                    print(failures[-1], file=sys.stderr, flush=True)


def _summarise(samples: list[Sample]) -> Figures:
    cpu_s, wall_s, peak_bytes, later_cpu_s = map(median, zip(*(each.usage for each in samples), strict=True))
    baseline_s = median(each.baseline_cpu_s for each in samples)
    seconds = {"cpu_ms": cpu_s, "later_ms": later_cpu_s, "wall_ms": wall_s, "baseline_ms": baseline_s}
    figures = {name: round(1_000 * value, 1) for name, value in seconds.items()}
    return figures | {"peak_mib": int(peak_bytes) >> 20, "baseline": samples[0].baseline_name}


def _print_table(report: LoadTestJsonReport) -> None:
    """Print the rows, with the CPU time of the first size and all figures of the last."""
    first, last = report["sizes"][0], report["sizes"][-1]
    columns = ("growth", "later ms", "wall ms", "MiB", "base ms", "ratio", "baseline")
    print(_ROW.format("CPU ms with this many users:", first, last, *columns))
    for name, row in report["rows"].items():
        if (small := row.get(first)) and (large := row.get(last)):
            growth, ratio = (large["cpu_ms"] / max(x, _MIN_CPU_MS) for x in (small["cpu_ms"], large["baseline_ms"]))
            others = (large[each] for each in ("later_ms", "wall_ms", "peak_mib", "baseline_ms"))
            cells = small["cpu_ms"], large["cpu_ms"], f"{growth:.1f}", *others, f"{ratio:.1f}", large["baseline"]
            print(_ROW.format(name, *cells))


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Measure each size, and return the report and whether all results were right."""
    sizes, failures = [*map(int, args.sizes.split(","))], list[str]()
    selected = sorted(args.interfaces.split(","), key=[*CASES_BY_INTERFACE].index)
    samples: dict[str, dict[int, list[Sample]]] = defaultdict(lambda: defaultdict(list))
    (data_directory := Path(args.keep or directory).absolute()).mkdir(exist_ok=True)
    for size in sizes:
        data = build_data_set(data_directory, size)
        for prefix, deploy in (("", deploy_single_node), (f"{_PAIR}: ", deploy_pair)):
            if interfaces := [each for each in selected if (each == _PAIR) == bool(prefix)]:
                deployment = deploy(data, size, directory / f"{size}-{len(prefix)}")
                for sample in _measure(args, deployment, interfaces, failures):
                    samples[prefix + sample.name][size].append(sample)
                    print(f"{size} users, {prefix}{sample.name}: {_summarise([sample])}", file=sys.stderr, flush=True)
    rows = {name: {size: _summarise(each) for size, each in by_size.items()} for name, by_size in samples.items()}
    return {"sizes": sizes, "rows": rows, "failures": failures}, not failures


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        interfaces=",".join(CASES_BY_INTERFACE),
        sizes=("10000,100000", "numbers of users, from 1500"),
        only=("", "a regular expression for the names of the rows; it also selects the steps that they need"),
        rounds=(3, "executions of each case, up to 30"),
        quiet_s=(1.2, "for how long the servers must be idle after a change; they scan their tables each second"),
        keep=("", "a directory in which the data sets stay for the runs of the next three hours"),
    )
    parser.add_argument("--sipherd", type=Path, default=PROJECT_ROOT, help="compiled source tree of another version")
    sys.exit(run_load_test_and_print_report(run, parser.parse_args(), _print_table))
