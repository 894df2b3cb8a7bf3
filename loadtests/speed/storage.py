"""Compare write-through REGISTERs per second with single-row commits on MariaDB.

    python -m loadtests.speed.storage [--seconds 8] [--phones 10000] [--window 800] [--bar 8]

Both are measured on the same server in the same run, with fsync on. Every 200 is sent after the
commit. --window is the number of REGISTERs in flight, and --bar the lowest acceptable ratio of the
two rates.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from sqlalchemy import text
from sqlalchemy.engine import make_url

from loadtests.databases.mariadb import MariaDb
from loadtests.machine.ports import find_free_port
from loadtests.machine.processes import tree_cpu_seconds
from loadtests.nodes.storage_node import StorageNode
from loadtests.phones.load_generator import compile_load_generator
from loadtests.results.command import build_option_parser
from workers.storage.database import make_engine
from workers.storage.setup import create_tables

_MIN_GROUP_COMMIT_SPEEDUP = 8.0


def _measure_single_commit_rate(url: str, seconds: float) -> float:
    """Return the rate of single-row transactions on one connection."""
    engine = make_engine(make_url(url))
    commit_count, deadline = 0, time.monotonic() + seconds
    statement = text("UPDATE location SET cseq = :cseq WHERE contact_id = 1")
    with engine.connect() as connection:
        connection.execute(text("INSERT INTO location (contact_id, contact, expires) VALUES (1, 'sip:x@y', 1)"))
        connection.commit()
        while time.monotonic() < deadline:
            connection.execute(statement, {"cseq": commit_count})
            connection.commit()
            commit_count += 1
        connection.execute(text("DELETE FROM location WHERE contact_id = 1"))
        connection.commit()
    engine.dispose()
    return commit_count / seconds


def _run_register_load(node: StorageNode, phones: int, window: int, seconds: float) -> dict[str, Any]:
    """Send REGISTER refreshes for `phones` phones, at most `window` at a time, and return the load
    generator's result.
    """
    assert node.process is not None
    command = [compile_load_generator(), "refresh", "-t", f"127.0.0.1:{node.port}", "-D", "example.com"]
    command += ["-p", node.process.pid, "-u", phones, "-d", seconds, "-w", window, "-f", find_free_port()]
    process = subprocess.run([str(word) for word in command], capture_output=True, check=False)
    return dict(json.loads(process.stdout))


def _measure_commit_throughput(directory: Path, server: MariaDb, args: argparse.Namespace) -> bool:
    """Compare the server's rate of write-through REGISTERs with the database's rate of single-row
    commits; return True if the required ratio is reached.
    """
    url = server.url("load")
    create_tables(url)
    single_rate = _measure_single_commit_rate(url, 3.0)
    node = _create_write_through_node(directory, url, args.phones)
    try:
        node.start()
        assert server.process is not None
        pids = {"storage process": node.storage_pid(), "MariaDB": server.process.pid}
        cpu_before = {name: tree_cpu_seconds(pid) for name, pid in pids.items()}
        result = _run_register_load(node, args.phones, args.window, args.seconds)
        cpu_used = {name: tree_cpu_seconds(pid) - cpu_before[name] for name, pid in pids.items()}
        rate = float(result["per_second"])
        single_rate_after = _measure_single_commit_rate(url, 3.0)
        rows = node.read_statistic("storage:rows_written") / max(1, node.read_statistic("storage:transactions"))
    finally:
        node.cleanup()
    best_rate, threshold = (max(single_rate, single_rate_after), args.bar)
    print(f"single-row commits/s   {single_rate:8.0f} before, {single_rate_after:.0f} after")
    print(f"REGISTERs/s            {rate:8.0f}")
    print(f"CPU time, sipherd {float(result['server_cpu_us']):7.1f} us per REGISTER")
    for name, seconds in cpu_used.items():  # includes the initial registration of all phones
        us_per_register = seconds * 1e6 / (result["done"] + args.phones)
        print(f"CPU time, {name:15} {us_per_register:5.1f} us per REGISTER")
    print(f"rows per transaction   {rows:8.1f}")
    print(f"ratio                  {rate / best_rate:8.2f}   (bar {threshold})")
    return rate >= threshold * best_rate


def _create_write_through_node(directory: Path, url: str, phones: int) -> StorageNode:
    """Create a server that writes each registration to the database at `url` before it responds.
    Its location table has room for `phones` phones.
    """
    node = StorageNode(directory, f'urls = ["{url}"]\nmode = "single-instance-sql-write-through"')
    node.config_path.write_text(
        node.config_path.read_text()
        .replace("capacity = 2000", f"capacity = {2 * phones}")
        .replace("receive_buffer = 1048576", "receive_buffer = 4194304")
        .replace("inbox_bytes = 262144", "inbox_bytes = 4194304")
    )
    return node


def main() -> int:
    """Run the benchmark; return 1 if it misses its threshold (`--bar`), otherwise 0."""
    parser = build_option_parser(__doc__, seconds=8.0, phones=10_000, window=800, bar=_MIN_GROUP_COMMIT_SPEEDUP)
    args = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="sipherd-storage-"))
    try:
        server = MariaDb(directory)
        try:
            server.start()
            return 0 if _measure_commit_throughput(directory, server, args) else 1
        finally:
            server.stop()
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
