"""Measure the CPU cost and latency of replicating registrations to a second node.

    python -m loadtests.speed.replication [--users 10000] [--seconds 6] [--phones 100000]
        [--rounds 3]

Runs a standalone node and a pair with encrypted links on 127.0.0.1 and 127.0.0.2:

* cost: CPU time per REGISTER of the standalone node and of each node of the pair, in turns. Limits:
  first <= 1.25 x standalone, second <= 0.6 x first.
* lag: from the 200 at the first node to the first OPTIONS that the second forwards to the phone.
  Limits: p50 <= 1 ms and p99 <= 10 ms when idle; p99 <= 50 ms at half the pair's capacity.
* sync: the time that a new, empty second node takes from its first response until it has all
  phones; their checksums must then be equal. Also the first node's p99 latency while it sends all
  phones to a node that has just joined. Limits: 1.5 s, and twice the normal p99.

Exit status: 1 if a limit is exceeded or a phone is lost.
"""

from __future__ import annotations

import argparse
import json
import select
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from loadtests.machine import processes
from loadtests.machine.directories import empty_directory
from loadtests.nodes.pair import ClusterNode, make_cluster_pair
from loadtests.nodes.servers import DOMAIN, Server, ServerFailed, Sipherd, wait_until
from loadtests.phones.load_generator import compile_load_generator, first_source_port_for_server, run_load_generator
from loadtests.phones.phone import Phone
from loadtests.results.command import build_option_parser

# -- Replication lag: how soon a phone registered at one server is reachable via another ----------
#
# For each new phone: REGISTER at the first server, wait for the 200, then send OPTIONS for it to
# the second every 200 microseconds until one is forwarded to the contact. The lag is the time from
# the 200 to that OPTIONS. This works with any two registrars that share contacts.


POLL_INTERVAL_S = 0.0002
_REPLICATION_TIMEOUT_S = 2.0
_IDLE_PAUSE_S = 0.05  # more than 40 changes per second are a steady load, which is replicated in batches
_ServerAddress = tuple[str, int]


def _measure_user_replication_lag(phone: Phone, server: _ServerAddress, user: str) -> float:
    """Return the seconds until `server` forwards a request to `user`, who has just registered at
    another node; -1 on timeout.
    """
    started_at, uri = time.monotonic(), f"sip:{user}@{DOMAIN}"
    request_prefix = f"OPTIONS sip:{user}@".encode()
    while time.monotonic() - started_at < _REPLICATION_TIMEOUT_S:
        phone.send(phone.build_request("OPTIONS", uri), server)
        deadline = time.monotonic() + POLL_INTERVAL_S
        while (remaining_s := deadline - time.monotonic()) > 0:
            ready, _, _ = select.select([phone.sock], [], [], remaining_s)
            if ready and phone.sock.recv(65_535).startswith(request_prefix):
                return time.monotonic() - started_at
    return -1.0


def _measure_replication_lag(
    first: _ServerAddress, second: _ServerAddress, pause_s: float = 0.0, count: int = 300
) -> dict[str, Any]:
    """Register `count` phones at `first`, each after `pause_s`, and measure how long each takes to be
    replicated to `second`. Return the percentiles in ms, and the number that never arrived.
    """
    run, all_lags = f"{time.time_ns():x}", []
    with Phone("probe", first) as phone:
        for user in (f"lag{run}{number}" for number in range(count)):
            time.sleep(pause_s)
            is_registered = phone.try_register(user, timeout=_REPLICATION_TIMEOUT_S) == 200
            all_lags.append(_measure_user_replication_lag(phone, second, user) if is_registered else -1.0)
    lags = sorted(lag * 1e3 for lag in all_lags if lag >= 0)
    lost = count - len(lags)

    def quantile(fraction: float) -> float | None:
        return round(lags[min(len(lags) - 1, int(len(lags) * fraction))], 3) if lags else None

    return {"p50_ms": quantile(0.5), "p99_ms": quantile(0.99), "max_ms": quantile(1.0), "lost": lost}


# -- the run --------------------------------------------------------------------------------------


_MeasurementsByName = dict[str, Any]
REGISTERS_IN_FLIGHT = 128
WAIT_TIMEOUT_S = 30.0
PASS_THRESHOLDS = {
    "first_to_alone": 1.25,
    "second_to_first": 0.6,
    "idle_p50_ms": 1.0,
    "idle_p99_ms": 10.0,
    "busy_p99_ms": 50.0,
    "sync_s": 1.5,
    "donor_p99_ratio": 2.0,
}


