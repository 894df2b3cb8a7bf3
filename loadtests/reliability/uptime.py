"""Runs the two nodes of docs/provider.md for a long time, with a policy that makes reference cycles.

    python -m loadtests.reliability.uptime [--minutes 60] [--rate 6] [--faults move,workers]

The calls and the checks are those of `loadtests.reliability.ledger` (requires root). Each call also awaits a task, and
is signed with STIR/SHAKEN. The standby is reloaded every five minutes. The active node is reloaded only once, so that
its workers grow old. The report has each role's private memory in MiB
at the start, after three quarters of the time and at the end. The ledger's `--faults` follow,
each for as long. Every call has new phones, and the workers' bounded caches of addresses and recent calls fill during
the first 18,000 calls. A shorter run therefore looks like a leak.

Exit status: 1 if a check fails, a process was replaced or one has grown by 4 MiB in the last quarter.
"""

from __future__ import annotations

import argparse
import gc
import os
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import NamespaceNetwork
from loadtests.machine.shaken_pki import CertificateRepository, issue_ca_certificate, issue_signer_certificate
from loadtests.reliability.ledger.__main__ import INJECTOR_BY_FAULT_NAME, run_load_test
from loadtests.reliability.ledger.pair import ActiveStandbyPair
from loadtests.reliability.ledger.setup import replace_patterns
from loadtests.reliability.ledger.traffic import PHONES_IP
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.results.resource_samples import MEGABYTE, ResourceSample, take_sample

_RELOAD_INTERVAL_S: Final = 300
_MAX_GROWTH_MB: Final = 4
_STATISTICS: Final = ("sipherd:restarts", "sipherd:reloads", "sipherd:stir_signed")
# The saved exception ties the handler's frame, which lives as long as the call rings, into a cycle.
_HANDLER_LINES: Final = """\
    number = await ported_number(number)
    if request.gateway:
        await request.verify_caller()
    request.attest("A" if user else "C")
    document = minidom.parseString("<call>" + "<leg/>" * 50 + "</call>")
    json.dumps({"number": number}, indent=2)
    try:
        int(document.documentElement.tagName)
    except ValueError as error:
        saved_error = error
"""
_DEFINITIONS: Final = """
import json
from xml.dom import minidom

class Rates:
    by_prefix = {str(prefix): [prefix] for prefix in range(10_000)}

@sipherd.task(timeout=5)
async def ported_number(number):
    return json.loads(json.dumps([number], indent=2))[0]
"""


class _ExtendedPair(ActiveStandbyPair):
    """The provider's pair with reference cycles, a task and STIR/SHAKEN."""

    def __init__(self, network: NamespaceNetwork, directory: Path, uses_keepalived: bool, relays: str) -> None:
        super().__init__(network, directory, uses_keepalived, relays)
        self._cleanup = ExitStack()

    def configure(self) -> None:
        super().configure()
        authority = issue_ca_certificate("Root")
        signer = issue_signer_certificate("1234", authority)
        url = self._cleanup.enter_context(CertificateRepository(host=PHONES_IP)).publish("/1234.pem", signer.chain_pem)
        for node in self.nodes:
            (node.directory / "ca.pem").write_bytes(authority.chain_pem)
            (node.directory / "shaken.key").write_bytes(signer.key_pem)
            with node.config_path.open("a") as config:
                config.write(f'[stir]\nkey = "shaken.key"\ncertificate_url = "{url}"\n')
                config.write(f'authorities = "ca.pem"\nrepositories = ["{PHONES_IP}"]\n')
            policy = node.directory / "routing.py"
            text = replace_patterns(policy.read_text(), (r"(?=    if number.startswith\(OURS\):)", _HANDLER_LINES))
            policy.write_text(text + _DEFINITIONS)

    def close(self) -> None:
        super().close()
        self._cleanup.close()


def _largest_memory_mb(sample: ResourceSample, role: str) -> float:
    """Return the memory of the largest process of a role. Workers get new numbers in a reload."""
    sizes = [size for title, size in sample.memory_by_process.items() if title.startswith(role)]
    return round(max(sizes, default=0) / MEGABYTE, 1)


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the test and return the report and whether it passed."""
    samples: dict[int, list[ResourceSample]] = {}

    def age(pair: ActiveStandbyPair, seconds: float) -> None:
        rounds = max(2, round(seconds / _RELOAD_INTERVAL_S))
        for number in range(1, rounds + 1):
            for node in pair.nodes if number == 1 else [pair.standby_node]:
                os.kill(node.pid, signal.SIGHUP)
            time.sleep(seconds / rounds)
            for node in pair.nodes:
                sample = take_sample(node, number * seconds / rounds, _STATISTICS)
                samples.setdefault(node.node_number, []).append(sample)
                print(node.node_number, sample.metrics, sample.memory_by_process, file=sys.stderr, flush=True)
                assert sample.metrics["sipherd:reloads"] == (1 if node is pair.active_node else number), node.log

    gc.disable()  # the ledger keeps every call, and a full collection would stop its phones for seconds
    INJECTOR_BY_FAULT_NAME["age"] = age
    args.faults, args.seconds, args.keepalived = f"age,{args.faults}".rstrip(","), 60 * args.minutes, False
    args.first = None
    report, has_passed = run_load_test(args, directory, _ExtendedPair)
    memory = {
        f"node {node} {title.removeprefix('sipherd: ')}": [
            _largest_memory_mb(series[index], title) for index in (0, len(series) * 3 // 4 - 1, -1)
        ]
        for node, series in samples.items()
        for title in sorted({title.rstrip(" 0123456789") for title in series[-1].memory_by_process})
    }
    restarts = sum(series[-1].metrics["sipherd:restarts"] for series in samples.values())
    is_flat = all(end - settled < _MAX_GROWTH_MB for _, settled, end in memory.values())
    return {**report, "restarts": restarts, "memory_mb": memory}, has_passed and is_flat and not restarts


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__, minutes=60.0, rate=(6.0, "calls per second"), faults="", relays="shared", seed=1
    )
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
