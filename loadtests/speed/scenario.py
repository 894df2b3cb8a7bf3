"""Run one Locust scenario against a new server, with a result table and a chart.

    python -m loadtests.speed.scenario steady|storm|calls|failover [--users 300] [--seconds 60]

`failover` uses two nodes. The first is killed with SIGKILL after a third of the time and restarted
after two thirds, and its phones fail over to the second. Locust prints the progress and the table.
The exit status is 1 if an operation failed.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import PROJECT_ROOT, Sipherd
from loadtests.results.command import build_option_parser
from loadtests.speed.replication import wait_for_sync

LOCATION_CAPACITY = 50_000
_LOCUST_CLASS_BY_SCENARIO = {
    "steady": "SteadyRegistrar",
    "storm": "RegistrationStormPhone",
    "calls": "PhoneMakingMixedCalls",
    "failover": "PhoneWithBackupServer",
}


@contextmanager
def run_scenario_servers(scenario: str, directory: Path) -> Iterator[list[Sipherd]]:
    """Run the scenario's servers: a single one, or a replicating pair."""
    if scenario != "failover":
        with Sipherd(directory, capacity=LOCATION_CAPACITY) as server:
            yield [server]
        return
    pair = make_cluster_pair(directory, LOCATION_CAPACITY)
    with pair[0], pair[1]:
        wait_for_sync(*pair)
        yield list(pair)


def _start_locust(args: argparse.Namespace, nodes: list[Sipherd]) -> subprocess.Popen[bytes]:
    """Start Locust with the simulated phones in a separate process."""
    arguments = [
        *("-f", PROJECT_ROOT / "loadtests" / "locustfile.py", "--headless"),
        *("-u", args.users, "-r", max(1, args.users // 5), "-t", f"{args.seconds}s"),
        *("--host", f"sip://{nodes[0].host}:{nodes[0].port}", "--sip-domain", nodes[0].domain),
        *(("--picture", args.picture) if args.picture else ()),
    ]
    if len(nodes) > 1:
        arguments += ["--sip-second", f"sip://{nodes[1].host}:{nodes[1].port}"]
    return subprocess.Popen(
        [sys.executable, "-m", "locust", *map(str, arguments), _LOCUST_CLASS_BY_SCENARIO[args.scenario]],
        cwd=PROJECT_ROOT,
        env={**os.environ, "PYTHONPATH": str(PROJECT_ROOT)},
    )


def main() -> int:
    parser = build_option_parser(__doc__, users=300, seconds=60)
    parser.add_argument("scenario", choices=_LOCUST_CLASS_BY_SCENARIO)
    parser.add_argument("--picture", type=Path, help="PNG file for a chart of rate, latency and failures")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="scenario-") as directory,
        run_scenario_servers(args.scenario, Path(directory)) as nodes,
        _start_locust(args, nodes) as locust,
    ):
        if len(nodes) > 1:
            time.sleep(args.seconds / 3)
            print(f"{nodes[0].host} is killed", file=sys.stderr, flush=True)
            nodes[0].kill_all_processes()
            time.sleep(args.seconds / 3)
            nodes[0].start()
            print(f"{nodes[0].host} is back", file=sys.stderr, flush=True)
        return 1 if locust.wait() else 0


if __name__ == "__main__":
    sys.exit(main())
