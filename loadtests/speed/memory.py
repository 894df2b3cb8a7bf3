"""Measure the memory used per registered phone.

    python -m loadtests.speed.memory [--phones 100000] [--server sipherd|kamailio]

Compares the proportional set size of the whole process tree (shared pages count once) before and
after registration, without and with a 57-character +sip.instance in the Contact. Also reports the
size of the table file, which is the size of a full table.

Exit status: 1 if a phone without +sip.instance takes more than 600 bytes.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from loadtests.machine import processes
from loadtests.nodes.servers import Kamailio, Server, Sipherd
from loadtests.phones.load_generator import run_load_generator
from loadtests.results.command import build_option_parser

_MAX_BYTES_PER_PHONE = 600.0


def _measure_registration_memory(args: argparse.Namespace, directory: Path, *extra: str) -> dict[str, Any]:
    """Register the phones on a new server and return its memory before and after."""
    directory.mkdir()
    server: Server
    server = Kamailio(directory) if args.server == "kamailio" else Sipherd(directory, capacity=args.phones)
    with server:
        # warm up, to exclude the fixed cost of serving
        run_load_generator(server, "options", "-d", 1.0, "-w", 128)
        pss_before = processes.pss_bytes(server.pid)
        run_load_generator(server, "fill", "-u", args.phones, "-w", 256, *extra)
        time.sleep(6)  # Kamailio keeps a finished transaction for 5 s
        pss_after = processes.pss_bytes(server.pid)
        files = sum(file.stat().st_size for file in directory.rglob("location*") if file.is_file())
    return {
        "before": pss_before,
        "after": pss_after,
        "bytes_per_phone": round((pss_after - pss_before) / args.phones, 1),
        "table_file_bytes_per_phone": round(files / args.phones, 1),
    }


def main() -> int:
    parser = build_option_parser(__doc__, phones=100_000)
    parser.add_argument("--server", choices=("sipherd", "kamailio"), default="sipherd")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="memory-") as directory:
        plain = _measure_registration_memory(args, Path(directory) / "plain")
        instance = _measure_registration_memory(args, Path(directory) / "instance", "-i")
    print(
        json.dumps(
            {
                "server": args.server,
                "phones": args.phones,
                "bar": _MAX_BYTES_PER_PHONE,
                "plain": plain,
                "with_instance": instance,
            }
        )
    )
    return 0 if plain["bytes_per_phone"] <= _MAX_BYTES_PER_PHONE or args.server != "sipherd" else 1


if __name__ == "__main__":
    sys.exit(main())
