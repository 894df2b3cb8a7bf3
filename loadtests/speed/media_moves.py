"""Measure a worker's CPU time per moved call, relative to an anchored call at full load.

    python -m loadtests.speed.media_moves
    python -m loadtests.speed.media_moves --profile 40 --pure

A worker with the tutorial's policy runs in this process, on a simulated clock and with a real rtpengine. Batches of
calls to a carrier alternate: in every second one, the relay loses the sessions, both parties accept a re-INVITE and
send RTP, and the audio check finds it. A move costs the difference. Only the CPU time of the worker's event loop
counts, so other load on the machine changes the ratio little.

--profile lists the functions with the most CPU time in a move. With --pure, the report then also counts the record
writes and the decodings of a move. Exit status: 1 if a call has not moved.
"""

from __future__ import annotations

import argparse
import cProfile
import gc
import pstats
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Final

from loadtests.nodes.move_benchmark import MoveBenchmark
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from proxy.limits.counters import MEDIA_MOVES_COMPLETED, MEDIA_MOVES_WITHOUT_AUDIO

_GOAL: Final = 2.0
_BATCH_SIZE: Final = 32
_WARMUP_ROUNDS: Final = 2
_COUNTED_FUNCTIONS: Final = {"_write": "record_writes", "decode_media_session": "session_decodings"}
_COUNTED_FUNCTIONS.update(get_dialog="record_reads", parse_sdp="sdp_parsings")
_RUN_AS_PLAIN_PYTHON: Final = """import runpy, sys
from workers.system.pure_python import PurePythonImportFinder
sys.meta_path.insert(0, PurePythonImportFinder())
runpy.run_path(sys.argv.pop(1), run_name="__main__")"""


class _CpuTimer:
    """Takes the place of the instruction counter, which the benchmark toggles around the worker's own work."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.profiler: cProfile.Profile | None = None
        self._started_at: float | None = None

    def send_request_to_valgrind(self, _request: int) -> None:
        if self._started_at is None:
            self._started_at = time.thread_time()
            if self.profiler is not None:
                self.profiler.enable()
            return
        if self.profiler is not None:
            self.profiler.disable()
        self.seconds += time.thread_time() - self._started_at
        self._started_at = None


class _TimedMoves(MoveBenchmark):
    """Measures the worker's CPU time, and profiles the moves once `profiler` is set."""

    def __init__(self, directory: Path, rtpengine: Rtpengine) -> None:
        super().__init__(directory, rtpengine, _BATCH_SIZE)
        self.timer = self.valgrind_counter = _CpuTimer()
        self.profiler: cProfile.Profile | None = None

    def _write_history_and_cdrs(self) -> None:
        seconds = self.timer.seconds
        super()._write_history_and_cdrs()
        self.timer.seconds = seconds  # that is the timekeeper's work

    def _move_calls(self) -> None:
        self.timer.profiler = self.profiler
        super()._move_calls()
        self.timer.profiler = None

    def measure_batch(self, number: int, moves_calls: bool) -> tuple[float, Counter[str]]:
        """Run a batch of calls, and return the worker's CPU time and relay commands."""
        self.moves_calls, self.timer.seconds, self.commands = moves_calls, 0.0, Counter()
        self.run_call_batch(number)
        return self.timer.seconds, self.commands


def _summarize_profile(profiler: cProfile.Profile, moves: int, lines: int) -> dict[str, float]:
    statistics = pstats.Stats(profiler, stream=sys.stderr)
    statistics.sort_stats("cumulative").print_stats(lines)
    statistics.sort_stats("tottime").print_stats(lines)
    calls = {function: row[1] for (_, _, function), row in statistics.stats.items()}
    return {
        name: round(calls[function] / moves, 1) for function, name in _COUNTED_FUNCTIONS.items() if function in calls
    }


def measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Alternate the batches; return the report, and True if all calls have moved and had audio."""
    gc.disable()  # as in every worker
    with (
        Rtpengine(directory, options=("--log-level=3",)) as rtpengine,
        closing(_TimedMoves(directory, rtpengine)) as benchmark,
    ):
        benchmark.set_up_before_first_call()
        call_s, move_s = [], []
        for number in range(-_WARMUP_ROUNDS, args.rounds):
            if number == 0 and args.profile:
                benchmark.profiler = cProfile.Profile(time.thread_time)
            plain_s, plain_commands = benchmark.measure_batch(2 * number, False)
            moved_s, moved_commands = benchmark.measure_batch(2 * number + 1, True)
            call_s.append(plain_s / _BATCH_SIZE)
            move_s.append((moved_s - plain_s) / _BATCH_SIZE)
        count = benchmark.process_context.tables.process_table.counter_total
        has_passed = (count(MEDIA_MOVES_COMPLETED), count(MEDIA_MOVES_WITHOUT_AUDIO)) == (len(move_s) * _BATCH_SIZE, 0)
    call_ms, move_ms = (1_000 * median(seconds[_WARMUP_ROUNDS:]) for seconds in (call_s, move_s))
    report = {"call_ms": round(call_ms, 3), "move_ms": round(move_ms, 3), "ratio": round(move_ms / call_ms, 2)}
    commands = {name: round(number / _BATCH_SIZE, 1) for name, number in (moved_commands - plain_commands).items()}
    report |= {"goal": _GOAL, "relay_commands_per_move": commands}
    if benchmark.profiler is not None:
        report |= _summarize_profile(benchmark.profiler, args.rounds * _BATCH_SIZE, args.profile)
    return report, has_passed


if __name__ == "__main__":
    parser = build_option_parser(__doc__, rounds=15, profile=(0, "list so many functions"))
    parser.add_argument("--pure", action="store_true", help="run the worker as plain Python")
    args = parser.parse_args()
    if args.pure:
        options = [option for option in sys.argv[1:] if option != "--pure"]
        sys.exit(subprocess.call([sys.executable, "-c", _RUN_AS_PLAIN_PYTHON, __file__, *options]))
    sys.exit(run_load_test_and_print_report(measure, args))
