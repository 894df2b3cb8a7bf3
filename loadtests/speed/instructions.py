"""Count instructions per operation with Valgrind, independently of machine load.

One worker's event loop runs with sockets on 127.0.0.1 and the default policy, plus a streams
process for TCP and TLS. The kernel and the phones are not counted. Memory layout affects collisions
in the interpreter's attribute cache by up to 1.4 %, so the lowest of several runs is used. Requires
Debian's valgrind package.
"""

from __future__ import annotations

import collections
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from loadtests.nodes.counted_worker import VENDOR_REGISTERS
from loadtests.results.command import build_option_parser

OPERATIONS = ("options", "register", "restarted", "digest", "call", "tracked", *VENDOR_REGISTERS)
HIDDEN = ("hidden", "between")  # calls with topology hiding and in B2BUA mode
SMALL = ("call@8", "call@2")  # smaller batches, as on a lightly loaded server
BY_STREAMS = ("tcp-refresh", "tls-refresh", "tcp-call", "tls-call", "tls-connect")
WAVE = 32  # operations per batch, unless the name has an @ suffix
WAVES = 6  # counted batches
VALGRIND = (
    *("valgrind", "--tool=callgrind", "--instr-atstart=no", "--collect-atstart=no"),
    *("--compress-strings=no", "--compress-pos=no"),
)
Function = tuple[str, str]  # module, name
Costs = collections.Counter[Function]


def run_profiler(
    operations: Sequence[str], waves: int, folder: Path, padding: int = 0
) -> dict[str, Path]:
    """Run Valgrind once and return the profile file of each operation."""
    command = [*VALGRIND, f"--callgrind-out-file={folder}/%p", sys.executable]
    words = ["-m", "loadtests.nodes.counted_streams", str(WAVE), str(waves), *operations]
    ended = subprocess.run(
        [*command, *words],
        env={**os.environ, "PYTHONHASHSEED": "0", "PADDING": "." * padding},
        capture_output=True,
        text=True,
        check=False,
    )
    if ended.returncode:
        raise SystemExit(ended.stderr[-2_000:])
    processes = ended.stdout.split()
    return {each: folder / f"{pid}.1" for each, pid in zip(operations, processes, strict=True)}


def best_profiles(operations: Sequence[str], runs: int, folder: Path) -> dict[str, Path]:
    """Return the profile with the lowest count for each operation over several runs."""
    found = [run_profiler(operations, WAVES, folder, 1_000 * run) for run in range(runs)]
    return {
        each: min((run[each] for run in found), key=instructions_per_operation)
        for each in operations
    }


def instructions_per_operation(profile: Path, waves: int = WAVES) -> int:
    """Return the number of instructions per operation in a profile."""
    total = re.findall(r"^summary: (\d+)", profile.read_text(), re.MULTILINE)[0]
    return int(total) // WAVE // waves


def iter_profile_line_costs(profile: Path) -> Iterator[tuple[Function, int]]:
    """Yield each line's cost with its function, excluding the cost of calls."""
    here: Function = ("", "")
    is_call = False
    for text in profile.open():
        key, _, said = text.rstrip().partition("=")
        if key == "ob":
            ours = re.search(r"/((?:proxy|workers)/[^.]+)[^/]*\.so$", said)
            here = (ours[1] if ours else said.rsplit("/", 1)[-1], "")
        elif key == "fn":
            here = (here[0], said)
        elif key == "calls":
            is_call = True
        elif text[:1].isdigit():
            if not is_call:
                yield here, int(text.split()[1])
            is_call = False


def self_cost_by_function(profile: Path) -> Costs:
    """Return each function's self cost per operation."""
    costs: Costs = collections.Counter()
    for function, cost in iter_profile_line_costs(profile):
        costs[function] += cost
    return collections.Counter({each: cost // WAVE // WAVES for each, cost in costs.items()})


def sum_costs_by_label(costs: Costs, label: Callable[[Function], str]) -> collections.Counter[str]:
    """Sum the costs by label."""
    found: collections.Counter[str] = collections.Counter()
    for function, cost in costs.items():
        found[label(function)] += cost
    return found


def main() -> None:
    parser = build_option_parser(
        __doc__, top=(20, "how many rows of that"), runs=(3, "the cheapest of so many counts")
    )
    parser.add_argument(
        "--only",
        default=",".join(OPERATIONS + HIDDEN + SMALL + BY_STREAMS),
        help="operations, with commas",
    )
    parser.add_argument("--by", choices=("module", "function"), help="show where it goes")
    given = parser.parse_args()
    if not shutil.which("valgrind"):
        raise SystemExit("valgrind is missing: apt-get install valgrind")
    result = {}
    with tempfile.TemporaryDirectory() as folder:
        profiles = best_profiles(given.only.split(","), given.runs, Path(folder))
        for operation, profile in profiles.items():
            result[operation] = instructions_per_operation(profile)
            print(f"{operation}: {result[operation]:,} instructions")
            if given.by:
                label = (lambda one: one[0]) if given.by == "module" else ": ".join
                for name, cost in sum_costs_by_label(
                    self_cost_by_function(profile), label
                ).most_common(given.top):
                    print(f"  {cost:9,}  {name}")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
