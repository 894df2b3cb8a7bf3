"""Test that reloads the server's configuration a thousand times under load. A third of the reloads
use deliberately invalid files.

    python -m loadtests.reliability.reloads [--times 1000] [--rate N] [--picture FILE]

Each SIGHUP loads a changed configuration or policy. Every third is broken, in varying ways, and
must be rejected. Meanwhile phones register and call, and the load generator sends half the load
that two workers can handle. No message may be lost or retransmitted and no call affected. After
each reload all processes must have the same configuration revision. The memory and descriptors of
those that a reload does not replace must not grow.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import random
import signal
import sys
import time
from pathlib import Path
from typing import Any

from loadtests.machine import processes
from loadtests.nodes.servers import PROJECT_ROOT, Sipherd
from loadtests.phones.load_generator import run_load_generator
from loadtests.phones.traffic import (
    BackgroundTraffic,
    TrafficProfile,
    compare_bindings,
    read_contacts_by_user,
    traffic_report,
)
from loadtests.results.command import build_option_parser, run_load_test_and_print_report
from loadtests.results.resource_samples import (
    ResourceSample,
    config_revision_by_pid,
    draw_samples,
    growth_in_second_half_of_run,
    read_statistics,
)

LOCATION_CAPACITY = 20_000
_ROUTING_SECTION_TOML = '[routing]\nscript = "policy.py"\n'
_BROKEN_SETTINGS = (  # (old text, new text)
    ("[node]", "this is no TOML\n[node]"),
    ("[workers]", "[registrar]\nnonsense = 1\n[workers]"),
    ("[workers]", "[registrar]\nmin_expires = 7000\nmax_expires = 60\n[workers]"),
    ("policy.py", "nowhere.py"),
    (f"capacity = {LOCATION_CAPACITY}", "capacity = 77"),  # requires a restart
)
_BROKEN_POLICIES = (
    "def route(",
    "1 / 0\n",
    "import os\nos._exit(3)\n",
    "import os\nos.kill(os.getpid(), 9)\n",
    "import sipherd\n@sipherd.on_request\nasync def route(r): pass\ndef self_test():\n    raise ValueError('no')\n",
)
_BREAK_EVERY_NTH_RELOAD = 3  # every nth reload is broken
_RELOAD_COUNTER_NAMES = ("sipherd:reloads", "sipherd:reloads_refused")
RELOAD_TIMEOUT_S = 20.0
POLL_INTERVAL_S = 0.01
MAX_MEMORY_GROWTH_BYTES = 1 << 20
MAX_OPEN_FILE_GROWTH = 5  # allowance for control commands in progress
_RESOURCE_SAMPLE_COUNT = 100


class _ReloadTestRun:
    """One run of the reload test: a server under traffic, its configuration reloads and the measurements."""

    def __init__(self, server: Sipherd, args: argparse.Namespace, rate: float) -> None:
        self.server, self.args = server, args
        self.settings = server.config_path.read_text()
        self.policy = (PROJECT_ROOT / "conf" / "routing.py").read_text()
        slice_s = 4.0 if args.times > 50 else 1.5
        profile = TrafficProfile(args.phones, args.calls_per_second, rate, 5_000, slice_s)
        self.background_traffic = BackgroundTraffic(server, profile, random.Random(args.seed))
        self.broken_config_variants = itertools.cycle(
            [
                *((self.settings.replace(*pair), "") for pair in _BROKEN_SETTINGS),
                *(("", text) for text in _BROKEN_POLICIES),
            ]
        )
        self.config_revision = 1
        self.problems: list[str] = []
        self.reload_durations_s: list[float] = []
        self.resource_samples: list[ResourceSample] = []

    def _write_config_files(self, reload_number: int, settings: str = "", policy: str = "") -> None:
        """Write the settings and the policy file for the next reload: slightly changed valid ones,
        unless a broken `settings` or `policy` text is given.
        """
        new_settings = f"{self.settings}[registrar]\nmax_expires = {7_200 - reload_number % 97}\n"
        self.server.config_path.write_text(settings or new_settings)
        text = policy or f"{self.policy}\n\nNUMBER = {reload_number}\n"
        (self.server.directory / "policy.py").write_text(text)

    async def reload(self, reload_number: int) -> None:
        """Send SIGHUP and wait until the reload is rejected or applied in every process."""
        is_broken = reload_number % _BREAK_EVERY_NTH_RELOAD == _BREAK_EVERY_NTH_RELOAD - 1
        self._write_config_files(reload_number, *(next(self.broken_config_variants) if is_broken else ()))
        before = await self._reload_counts()
        started_at = time.monotonic()
        os.kill(self.server.pid, signal.SIGHUP)
        while (after := await self._reload_counts()) == before:
            if time.monotonic() > started_at + RELOAD_TIMEOUT_S:
                self.problems.append(f"reload {reload_number}: neither applied nor rejected")
                return
            await asyncio.sleep(POLL_INTERVAL_S)
        self.reload_durations_s.append(time.monotonic() - started_at)
        applied, rejected = (new - old for new, old in zip(after, before, strict=True))
        if (applied, rejected) != ((0, 1) if is_broken else (1, 0)):
            self.problems.append(f"reload {reload_number}: {applied} taken, {rejected} refused")
        self.config_revision += applied
        while set((await asyncio.to_thread(config_revision_by_pid, self.server)).values()) != {self.config_revision}:
            if time.monotonic() > started_at + RELOAD_TIMEOUT_S:
                self.problems.append(f"reload {reload_number}: editions {config_revision_by_pid(self.server)}")
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _reload_counts(self) -> tuple[int, int]:
        """Return the numbers of applied and rejected reloads. A thread waits, or the phones would retransmit."""
        values = await asyncio.to_thread(read_statistics, self.server, *_RELOAD_COUNTER_NAMES)
        return values[_RELOAD_COUNTER_NAMES[0]], values[_RELOAD_COUNTER_NAMES[1]]

    async def run(self) -> None:
        """Run all reloads under load and let the traffic finish."""
        await self.background_traffic.open_sockets_and_register_callees()
        self.background_traffic.start()
        await asyncio.sleep(1.0)
        sample_interval = max(1, self.args.times // _RESOURCE_SAMPLE_COUNT)
        for reload_number in range(self.args.times):
            await self.reload(reload_number)
            if reload_number % sample_interval == 0:
                sample = await asyncio.to_thread(_sample_lasting_processes, self.server, reload_number)
                self.resource_samples.append(sample)
            if reload_number % 50 == 49:
                summary = f"{reload_number + 1} reloads, {len(self.problems)} went wrong"
                print(summary, file=sys.stderr, flush=True)
            await asyncio.sleep(self.args.pause)
        # leave valid files, because `sipherd ctl` reads them too
        self._write_config_files(self.args.times)
        await self.background_traffic.finish()


def _sample_lasting_processes(server: Sipherd, reload_number: int) -> ResourceSample:
    """Sample all processes but the workers, without the descriptors that each slot of the worker table needs once."""
    sample = ResourceSample(reload_number, {}, {}, {})
    workers = server.worker_pids()
    for pid in {server.pid, *processes.child_pids(server.pid)} - {*workers}:
        title, files = processes.process_title(pid), processes.list_open_files(pid)
        slot_files = {file for file in files if Path(file).name.startswith(("inbox-", "kept-"))}
        stop_eventfds = len(workers) if pid == server.pid else 0
        sample.memory_by_process[title] = processes.private_memory_bytes(pid)
        sample.open_fds_by_process[title] = len(files) - len(slot_files) - stop_eventfds
    return sample


def _measure_half_of_max_register_rate(server: Sipherd) -> float:
    """Measure the server's maximum rate of REGISTER refreshes, and return half of it."""
    result = run_load_generator(server, "refresh", "-u", 5_000, "-d", 2)
    return float(result["per_second"]) / 2


