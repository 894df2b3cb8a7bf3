"""Measures a worker's garbage collection while it holds many ringing calls and completes others.

    python -m loadtests.speed.garbage [--ringing 20000] [--rate 1000] [--seconds 15]

It runs with a policy that makes no reference cycles, one whose cycles die at once, and one whose cycles live across an
`await`. All times are CPU time of the worker.

Exit status: 1 if a pause exceeds 10 ms, or collecting takes more than 2 % without cycles.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Final

from loadtests.machine import processes
from loadtests.nodes.servers import DOMAIN, Sipherd
from loadtests.phones.load_generator import run_load_generator
from loadtests.phones.phone import Phone
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_SETTINGS: Final = """
[routing]
script = "policy.py"
[dialog]
enabled = true
capacity = 100_000
[limits]
timer_c_seconds = 900
"""
_PROBE: Final = """
import gc, time
from workers.udp.garbage import CycleCollector, MemoryGuard

pauses = []

def timed(function):
    def measure(*arguments):
        start = time.thread_time()
        function(*arguments)
        pauses.append(time.thread_time() - start)
    return measure

def time_automatic_collection(phase, info):
    if info["generation"] == 0:
        pauses.append(time.thread_time() - (pauses.pop() if phase == "stop" else 0))

gc.callbacks.append(time_automatic_collection)
CycleCollector.tick, MemoryGuard.check = timed(CycleCollector.tick), timed(MemoryGuard.check)
"""
_POLICY: Final = """
import json, time
import sipherd
from gc_probe import pauses

class Rates:
    by_prefix = {str(prefix): [prefix] for prefix in range(10_000)}

@sipherd.on_request("MESSAGE")
async def report(request):
    request.reply(200, headers={"Times": f"{time.thread_time()} {sum(pauses)} {max(pauses, default=0)}"})
    pauses.clear()

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    GARBAGE
    await request.relay(request.lookup())
"""
_GARBAGE: Final = {
    "none": "pass",
    "young": "json.dumps({'user': request.uri.user}, indent=2)",
    "old": "state = {'user': request.uri.user}; state['attempts'] = [{'call': state}]",
}


def _read_times(phone: Phone) -> list[float]:
    """Return the worker's CPU time, and the sum and the longest of its pauses since the last call."""
    phone.send(phone.build_request("MESSAGE", f"sip:report@{DOMAIN}"))
    return [float(word) for word in phone.expect(200).get("times").split()]


def _measure(args: argparse.Namespace, directory: Path, garbage: str) -> dict[str, float]:
    (directory / "site-packages").mkdir(parents=True)
    (directory / "site-packages" / "gc_probe.py").write_text(_PROBE)
    (directory / "policy.py").write_text(_POLICY.replace("GARBAGE", garbage))
    server = Sipherd(directory, udp_worker_count=1, settings=_SETTINGS)
    address = server.host, server.port
    with server, Phone("alice", address) as caller, Phone("bob", address) as callee, Phone("probe", address) as probe:
        callee.register()
        for _ in range(args.ringing):
            caller.send(caller.build_invite(f"sip:bob@{DOMAIN}"))
            callee.respond(callee.expect(method="INVITE"), 180, "Ringing")
        before = _read_times(probe)
        run_load_generator(server, "call", "-u", 1_000, "-r", args.rate, "-d", args.seconds)
        cpu_s, collecting_s, longest_s = _read_times(probe)
        return {
            "cpu_percent": round(100 * collecting_s / (cpu_s - before[0]), 2),
            "longest_pause_ms": round(1_000 * max(before[2], longest_s), 1),
            "memory_mb": processes.private_memory_bytes(server.worker_pids()[0]) >> 20,
        }


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the test and return the report and whether it passed."""
    report = {name: _measure(args, directory / name, garbage) for name, garbage in _GARBAGE.items()}
    has_short_pauses = all(ms <= 10 for result in report.values() for name, ms in result.items() if "pause" in name)
    return report, has_short_pauses and report["none"]["cpu_percent"] <= 2


if __name__ == "__main__":
    parser = build_option_parser(__doc__, ringing=20_000, rate=(1_000, "calls per second"), seconds=15)
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
