"""Soak test: run mixed traffic for a long time and check for leaks.

    python -m loadtests.reliability.soak [--minutes 30] [--rate 1000] [--picture FILE]

Phones register, refresh, unregister, let bindings expire and call each other. One load generator
alternates refreshes and calls, another sends OPTIONS, and about 50 messages per second are mutated.
Memory, descriptors, registrations, calls and transactions are sampled every few seconds. None of
them may trend upwards in the second half of the run. No process may be replaced, and no phone may
get a wrong response or a timeout.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from loadtests.machine import processes
from loadtests.machine.isolation import enter_private_network
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd
from loadtests.phones.agents import Registrant
from loadtests.phones.traffic import (
    SOCKETS_PER_PHONE_ROLE,
    BackgroundTraffic,
    TrafficProfile,
    compare_bindings,
    read_contacts_by_user,
    traffic_report,
)
from loadtests.reliability.mutate import FuzzMessageSender
from loadtests.results.charts import ChartPanel
from loadtests.results.command import build_option_parser, run_load_test_and_print_report
from loadtests.results.resource_samples import (
    MEGABYTE,
    ResourceSample,
    draw_samples,
    growth_in_second_half_of_run,
    take_sample,
)

SERVER_SETTINGS_TOML = """
[registrar]
min_expires = 1
[dialog]
enabled = true
capacity = 50_000
cdr_file = "cdr.jsonl"
"""
_LABEL_BY_METRIC = {
    "usrloc:registered_users": "phones",
    "dialog:active_dialogs": "calls",
    "tm:inuse_transactions": "transactions",
}
_UNREFRESHED_BINDING_EXPIRES_S = 10
_UNREFRESHED_BINDINGS_PER_S = 5.0
_MAX_LEAK_BYTES_PER_HOUR = 2 * MEGABYTE  # per process, from the fitted line
_MAX_RESOURCE_GROWTH_FRACTION = 0.2  # fraction of the average in use
_HOUR_S = 3_600.0


class _SoakTestRun:
    """One run of the soak test: long-running mixed traffic, and samples of the server's resource usage."""

    def __init__(self, server: Sipherd, args: argparse.Namespace, is_isolated: bool) -> None:
        self.server, self.args = server, args
        rng = random.Random(args.seed)
        users = 5_000
        profile = TrafficProfile(args.phones, args.calls_per_second, args.rate, users, args.slice)
        self.traffic = BackgroundTraffic(server, profile, rng)
        self.fuzz_sender = FuzzMessageSender(server, args.seed, is_isolated)
        self.resource_samples: list[ResourceSample] = []
        self.cpu_seconds: list[float] = []  # the server's CPU time at each sample
        self.unrefreshed_binding_count = 0

    async def run(self) -> None:
        """Run registrations, calls and fuzzed messages concurrently for the requested time, and
        periodically sample the server's resource usage.
        """
        self.fuzz_sender.register_callee()
        await self.traffic.open_sockets_and_register_callees()
        self.traffic.start()
        started_at = time.monotonic()
        self.traffic.spawn(self._register_without_refreshing())
        self.traffic.spawn(self._send_mutated_messages())
        ports = ("-f", find_free_port(2))  # own ports, because the other generator runs concurrently
        self.traffic.spawn(
            self.traffic.run_load_generator_until_stopped([("options", "-r", self.args.rate / 4, *ports)])
        )
        while (elapsed_s := time.monotonic() - started_at) < 60 * self.args.minutes:
            self.resource_samples.append(take_sample(self.server, elapsed_s, tuple(_LABEL_BY_METRIC)))
            self.cpu_seconds.append(processes.tree_cpu_seconds(self.server.pid))
            self._print_progress(elapsed_s)
            await asyncio.sleep(self.args.every)
        await self.traffic.finish()

    def _print_progress(self, elapsed_s: float) -> None:
        last = self.resource_samples[-1]
        memory = sum(last.memory_by_process.values()) / MEGABYTE
        summary = ", ".join(f"{last.metrics.get(name, 0)} {word}" for name, word in _LABEL_BY_METRIC.items())
        failures = len(self.traffic.counters.failures)
        line = f"{elapsed_s:6.0f} s: {memory:.1f} MB, {summary}, {failures} failures"
        print(line, file=sys.stderr, flush=True)

    async def _register_without_refreshing(self) -> None:
        """Keep registering new phones that never refresh, so that their short-lived bindings expire."""
        traffic = self.traffic
        while not traffic.is_stopping:
            await asyncio.sleep(1 / _UNREFRESHED_BINDINGS_PER_S)
            self.unrefreshed_binding_count += 1
            phone_socket = traffic.phone_sockets[self.unrefreshed_binding_count % SOCKETS_PER_PHONE_ROLE]
            phone = Registrant(f"ghost{self.unrefreshed_binding_count}", phone_socket, traffic.counters)
            traffic.spawn(phone.register(_UNREFRESHED_BINDING_EXPIRES_S))

    async def _send_mutated_messages(self) -> None:
        """Send 50 mutated messages per second, each batch followed by valid requests."""
        while not self.traffic.is_stopping:
            await asyncio.to_thread(self.fuzz_sender.send_batch)
            await asyncio.to_thread(self.fuzz_sender.wait_until_batch_read)
            await asyncio.sleep(1.0)


