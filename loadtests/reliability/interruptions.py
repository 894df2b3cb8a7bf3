"""Interrupt a single busy node that has the default `[overload]`, and count the calls or registrations that fail.

    python -m loadtests.reliability.interruptions [--faults pause,quota,restart,reload] [--case trunk]
        [--rate 700 | --load 0.5] [--neighbours] [--source FOLDER]

pause     All processes are stopped for `--pause` seconds.
quota     All processes are stopped for 70 ms of every 100, as a CPU quota does.
restart   As `systemctl restart`: SIGTERM, and a new start with the sockets from systemd's descriptor store.
reload    The new policy computes for `--pause` seconds when it is loaded. No operation may take over 100 ms.
calm      No fault, as a baseline.

`--case` is a UDP case of `speed.side_by_side`. `--load` measures the capacity first, and offers that fraction of it.
`--neighbours` runs a busy loop per core meanwhile.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from loadtests.comparison.cases import VOIP_PROVIDER_BENCHMARKS
from loadtests.comparison.deployment import BenchmarkHelperServices, SipherdDeployment
from loadtests.machine import processes
from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed, Sipherd
from loadtests.phones.load_generator import compile_load_generator
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from workers.control.reload import reload_server
from workers.settings.file import load_config
from workers.supervisor.sockets import fd_store_name, open_socket_group

_QUOTA_PERIOD_S: Final = 0.1
_QUOTA_SHARE: Final = 0.3
_MAX_RELOAD_LATENCY_MS: Final = 100
_SLOW_IMPORT: Final = """
import time as _time

_until = _time.thread_time() + {seconds}
while _time.thread_time() < _until:
    pass
"""
_REPORTED_FIELDS: Final = ("done", "refused", "gave_up", "skipped", "resent", "p99_ms", "max_ms", "statuses")


def _pause(server: Sipherd, args: argparse.Namespace) -> None:
    server.suspend_all_processes()
    time.sleep(args.pause)
    server.resume_all_processes()


def _throttle(server: Sipherd, args: argparse.Namespace) -> None:
    pids = processes.process_tree_pids(server.pid)
    for _ in range(round((args.seconds - args.after) / _QUOTA_PERIOD_S)):
        for number, share in ((signal.SIGSTOP, 1 - _QUOTA_SHARE), (signal.SIGCONT, _QUOTA_SHARE)):
            for pid in pids:
                with suppress(ProcessLookupError):  # a short-lived fork
                    os.kill(pid, number)
            time.sleep(share * _QUOTA_PERIOD_S)


def _restart(server: Sipherd, _args: argparse.Namespace) -> None:
    server.stop(60)
    server.start()


def _reload(server: Sipherd, args: argparse.Namespace) -> None:
    file = server.directory / "routing.py"
    policy = file.read_text()
    file.write_text(policy + _SLOW_IMPORT.format(seconds=args.pause))
    outcome = reload_server(server.runtime_dir)
    file.write_text(policy)
    if outcome.refused:
        raise ServerFailed(f"the reload was rejected: {outcome}")


_INJECTORS: Final = {"pause": _pause, "quota": _throttle, "restart": _restart, "reload": _reload}


def _run_as_service(server: Sipherd, cleanup: ExitStack) -> None:
    """Start the server again with the default drain time, and with sockets that outlive it."""
    server.stop()
    server.config_path.write_text(server.config_path.read_text().replace("drain_seconds", "# drain_seconds"))
    listen = load_config(server.config_path).listen
    group = open_socket_group(listen.udp[0], server.udp_worker_count, listen.receive_buffer, [])
    cleanup.callback(group.close)
    server.stored_fds = dict.fromkeys(group.fds, fd_store_name(group.endpoint))
    server.start()


def _measure_fault(fault: str, args: argparse.Namespace, directory: Path) -> LoadTestJsonReport:
    with ExitStack() as cleanup:
        case = VOIP_PROVIDER_BENCHMARKS[args.case]
        directory.mkdir()
        deployment = SipherdDeployment(case, BenchmarkHelperServices(case, directory, cleanup), directory / "node")
        deployment.source_root = args.source
        deployment.start(cleanup)
        server = deployment.nodes[0]
        assert isinstance(server, Sipherd)
        if fault == "restart":
            _run_as_service(server, cleanup)
        for _ in os.sched_getaffinity(0) if args.neighbours else ():
            cleanup.callback(cleanup.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"])).kill)
        share = args.load * (_QUOTA_SHARE if fault == "quota" else 1)
        rate = round(share * deployment.run_load(2)["per_second"] if args.load else args.rate)
        load = cleanup.enter_context(ThreadPoolExecutor(1)).submit(deployment.run_load, args.seconds, "-r", rate)
        time.sleep(args.after)
        if fault != "calm":
            _INJECTORS[fault](server, args)
        if load.done() and fault != "quota":
            raise ServerFailed(f"the load ended before the {fault}: raise --seconds")
        result, statistics = load.result(), server.statistics("sipherd:")
        lost = {
            name: count for name, count in statistics.items() if count and re.search(":shed_|_drops|lock_timeout", name)
        }
        return {"fault": fault, "rate": rate, **{name: result[name] for name in _REPORTED_FIELDS}, **lost}


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Inject each fault into a new server; return the report and whether all checks passed."""
    compile_load_generator()
    runs = [_measure_fault(fault, args, directory / str(n)) for n, fault in enumerate(args.faults.split(","))]
    has_failures = any(each["refused"] or each["gave_up"] or each["skipped"] or not each["done"] for each in runs)
    is_late = any(each["max_ms"] > _MAX_RELOAD_LATENCY_MS for each in runs if each["fault"] == "reload")
    return {"runs": runs}, not (has_failures or is_late)


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        faults=",".join(_INJECTORS),
        case="trunk",
        rate=(700, "operations per second"),
        load=(0.0, "fraction of the capacity, instead of --rate"),
        seconds=(12.0, "duration of the load"),
        after=(2.0, "seconds of load before the fault"),
        pause=2.0,
        source=(PROJECT_ROOT, "compiled source tree to run"),
    )
    parser.add_argument("--neighbours", action="store_true")
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