def are_in_sync(first: ClusterNode, second: ClusterNode) -> bool:
    """Return True if both nodes report that they are synced and have the same checksum over their replicated data."""
    first_status, second_status = first.cluster_status(), second.cluster_status()
    return bool(
        first_status.get("synced")
        and second_status.get("synced")
        and first_status.get("digest") == second_status.get("digest")
    )


def wait_for_sync(first: ClusterNode, second: ClusterNode) -> None:
    """Wait until both nodes have the same replicated data; raise ServerFailed on timeout."""
    if not wait_until(lambda: are_in_sync(first, second), WAIT_TIMEOUT_S):
        raise ServerFailed(f"the nodes do not agree: {first.cluster_status()} {second.cluster_status()}")


# -- cost ------------------------------------------------------------------------------------------


def _measure_register_refresh_cpu(server: Server, args: argparse.Namespace) -> _MeasurementsByName:
    """Send REGISTER refreshes as fast as the server responds, and return the load generator's measurements."""
    return run_load_generator(server, "refresh", "-u", args.users, "-d", args.seconds, "-w", REGISTERS_IN_FLIGHT)


def _measure_replication_cpu_cost(
    first: ClusterNode, second: ClusterNode, args: argparse.Namespace
) -> _MeasurementsByName:
    """Send REGISTER load to the first node, and return its result together with the CPU time that
    replication costs the second node.
    """
    roles, cpu_before = first.cpu_seconds_by_role(), processes.tree_cpu_seconds(second.pid)
    result = _measure_register_refresh_cpu(first, args)
    wait_for_sync(first, second)
    operations = result["done"] + args.users  # the generator fills the table first
    second_cpu_s = processes.tree_cpu_seconds(second.pid) - cpu_before
    result["second_us"] = second_cpu_s * 1e6 / operations
    result["first_roles_us"] = {
        role: round((cpu_s - roles.get(role, 0.0)) * 1e6 / operations, 2)
        for role, cpu_s in first.cpu_seconds_by_role().items()
    }
    return result


def _compare_standalone_and_pair(
    standalone: Sipherd, first: ClusterNode, second: ClusterNode, args: argparse.Namespace
) -> _MeasurementsByName:
    """Compare the CPU cost of REGISTERs on a standalone node and on a replicating pair of nodes.
    The measurements alternate, so that background noise affects both equally.
    """
    rows = [
        (_measure_register_refresh_cpu(standalone, args), _measure_replication_cpu_cost(first, second, args))
        for _ in range(args.rounds)
    ]
    standalone_us = statistics.median(row[0]["server_cpu_us"] for row in rows)
    first_us = statistics.median(row[1]["server_cpu_us"] for row in rows)
    second_us = statistics.median(row[1]["second_us"] for row in rows)
    return {
        "alone_us": round(standalone_us, 2),
        "first_us": round(first_us, 2),
        "second_us": round(second_us, 2),
        "first_to_alone": round(first_us / standalone_us, 3),
        "second_to_first": round(second_us / first_us, 3),
        "alone_per_second": round(statistics.median(row[0]["per_second"] for row in rows)),
        "pair_per_second": round(statistics.median(row[1]["per_second"] for row in rows)),
        "first_roles_us": rows[-1][1]["first_roles_us"],
    }


# -- lag -------------------------------------------------------------------------------------------


