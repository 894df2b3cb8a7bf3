"""Upgrade a server twenty times under load with SIGUSR2, each time to a new version.

    python -m loadtests.reliability.upgrades [--times 20] [--rate N] [--first FOLDER] [--failing]
        [--reloads SECONDS]

The versions are renumbered copies of this one, and a symlink selects the installed one. With
--first the server starts from the older version compiled in FOLDER. With --failing each upgrade is
preceded by one that fails after its workers have started serving, and is rolled back. With
--reloads, SIGHUP is also sent periodically.

Meanwhile phones register and call, and the load generator offers a steady load. OPTIONS pings are
sent continuously without retransmission. Each must get a response, and the longest wait is reported
as the gap. No transaction may fail and no binding be lost. After each upgrade all serving processes
must run the new version, and memory and descriptors must not grow.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from loadtests.machine import processes
from loadtests.nodes.installed_versions import InstalledSipherdVersions, TextReplacementByModule
from loadtests.nodes.servers import Sipherd
from loadtests.phones.traffic import (
    BackgroundTraffic,
    TrafficProfile,
    compare_bindings,
    read_contacts_by_user,
    traffic_report,
)
from loadtests.phones.wire import ReceivedSipMessage, SharedPhoneSocket
from loadtests.results.command import build_option_parser, run_load_test_and_print_report
from loadtests.results.resource_samples import (
    ResourceSample,
    draw_samples,
    growth_in_second_half_of_run,
    read_statistics,
    take_sample,
)
from proxy.errors import SipherdError
from workers.control.client import send_command

LOCATION_CAPACITY = 20_000
UPGRADE_TIMEOUT_S = 90.0
_OPTIONS_PING_INTERVAL_S = 0.004
_PING_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.02
MAX_MEMORY_GROWTH_BYTES = 1 << 20
_BROKEN_VERSION_SOURCE_EDITS: TextReplacementByModule = {
    "control/process": ("asyncio.run(_serve(process_context))", "1 / 0")
}
MAX_OPEN_FILE_GROWTH = 20  # allowance for workers still draining at the end of a short run


class UpgradableServer(Sipherd):
    """A server that runs the version that the `current` symlink points to. `programs` gets the versions."""

    def __init__(self, directory: Path, settings: str = "", programs: Path | None = None) -> None:
        super().__init__(directory, capacity=LOCATION_CAPACITY, settings=settings)
        path = programs or directory / "programs"
        path.mkdir()
        self.installed_versions = InstalledSipherdVersions(path)
        self.source_root = self.installed_versions.current_symlink

    def spawn(self) -> None:
        """Start the server through the `current` symlink, from a working directory that belongs to
        none of the installed versions.
        """
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self.server_command_line(),
                cwd=self.directory,
                env=dict(os.environ, PYTHONPATH=str(self.installed_versions.current_symlink)),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def versions_by_pid(self) -> dict[int, str]:
        """Return the version of each process by PID, or {} if the control process is down."""
        try:
            rows = send_command(self.runtime_dir, "ps", {})["result"]["Processes"]
        except SipherdError:
            return {}
        return {row["PID"]: row["Version"] for row in rows}


class _OptionsPinger:
    """Sends OPTIONS pings at a steady rate from many ports, without retransmission."""

    def __init__(self) -> None:
        self.sockets: list[SharedPhoneSocket] = []
        self.sent_at_by_call_id: dict[str, float] = {}
        self.response_times: list[tuple[float, float]] = []  # (send time, response time)
        self.is_stopped = False

    async def run(self, address: tuple[str, int]) -> None:
        """Send pings until `is_stopped` is set."""
        self.sockets = [await SharedPhoneSocket.open(address) for _ in range(16)]
        number = 0
        while not self.is_stopped:
            self._send_ping(self.sockets[number % len(self.sockets)], f"gap-{number}")
            number += 1
            await asyncio.sleep(_OPTIONS_PING_INTERVAL_S)
        await asyncio.sleep(_PING_TIMEOUT_S)
        for phone_socket in self.sockets:
            phone_socket.close()

    def _send_ping(self, phone_socket: SharedPhoneSocket, call_id: str) -> None:
        """Send one ping and record its response time when the response arrives."""
        self.sent_at_by_call_id[call_id] = time.monotonic()

        def on_response(_: ReceivedSipMessage) -> None:
            phone_socket.handlers_by_call_id.pop(call_id, None)
            sent_at = self.sent_at_by_call_id.pop(call_id)
            self.response_times.append((sent_at, time.monotonic() - sent_at))

        phone_socket.handlers_by_call_id[call_id] = on_response
        phone_socket.send_options_ping(call_id)

    def longest_response_time(self, since: float) -> float:
        """Return the longest response time of pings sent since `since`, including pending ones."""
        now = time.monotonic()
        response_times = [response_time for sent_at, response_time in self.response_times if sent_at >= since]
        return max([*response_times, *(now - sent_at for sent_at in self.sent_at_by_call_id.values())], default=0.0)


class _UpgradeTestRun:
    """One run of the upgrade test: a server under traffic, its upgrades and the measurements."""

    def __init__(self, server: UpgradableServer, args: argparse.Namespace) -> None:
        self.server, self.args = server, args
        slice_s = 4.0 if args.times > 5 else 1.5
        profile = TrafficProfile(args.phones, args.calls_per_second, args.rate, 2_000, slice_s)
        self.background_traffic = BackgroundTraffic(server, profile, random.Random(args.seed))
        self.pinger = _OptionsPinger()
        self.problems: list[str] = []
        # restarts of the process that each failing version breaks on purpose
        self.expected_restarts = 0
        self.upgrade_durations_s: list[float] = []
        self.longest_response_times_s: list[float] = []
        self.resource_samples: list[ResourceSample] = []

    async def _install_and_upgrade(self, version: str, edits: TextReplacementByModule, outcome: str) -> float:
        """Install `version` and upgrade the server to it with SIGUSR2.

        Return the seconds until the text `outcome` appears in the server's log. `edits` are text
        replacements in the installed source code, by module.
        """
        await asyncio.to_thread(self.server.installed_versions.install, version, edits)
        count_before = self.server.log.count(outcome)
        started_at = time.monotonic()
        os.kill(self.server.pid, signal.SIGUSR2)
        while self.server.log.count(outcome) == count_before:
            if time.monotonic() > started_at + UPGRADE_TIMEOUT_S:
                self.problems.append(f"upgrade to {version}: {self.server.log[-600:]}")
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        return time.monotonic() - started_at

    async def _run_failing_upgrade(self, upgrade_number: int) -> None:
        """Trigger a failing upgrade and wait until it has been rolled back."""
        old_versions = set(await self._list_versions())
        restarts_before = await asyncio.to_thread(self._count_restarts)
        await self._install_and_upgrade(f"{upgrade_number + 2}-failing", _BROKEN_VERSION_SOURCE_EDITS, "upgrade failed")
        deadline = time.monotonic() + UPGRADE_TIMEOUT_S
        while not (versions := set(await self._list_versions())) or versions - old_versions:
            if time.monotonic() > deadline:
                self.problems.append(f"not rolled back: {self.server.versions_by_pid()}")
                return
            await asyncio.sleep(POLL_INTERVAL_S)
        self.expected_restarts += await asyncio.to_thread(self._count_restarts) - restarts_before

    async def _list_versions(self) -> list[str]:
        """Return the version of each process. A thread waits, or the wait would count as a gap in the responses."""
        return list((await asyncio.to_thread(self.server.versions_by_pid)).values())

    def _count_restarts(self) -> int:
        """Return how many processes the supervisor has restarted so far."""
        return read_statistics(self.server, "sipherd:restarts")["sipherd:restarts"]

    async def upgrade(self, upgrade_number: int) -> None:
        """Upgrade once and check that all serving processes run the new version."""
        version, started_at = str(upgrade_number + 2), time.monotonic()
        if self.args.failing:
            await self._run_failing_upgrade(upgrade_number)
        self.upgrade_durations_s.append(await self._install_and_upgrade(version, {}, f" upgraded version={version} "))
        versions = await self._list_versions()
        if versions[0] != version or versions.count(version) < 3 + self.server.udp_worker_count:
            self.problems.append(f"upgrade to {version}: {versions}")
        await asyncio.sleep(0.5)
        self.longest_response_times_s.append(self.pinger.longest_response_time(started_at))

    async def _keep_reloading(self) -> None:
        """Send SIGHUP periodically, regardless of upgrades in progress."""
        while True:
            os.kill(self.server.pid, signal.SIGHUP)
            await asyncio.sleep(self.args.reloads)

    async def run(self) -> None:
        """Run all upgrades under load and let the traffic finish."""
        await self.background_traffic.open_sockets_and_register_callees()
        self.background_traffic.start()
        reload_task = asyncio.ensure_future(self._keep_reloading()) if self.args.reloads else None
        ping_task = asyncio.ensure_future(self.pinger.run((self.server.host, self.server.port)))
        await asyncio.sleep(1.0)
        for upgrade_number in range(self.args.times):
            await self.upgrade(upgrade_number)
            self.resource_samples.append(await asyncio.to_thread(take_sample, self.server, float(upgrade_number)))
            print(f"{upgrade_number + 1} upgrades, {len(self.problems)} went wrong", file=sys.stderr)
            await asyncio.sleep(self.args.pause)
        if reload_task is not None:
            reload_task.cancel()
        self.pinger.is_stopped = True
        await ping_task
        await self.background_traffic.finish()


def run_live_upgrade_test(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    gc.disable()  # a full collection would stop the pings for longer than the gap that they measure
    server = UpgradableServer(directory)
    if args.first:
        server.installed_versions.install_from("1", args.first)
    else:
        server.installed_versions.install("1")
    started_at = time.monotonic()
    with server:
        upgrades = _UpgradeTestRun(server, args)
        asyncio.run(upgrades.run())
        bindings = compare_bindings(upgrades.background_traffic, read_contacts_by_user(server))
        counter_names = ("upgrades", "reloads", "restarts", "receive_drops")
        statistics = read_statistics(server, *(f"sipherd:{name}" for name in counter_names))
        is_alive = processes.is_process_alive(server.pid)
        tracebacks = server.count_tracebacks()
    growth = growth_in_second_half_of_run(upgrades.resource_samples, lambda item: item.memory_by_process)
    fd_growth = growth_in_second_half_of_run(upgrades.resource_samples, lambda item: item.open_fds_by_process)
    gaps = sorted(upgrades.longest_response_times_s)
    durations = sorted(upgrades.upgrade_durations_s)
    report = {
        "times": args.times,
        "seconds": round(time.monotonic() - started_at, 1),
        "wrong": upgrades.problems[:20],
        "upgrade_p50_s": round(durations[len(durations) // 2], 2) if durations else None,
        "upgrade_max_s": round(durations[-1], 2) if durations else None,
        "gap_p50_ms": round(1e3 * gaps[len(gaps) // 2], 1) if gaps else None,
        "gap_max_ms": round(1e3 * gaps[-1], 1) if gaps else None,
        "probes": len(upgrades.pinger.response_times),
        "probes_lost": len(upgrades.pinger.sent_at_by_call_id),
        "bindings": bindings,
        **traffic_report(upgrades.background_traffic),
        **statistics,
        "memory_growth_bytes": growth,
        "descriptor_growth": fd_growth,
        "tracebacks": tracebacks,
        "alive": is_alive,
    }
    if args.picture:
        draw_samples(upgrades.resource_samples, args.picture, f"{args.times} upgrades")
    supervisor = "sipherd: supervisor"
    passed = (
        is_alive
        and not upgrades.problems
        and not upgrades.pinger.sent_at_by_call_id
        and not upgrades.background_traffic.counters.failures
        and not (bindings["missing"] or bindings["surplus"])
        and statistics["sipherd:upgrades"] == args.times
        and statistics["sipherd:restarts"] == upgrades.expected_restarts
        and not statistics["sipherd:receive_drops"]
        and gaps[-1] < args.gap
        and growth.get(supervisor, 0) < MAX_MEMORY_GROWTH_BYTES
        and fd_growth.get(supervisor, 0) < max(args.times, MAX_OPEN_FILE_GROWTH)
    )
    return report, passed


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        times=20,
        rate=(1_000.0, "operations per second"),
        pause=(2.0, "seconds between upgrades"),
        phones=200,
        calls_per_second=20.0,
        gap=(0.2, "maximum seconds without a response"),
        seed=int(time.time()),
    )
    parser.add_argument("--picture", type=Path, help="PNG file for a chart of memory and descriptors")
    parser.add_argument("--first", type=Path, help="compiled source tree of the first version")
    parser.add_argument("--failing", action="store_true", help="precede each upgrade with a failing one")
    parser.add_argument("--reloads", type=float, metavar="SECONDS", help="also send SIGHUP at this interval in seconds")
    sys.exit(run_load_test_and_print_report(run_live_upgrade_test, parser.parse_args()))
