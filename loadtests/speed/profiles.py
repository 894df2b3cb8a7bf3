"""Check that a dialog profile limited to N calls admits exactly N of 10*N concurrent attempts, and
measure the time of profile operations.

    python -m loadtests.speed.profiles [--workers 4] [--rounds 1000] [--cap 10]

No server is used: several processes add calls to the same profile at the same time. Prints how many
rounds admitted exactly N, and the nanoseconds per operation for profiles of 10 to 20,000 calls.
"""

from __future__ import annotations

import os
import sys
import time

from loadtests.results.command import build_option_parser
from proxy.errors import LockTimeout
from proxy.shm.profile_table import DialogProfileTable

_DIALOG_PROFILE_SIZES = (10, 1_000, 20_000)
_TIMED_OPERATION_COUNT = 5_000
_FIXED_TIMESTAMP = 1


def _make_dialog_id(number: int) -> bytes:
    """Return a 16-byte dialog ID that is unique to `number`."""
    return number.to_bytes(8, "little") + bytes(8)


def _try_adding_calls_to_profiles(
    table: DialogProfileTable, process_index: int, rounds: int, joins_per_round: int, cap: int
) -> int:
    """Try to add `joins_per_round` calls to a dialog profile that is limited to `cap` calls. Repeat
    this `rounds` times, each with a new profile key, and return the number of lock timeouts.
    """
    lock_timeouts = 0
    for round_ in range(rounds):
        key = b"trunk\0%d" % round_
        for number in range(joins_per_round):
            dialog_id = _make_dialog_id(process_index << 48 | round_ << 16 | number)
            while True:
                try:
                    table.add_dialog_within_limit(key, dialog_id, 1, cap, _FIXED_TIMESTAMP)
                    break
                except LockTimeout:
                    lock_timeouts += 1
    return lock_timeouts


def _race_for_profile_limit(workers: int, rounds: int, cap: int) -> bool:
    """Let several processes join a dialog profile concurrently; return True if every round admitted
    exactly `cap` calls.
    """
    table = DialogProfileTable.create(None, 2 * rounds, 4 * rounds * cap)
    joins_per_round = 10 * cap // workers
    children = []
    for index in range(workers):
        pid = os.fork()
        if pid == 0:
            _try_adding_calls_to_profiles(table, index, rounds, joins_per_round, cap)
            os._exit(0)
        children.append(pid)
    for pid in children:
        os.waitpid(pid, 0)
    exact_rounds = sum(table.member_count(b"trunk\0%d" % round_, _FIXED_TIMESTAMP) == cap for round_ in range(rounds))
    print(f"{exact_rounds} of {rounds} rounds admitted exactly {cap} of {workers * joins_per_round}")
    return exact_rounds == rounds


def _describe_profile_costs(size: int) -> str:
    """Measure and describe how many nanoseconds it takes to join, count and leave a dialog profile
    that holds `size` calls.
    """
    table = DialogProfileTable.create(None, 64, 4 * size)
    for number in range(size):
        table.add_dialog_within_limit(b"all\0", _make_dialog_id(number), 1, 0, _FIXED_TIMESTAMP)
    dialog_ids = [_make_dialog_id(size + number) for number in range(min(_TIMED_OPERATION_COUNT, size))]
    start_ns = time.perf_counter_ns()
    for dialog_id in dialog_ids:
        table.add_dialog_within_limit(b"all\0", dialog_id, 1, 10 * size, _FIXED_TIMESTAMP)
    joined_ns = time.perf_counter_ns()
    for _ in dialog_ids:
        table.member_count(b"all\0", _FIXED_TIMESTAMP)
    counted_ns = time.perf_counter_ns()
    for dialog_id in dialog_ids:
        table.remove_dialog_from_profile(b"all\0", dialog_id, _FIXED_TIMESTAMP)
    left_ns = time.perf_counter_ns()
    count = len(dialog_ids)
    return (
        f"{size:>7} members: join {(joined_ns - start_ns) // count} ns, "
        f"size {(counted_ns - joined_ns) // count} ns, leave {(left_ns - counted_ns) // count} ns"
    )


def main() -> int:
    """Time the dialog profile operations, then let several processes compete for a profile's call
    limit. Return 1 if a round admitted more or fewer calls than the limit.
    """
    parser = build_option_parser(__doc__, workers=4, rounds=1_000, cap=10)
    arguments = parser.parse_args()
    for size in _DIALOG_PROFILE_SIZES:
        print(_describe_profile_costs(size))
    return 0 if _race_for_profile_limit(arguments.workers, arguments.rounds, arguments.cap) else 1


if __name__ == "__main__":
    sys.exit(main())
