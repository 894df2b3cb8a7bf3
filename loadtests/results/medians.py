"""Runs a load test several times, and prints its JSON report with the median of each number.

    python -m loadtests.results.medians [--runs 3] speed.memory [its options]

Each run is a new process, and its own report goes to standard error. Other values that differ between the runs are
listed, such as the problems of a run that has failed.

Exit status: 1 if any run fails.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from statistics import median
from typing import Any

from loadtests.results.command import build_option_parser


def combine(values: list[Any]) -> Any:
    """Return the values of several runs as one: numbers as their median, and containers item by item."""
    first = values[0]
    if all(type(value) in (int, float) for value in values):
        return median(values)
    if all(isinstance(value, dict) and value.keys() == first.keys() for value in values):
        return {key: combine([value[key] for value in values]) for key in first}
    if all(isinstance(value, list) and len(value) == len(first) for value in values):
        return [combine(list(items)) for items in zip(*values, strict=True)]
    return first if all(value == first for value in values) else {"runs": values}


def main() -> int:
    parser = build_option_parser(__doc__, runs=3)
    parser.add_argument("test", help="a module of loadtests, such as speed.memory")
    parser.add_argument("options", nargs=argparse.REMAINDER)
    args = parser.parse_args()
    reports, has_failed = [], False
    for number in range(1, args.runs + 1):
        command = [sys.executable, "-m", f"loadtests.{args.test}", *args.options]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        print(f"Run {number}, exit status {result.returncode}:\n{result.stdout}", file=sys.stderr, flush=True)
        has_failed |= result.returncode != 0
        try:
            reports.append(json.loads(result.stdout.rstrip().rpartition("\n")[2]))
        except ValueError:
            sys.exit(f"Run {number} has printed no report.")
    print(json.dumps(combine(reports)))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