def _measure_lag_under_load(first: ClusterNode, second: ClusterNode, rate: float, users: int) -> _MeasurementsByName:
    """Measure how long a new registration takes to be replicated from `first` to `second`, while
    `first` also receives `rate` REGISTERs per second.
    """
    command = [str(compile_load_generator()), "refresh", "-t", f"{first.host}:{first.port}", "-p", str(first.pid)]
    command += ["-f", str(first_source_port_for_server(first)), "-u", str(users), "-d", "20", "-r", str(rate)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as generator:
        time.sleep(2)
        lags = _measure_replication_lag((first.host, first.port), (second.host, second.port))
        generator.terminate()
    return lags


# -- sync ------------------------------------------------------------------------------------------


def _measure_first_node_p99_latency(first: ClusterNode, seconds: float, args: argparse.Namespace) -> float:
    """Return the 99th percentile of the first node's REGISTER latency in ms under light load."""
    options = ("-u", 1_000, "-d", seconds, "-r", args.rate)
    return float(run_load_generator(first, "refresh", *options)["p99_ms"])


def _measure_full_sync(first: ClusterNode, second: ClusterNode, args: argparse.Namespace) -> _MeasurementsByName:
    """Measure how long the second node takes to copy all registrations: first when it is re-enabled
    under load, then when it starts empty.
    """
    second.ctl("clusterer_set_status", cluster_id=1, status=0)
    run_load_generator(first, "fill", "-u", args.phones, "-w", 256)
    quiet_p99_ms = _measure_first_node_p99_latency(first, 5, args)
    with _start_background_load(first, 5, args) as process:
        time.sleep(1)
        started_at = time.monotonic()
        second.ctl("clusterer_set_status", cluster_id=1, status=1)
        _wait_until_all_replicated(first, second, args.phones)
        busy_s = time.monotonic() - started_at
        output, _ = process.communicate(timeout=60)
    loaded_p99_ms = json.loads(output.splitlines()[-1])["p99_ms"]
    wait_for_sync(first, second)
    second.stop()
    empty_directory(second.runtime_dir)
    second.start()
    started_at = time.monotonic()
    _wait_until_all_replicated(first, second, args.phones)
    idle_s = time.monotonic() - started_at
    wait_for_sync(first, second)
    return {
        "sync_s": round(idle_s, 2),
        "sync_under_load_s": round(busy_s, 2),
        "donor_p99_ms": [quiet_p99_ms, loaded_p99_ms],
        "donor_p99_ratio": round(loaded_p99_ms / quiet_p99_ms, 2),
    }


def _start_background_load(first: ClusterNode, seconds: float, args: argparse.Namespace) -> subprocess.Popen[str]:
    """Start a light background load on the first node."""
    command = [str(compile_load_generator()), "refresh", "-t", f"{first.host}:{first.port}", "-p", str(first.pid)]
    command += ["-f", str(first_source_port_for_server(first)), "-u", "1000", "-d", str(seconds)]
    return subprocess.Popen([*command, "-r", str(args.rate)], stdout=subprocess.PIPE, text=True)


def _wait_until_all_replicated(first: ClusterNode, second: ClusterNode, phones: int) -> None:
    """Wait until the second node has all phones."""
    if not wait_until(lambda: second.registered_user_count() >= phones, WAIT_TIMEOUT_S, 0.005):
        raise ServerFailed(f"incomplete replication: {first.cluster_status()} {second.cluster_status()}")


def main() -> int:
    parser = build_option_parser(
        __doc__, users=10_000, seconds=6.0, rounds=3, phones=100_000, rate=(2_000, "REGISTER rate during a sync")
    )
    parser.add_argument("--only", choices=("cost", "lag", "sync"), help="run only this part")
    args = parser.parse_args()
    parts = (args.only,) if args.only else ("cost", "lag", "sync")
    results: _MeasurementsByName = {}
    with tempfile.TemporaryDirectory(prefix="replication-") as directory:
        first, second = make_cluster_pair(Path(directory), args.phones + 2 * args.users)
        sipherd = Sipherd(Path(directory), capacity=2 * args.users)
        with sipherd, first, second:
            wait_for_sync(first, second)
            if "cost" in parts:
                results |= _compare_standalone_and_pair(sipherd, first, second, args)
            if "lag" in parts:
                rate = results.get("pair_per_second", 10_000) / 2
                idle_lags = _measure_replication_lag(
                    (first.host, first.port), (second.host, second.port), _IDLE_PAUSE_S
                )
                busy_lags = _measure_lag_under_load(first, second, rate, args.users)
                results |= {f"idle_{name}": value for name, value in idle_lags.items()}
                results |= {f"busy_{name}": value for name, value in busy_lags.items()}
            if "sync" in parts:
                results |= _measure_full_sync(first, second, args)
    missed = [name for name, threshold in PASS_THRESHOLDS.items() if name in results and results[name] > threshold]
    lost = sum(results.get(f"{part}_lost", 0) for part in ("idle", "busy"))
    print(json.dumps({**results, "bars": PASS_THRESHOLDS, "missed": missed, "lost": lost}))
    return 1 if missed or lost else 0


if __name__ == "__main__":
    sys.exit(main())
