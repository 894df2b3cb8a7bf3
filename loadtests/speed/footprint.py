"""Count what single messages touch: cache lines, table writes, wake-ups and system calls.

At an everyday rate a worker sleeps between messages, and loses its CPU caches. Its time then depends on the distinct
cache lines that each wake-up touches, more than on the instructions. Valgrind counts them as the misses of a large
cache that is emptied before each wake-up. Requires Debian's valgrind package.

    python -m loadtests.speed.footprint --only ping --top 40
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.comparison.report import format_table
from loadtests.nodes.single_messages import OPERATIONS
from loadtests.results.command import build_option_parser

_VALGRIND_COMMAND: Final = (
    *("valgrind", "--tool=callgrind", "--instr-atstart=no", "--compress-strings=no", "--compress-pos=no"),
    *("--collect-systime=yes", "--cache-sim=yes", "--I1=32768,8,64", "--D1=32768,8,64", "--LL=16777216,16,64"),
)
_FUNCTIONS_BY_COUNT: Final = {
    "encodings": "encode_with_new_version|MediaSession_encode",
    "writes": "SharedHashTable_commit",
}


class Footprint(NamedTuple):
    """The counts of one operation, and the cache lines of each function with all that it calls."""

    counts: dict[str, int]
    lines_by_function: Counter[str]
    profile: Path


def _read_profile(profile: Path, wakeups: int) -> Footprint:
    text = profile.read_text()
    events = re.findall(r"(?m)^events: (.*)", text)[0].split()

    def read_costs(numbers: str) -> Counter[str]:
        return Counter(dict(zip(events, map(int, numbers.split()), strict=False)))  # trailing zeros are omitted

    calls, lines = Counter[str](), Counter[str]()
    for function, count, numbers in re.findall(r"(?m)^cfn=(__pyx_f_\w+).*\ncalls=(\d+).*\n\d+(.*)", text):
        costs = read_costs(numbers)
        calls[function] += int(count)
        lines[function] += costs["ILmr"] + costs["DLmr"] + costs["DLmw"]
    totals = read_costs(re.findall(r"(?m)^totals: (.*)", text)[0])
    counts = {"code_lines": totals["ILmr"], "data_lines": totals["DLmr"] + totals["DLmw"]}
    for name, pattern in _FUNCTIONS_BY_COUNT.items():
        counts[name] = sum(count for function, count in calls.items() if re.search(f"({pattern})$", function))
    counts |= {"wakeups": wakeups, "system_calls": totals["sysCount"], "instructions": totals["Ir"]}
    return Footprint(counts, lines, profile)


def measure_footprints(operations: Sequence[str], directory: Path, heap_layout: int = 0) -> dict[str, Footprint]:
    """Run the operations under Valgrind, which writes its profiles to `directory`.

    The cache lines depend on the addresses of objects, which even an environment variable shifts. So the caller's
    environment is not inherited, and each `heap_layout` has another number of variables.
    """
    environment = {"PYTHONHASHSEED": "0"} | {f"PADDING_{size}": "." * size for size in range(37 * heap_layout)}
    command = [*_VALGRIND_COMMAND, "-q", f"--callgrind-out-file={directory}/%p", sys.executable]
    command += ["-m", "loadtests.nodes.single_messages", *operations]
    output = subprocess.check_output(command, env=environment, text=True)
    return {
        operation: _read_profile(directory / pid, int(wakeups))
        for operation, (pid, wakeups) in zip(operations, map(str.split, output.splitlines()), strict=True)
    }


def main() -> None:
    args = build_option_parser(
        __doc__, only=(",".join(OPERATIONS), "comma-separated operations"), top=(0, "functions to list by cache lines")
    ).parse_args()
    with tempfile.TemporaryDirectory() as directory:
        footprints = measure_footprints(args.only.split(","), Path(directory))
    for operation, footprint in footprints.items():
        for function, lines in footprint.lines_by_function.most_common(args.top):
            print(f"{operation} {lines:7,}  {function}")
    rows = [[name, *(f"{count:,}" for count in each.counts.values())] for name, each in footprints.items()]
    print(format_table([["Operation", *footprint.counts], *rows]))


if __name__ == "__main__":
    main()