def _count_retransmissions(report: dict[str, Any]) -> int:
    """Return the total number of retransmissions in a report."""
    return int(report["repetitions"] + report["background_resent"])


def run_config_reload_test(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    (directory / "policy.py").write_text((PROJECT_ROOT / "conf" / "routing.py").read_text())
    server = Sipherd(directory, capacity=LOCATION_CAPACITY, settings=_ROUTING_SECTION_TOML)
    started_at = time.monotonic()
    with server:
        rate = args.rate or _measure_half_of_max_register_rate(server)
        reloads = _ReloadTestRun(server, args, rate)
        asyncio.run(reloads.run())
        bindings = compare_bindings(reloads.background_traffic, read_contacts_by_user(server))
        restarts = read_statistics(server, "sipherd:restarts", "sipherd:receive_drops")
        is_alive = processes.is_process_alive(server.pid)
        tracebacks = server.count_tracebacks()
    growth = growth_in_second_half_of_run(reloads.resource_samples, lambda item: item.memory_by_process)
    fd_growth = growth_in_second_half_of_run(reloads.resource_samples, lambda item: item.open_fds_by_process)
    durations = sorted(reloads.reload_durations_s)
    report = {
        "times": args.times,
        "seconds": round(time.monotonic() - started_at, 1),
        "rate": round(rate),
        "edition": reloads.config_revision,
        "wrong": reloads.problems[:20],
        "reload_p50_s": round(durations[len(durations) // 2], 3) if durations else None,
        "reload_max_s": round(durations[-1], 3) if durations else None,
        "slowest_operation_ms": max((run["max_ms"] for run in reloads.background_traffic.generator_results), default=0),
        "bindings": bindings,
        **traffic_report(reloads.background_traffic),
        **restarts,
        "memory_growth_bytes": growth,
        "descriptor_growth": fd_growth,
        "tracebacks": tracebacks,
        "alive": is_alive,
    }
    if args.picture:
        draw_samples(reloads.resource_samples, args.picture, f"{args.times} reloads")
    passed = (
        is_alive
        and not reloads.problems
        and not reloads.background_traffic.counters.failures
        and not (bindings["missing"] or bindings["surplus"])
        and _count_retransmissions(report) <= args.repetitions
        and not any(restarts.values())
        and max(growth.values(), default=0) < MAX_MEMORY_GROWTH_BYTES
        and max(fd_growth.values(), default=0) < MAX_OPEN_FILE_GROWTH
    )
    return report, passed


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        times=1_000,
        rate=(0.0, "operations per second; 0: half the maximum"),
        pause=(0.1, "seconds between reloads"),
        phones=300,
        calls_per_second=20.0,
        repetitions=(0, "number of retransmissions to tolerate"),
        seed=int(time.time()),
    )
    parser.add_argument("--picture", type=Path, help="PNG file for a chart of memory and descriptors")
    sys.exit(run_load_test_and_print_report(run_config_reload_test, parser.parse_args()))