def _check_growth(samples: list[ResourceSample]) -> tuple[dict[str, Any], bool]:
    """Return how much memory, open files and other metrics grew in the second half of the run, and
    whether that growth is acceptable.
    """
    second_half = samples[len(samples) // 2 :]
    hours = max(1.0 / 60, (second_half[-1].elapsed_s - second_half[0].elapsed_s) / _HOUR_S) if second_half else 1.0
    memory = growth_in_second_half_of_run(samples, lambda item: item.memory_by_process)
    fd_growth = growth_in_second_half_of_run(samples, lambda item: item.open_fds_by_process)
    metric_growth = growth_in_second_half_of_run(samples, lambda item: item.metrics)
    averages = {
        name: sum(item.metrics.get(name, 0) for item in second_half) / max(1, len(second_half))
        for name in _LABEL_BY_METRIC
    }
    is_flat = {
        "memory": max(memory.values(), default=0) < max(MEGABYTE, _MAX_LEAK_BYTES_PER_HOUR * hours),
        "descriptors": max(fd_growth.values(), default=0) < 1,
        "in_use": all(
            growth <= _MAX_RESOURCE_GROWTH_FRACTION * averages[name] + 20 for name, growth in metric_growth.items()
        ),
    }
    report = {
        "memory_growth_bytes": memory,
        "descriptor_growth": fd_growth,
        "in_use_growth": metric_growth,
        "in_use_on_average": {name: round(value) for name, value in averages.items()},
        "flat": is_flat,
    }
    return report, all(is_flat.values())


def run(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    is_isolated = enter_private_network()
    server = Sipherd(directory, capacity=20_000, settings=SERVER_SETTINGS_TOML)
    with server:
        soak = _SoakTestRun(server, args, is_isolated)
        asyncio.run(soak.run())
        bindings = compare_bindings(soak.traffic, read_contacts_by_user(server))
        statistics = server.statistics("sipherd:restarts", "sipherd:receive_drops")
        table_check = server.check_shared_table_integrity()
        is_alive = processes.is_process_alive(server.pid) and len(server.worker_pids()) == server.udp_worker_count
        tracebacks = server.count_tracebacks()
    growth, is_flat = _check_growth(soak.resource_samples)
    report = {
        "date": datetime.now(UTC).date().isoformat(),
        "minutes": args.minutes,
        "samples": len(soak.resource_samples),
        **growth,
        **traffic_report(soak.traffic),
        "forgotten": soak.unrefreshed_binding_count,
        "spoilt": soak.fuzz_sender.sent_count,
        "good_unanswered": soak.fuzz_sender.unanswered_ping_count,
        **statistics,
        "bindings": bindings,
        "table_clean": table_check.returncode == 0,
        "tracebacks": tracebacks,
        "alive": is_alive,
    }
    if args.picture:
        draw_samples(soak.resource_samples, args.picture, f"{args.minutes:g} minutes", _build_cpu_usage_panel(soak))
    passed = (
        (is_flat or args.minutes < args.judge_from)
        and is_alive
        and table_check.returncode == 0
        and not (soak.traffic.counters.failures or soak.fuzz_sender.unanswered_ping_count or tracebacks)
        and not statistics["sipherd:restarts"]
        and not (bindings["missing"] or bindings["surplus"])
    )
    return report, passed


def _build_cpu_usage_panel(soak: _SoakTestRun) -> ChartPanel:
    """Return a chart panel of the CPU usage between consecutive samples."""
    samples, cpu_s = soak.resource_samples, soak.cpu_seconds
    spans = list(zip(samples, samples[1:], cpu_s, cpu_s[1:], strict=False))
    cpu_percent = [max(0.0, (b - a) / (late.elapsed_s - early.elapsed_s)) for early, late, a, b in spans]
    return ChartPanel("processors", {"": cpu_percent}, [late.elapsed_s for _, late, _, _ in spans])


def _print_resource_growth_table(soak: dict[str, Any]) -> None:
    """Print how much each process's memory and descriptors, and each server metric, grew in the
    second half of the run. `soak` is the test's report.
    """
    print(f"{soak['minutes']:g} minutes, {soak['date']}")
    print(f"{'process':24} {'grew in the second half, kB':>28} {'descriptors':>12}")
    for name, growth in sorted(soak["memory_growth_bytes"].items()):
        files = soak["descriptor_growth"].get(name, 0)
        print(f"{name.removeprefix('sipherd: '):24} {growth / 1024:28.0f} {files:12}")
    for name, label in _LABEL_BY_METRIC.items():
        average, growth = soak["in_use_on_average"][name], soak["in_use_growth"].get(name, 0)
        print(f"{label:24} {growth:28} of {average}")


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        minutes=30.0,
        rate=(1_000.0, "refreshes per second"),
        phones=300,
        calls_per_second=20.0,
        every=(5.0, "seconds between two samples"),
        slice=(10.0, "seconds of refreshes and of calls, in turn"),
        judge_from=(5.0, "minimum minutes for the leak check"),
        seed=int(time.time()),
    )
    parser.add_argument("--picture", type=Path, help="PNG file for a chart of the samples")
    sys.exit(run_load_test_and_print_report(run, parser.parse_args(), _print_resource_growth_table))
