"""Measure the CPU time and the memory of `sipherd explain --replay` with the basic provider policy."""

from __future__ import annotations

import argparse
import json
import os
import random
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from loadtests.nodes.tutorial import add_anchoring, basic_provider_policy
from loadtests.nodes.warm_start import PreloadedServer
from workers.storage.setup import create_tables

MAX_CPU_S_PER_CDR = 120 / 100_000
SETTINGS = """
node = { domains = ["example.com"], runtime_dir = "var" }
listen.udp = ["127.0.0.1:PORT"]
workers.udp = 1
routing.script = "routing.py"
storage.urls = ["sqlite:///users.db"]
auth.enabled = true
dialog = { enabled = true, profiles = ["caller"] }
media.rtpengine = ["127.0.7.4:PORT"]
[gateways]
carriers.order = "listed"
carriers.members = { north.uri = "sip:127.0.7.1:PORT", south.uri = "sip:127.0.7.2:PORT" }
mobile.members.south.uri = "sip:127.0.7.2:PORT"
voicemail.members.box.uri = "sip:127.0.7.3:PORT"
"""


def write_set_up(directory: Path, users: list[str]) -> None:
    """Write the users, the basic provider policy, and a new policy that routes +4915 otherwise."""
    policy = add_anchoring(basic_provider_policy())
    (directory / "routing.py").write_text(policy)
    (directory / "new.py").write_text(policy.replace('"+4915", ', ""))
    create_tables(f"sqlite:///{directory}/users.db")
    with closing(sqlite3.connect(directory / "users.db")) as database, database:
        statement = "INSERT INTO subscriber (username, domain, ha1) VALUES (?, 'example.com', ?)"
        database.executemany(statement, [(user, "0" * 32) for user in users])


def write_cdrs(path: Path, users: list[str], count: int) -> int:
    """Write the CDRs of authenticated calls to random numbers, and return how many go to +4915."""
    generator, changed = random.Random(1), 0
    with path.open("w") as file:
        for serial in range(count):
            account, prefix = f"{generator.choice(users)}@example.com", generator.choice(["15", "17", "40", "69", "89"])
            changed += prefix == "15"
            uris = {"caller": f"sip:{account}", "callee": f"sip:+49{prefix}{generator.randrange(10**8)}@example.com"}
            fields = {"did": str(serial), "account": account, "source": "127.0.8.1:5060", "start": 1.8e9 + serial}
            print(json.dumps(fields | uris), file=file)
    return changed


def measure(server: PreloadedServer, users: list[str], count: int) -> float:
    """Replay `count` CDRs, check and print the result, and return the CPU seconds."""
    cdrs = server.directory / "cdr.jsonl"
    changed = write_cdrs(cdrs, users, count)
    command = [sys.executable, "-m", "sipherd", "explain", "-c", str(server.config_path), "--json"]
    command += ["--policy", str(server.directory / "new.py"), "--replay", str(cdrs)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        report, usage = json.load(process.stdout), os.wait4(process.pid, 0)[2]
    assert ([group["calls"] for group in report["differences"]], report["same"]) == ([changed], count - changed), report
    cpu_s = usage.ru_utime + usage.ru_stime
    print(f"{count:,} CDRs: {cpu_s:.1f} s of CPU time, at most {usage.ru_maxrss / 1024:.0f} MB", flush=True)
    return cpu_s


def main() -> int:
    """Replay a tenth of the CDRs and then all. Return 1 if that takes too long."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cdrs", type=int, default=100_000)
    parser.add_argument("--users", type=int, default=10_000)
    options = parser.parse_args()
    users = [f"+4930555{number:06}" for number in range(options.users)]
    with tempfile.TemporaryDirectory() as directory:
        write_set_up(Path(directory), users)
        server = PreloadedServer(Path(directory), SETTINGS).start()
        try:
            measure(server, users, options.cdrs // 10)
            return int(measure(server, users, options.cdrs) > options.cdrs * MAX_CPU_S_PER_CDR)
        finally:
            server.cleanup()


if __name__ == "__main__":
    sys.exit(main())
