"""`python -m tests.simulation --seeds 0:100000`: simulate clusters until one fails.

A failing seed is shrunk to the fewest faults and printed with the end of its trace.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from multiprocessing import Pool

from tests.simulation.mutations import MUTATIONS, safeguard_disabled
from tests.simulation.simulation import Outcome, run, shrink

PROGRESS_S = 10


def main() -> int:
    """Parse the command line, run the seeds and return the number of failures."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", default="0:300", help="FIRST:END, END excluded")
    parser.add_argument("--mutation", choices=sorted(MUTATIONS), help="disable a safeguard")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--keep-going", action="store_true", help="count failures, do not stop")
    parser.add_argument("--trace", type=int, default=80, help="lines of a failure's trace to print")
    options = parser.parse_args()
    first, _, end = options.seeds.partition(":")
    seeds = range(int(first), int(end or int(first) + 1))
    with safeguard_disabled(options.mutation) if options.mutation else nullcontext():
        return search(seeds, options.jobs, options.keep_going, options.trace)


def search(seeds: range, jobs: int, keep_going: bool, lines: int) -> int:
    """Run the seeds and return the number that failed."""
    started_at = reported_at = time.monotonic()
    injected: Counter[str] = Counter()
    failed = done = events = 0
    for outcome in run_seeds(seeds, jobs):
        done += 1
        events += outcome.events
        injected.update(outcome.injected)
        injected.update({f"({name})": count for name, count in outcome.node_counters.items()})
        if outcome.failure:
            failed += 1
            print(f"seed {outcome.seed}: {outcome.failure}", flush=True)
            if not keep_going:
                print_failure(shrink(outcome), lines)
                break
        if time.monotonic() - reported_at > PROGRESS_S:
            reported_at = time.monotonic()
            rate = done / (reported_at - started_at)
            print(f"{done} of {len(seeds)} seeds, {rate:.1f} per second, {failed} failed", flush=True)
    print_summary(done, failed, events, injected, time.monotonic() - started_at)
    return failed


def run_seeds(seeds: Iterable[int], jobs: int) -> Iterator[Outcome]:
    """Yield the outcome of each seed, in order."""
    if jobs == 1:
        yield from map(run, seeds)
        return
    with Pool(jobs) as pool:
        yield from pool.imap(run, seeds, chunksize=4)


def print_failure(outcome: Outcome, lines: int) -> None:
    """Print a shrunk failure with its faults and the end of its trace."""
    print(f"\nseed {outcome.seed}, {outcome.nodes} nodes, trace {outcome.trace_checksum}")
    print(f"{outcome.failure}\n\nwith these faults:")
    for fault in outcome.faults:
        print(f"  {fault}")
    print(f"\nthe last {lines} lines of its trace:")
    for line in outcome.trace[-lines:]:
        print(f"  {line}")


def print_summary(done: int, failed: int, events: int, injected: Counter[str], seconds: float) -> None:
    """Print the totals of seeds, failures, events and injected faults."""
    print(f"\n{done} seeds, {failed} failed, {events} events, {seconds:.0f} s")
    for kind, count in sorted(injected.items()):
        print(f"  {count:>10} {kind}")


if __name__ == "__main__":
    sys.exit(1 if main() else 0)
