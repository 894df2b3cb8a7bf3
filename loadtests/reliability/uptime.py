"""Runs the two nodes of docs/provider.md for a long time, with faults and a policy that makes reference cycles.

    python -m loadtests.reliability.uptime [--minutes 120] [--rate 4] [--interval 180] [--faults move,workers]

The calls, faults and checks are those of `loadtests.reliability.ledger --keepalived --witness` (requires root). Each
call also awaits a task, and is signed with STIR/SHAKEN. Every `--interval` seconds the next of the faults is injected,
and node 2 is reloaded. Node 1 serves between the faults, and its processes must grow old: it is reloaded only once, and
a fault that replaces processes hits node 2, to which the virtual IP is moved first.

The report has each role's private memory in MiB and its descriptors: after the first interval, after three quarters of
the time and at the end. Every call has new phones, and the workers' bounded caches of addresses and recent calls fill
during the first 18,000 calls. The timekeeper's duplicate filters grow by 10 MiB in the first 35,000 calls, in steps of
up to 2.5 MiB, and then by 30 bytes per call until they hold 20,000 failed calls. A shorter run can therefore look like
a leak. Each phone has its own port, which limits a run to about 50,000 calls.

Use an otherwise idle machine. If the simulated phones stall just as a call's audio begins, that counts as silence. The
trace of a failed call shows such stalls.

Exit status: 1 if a check fails, or if a process of node 1 was replaced, has grown by 4 MiB in the last quarter, or
ends with more descriptors than it ever had in the first half.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from contextlib import ExitStack
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.machine.shaken_pki import CertificateRepository, issue_ca_certificate, issue_signer_certificate
from loadtests.nodes.tutorial import insert_before_routing
from loadtests.reliability.ledger.__main__ import inject_fault, run_calls
from loadtests.reliability.ledger.pair import ActiveStandbyPair
from loadtests.reliability.ledger.traffic import PHONES_IP
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.results.resource_samples import MEGABYTE, ResourceSample, take_sample
from workers.system.priority import PRIORITY_BOOST_NICE_STEPS

_DEFAULT_FAULTS: Final = (
    "kill,relay-crash,workers,split,restart,pause,reload,relay-cut,drain,isolate,spool,relay-restart"
)
_FAULTS_THAT_REPLACE_PROCESSES: Final = ("kill", "workers", "restart", "reload", "drain")
_FAULT_S: Final = 8.0
_LONGEST_ROUND_S: Final = 60  # a fault with its moves, which a shorter interval does not cut short
_MAX_GROWTH_MB: Final = 4
# A server raises its priority while it starts. Node 2 would then take the cores from node 1 and from the phones for a
# second, which it could not do on a machine of its own.
_RESTARTED_NODE_NICENESS: Final = PRIORITY_BOOST_NICE_STEPS + 5
_STATISTICS: Final = ("sipherd:restarts", "sipherd:reloads", "sipherd:stir_signed")
# The saved exception ties the handler's frame, which lives as long as the call rings, into a cycle.
_HANDLER_LINES: Final = """\
    dialled = await ported_number(dialled)
    if request.gateway:
        await request.verify_caller()
    request.attest("A" if caller else "C")
    document = minidom.parseString("<call>" + "<leg/>" * 50 + "</call>")
    json.dumps({"number": dialled}, indent=2)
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
        self.nodes[1].niceness = _RESTARTED_NODE_NICENESS
        self._cleanup = ExitStack()
        with network.enter_namespace(PHONES_NAMESPACE):  # the phones' SIP ports count up through the usual range
            Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("1024 9999")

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
            text = insert_before_routing(policy.read_text(), _HANDLER_LINES)
            policy.write_text(text + _DEFINITIONS)

    def close(self) -> None:
        super().close()
        self._cleanup.close()


def _make_active(pair: ActiveStandbyPair, index: int) -> None:
    if pair.active_node is not pair.nodes[index]:
        inject_fault(pair, "move", _FAULT_S)


def _age(pair: ActiveStandbyPair, args: argparse.Namespace, samples: list[list[ResourceSample]]) -> None:
    """Inject a fault, reload and take a sample of each node, once per interval."""
    started_at, faults = time.monotonic(), cycle(args.faults.split(","))
    for number in range(1, max(2, round(60 * args.minutes / args.interval)) + 1):
        fault = next(faults)
        _make_active(pair, fault in _FAULTS_THAT_REPLACE_PROCESSES)
        inject_fault(pair, fault, _FAULT_S)
        _make_active(pair, 0)
        for node in pair.nodes if number == 1 else pair.nodes[1:]:
            os.kill(node.pid, signal.SIGHUP)
        inject_fault(pair, "calm", max(_FAULT_S, started_at + number * args.interval - time.monotonic()))
        for node, series in zip(pair.nodes, samples, strict=True):
            series.append(take_sample(node, time.monotonic() - started_at, _STATISTICS))
            print(node.node_number, series[-1], file=sys.stderr, flush=True)
        assert samples[0][-1].metrics["sipherd:reloads"] == 1, pair.nodes[0].log


def _list_by_role(values: list[dict[str, int]]) -> dict[str, list[int]]:
    """Return the series of each role's largest value. Workers get new numbers in a reload."""
    return {
        role.removeprefix("sipherd: "): [
            max((value for title, value in sample.items() if title.startswith(role)), default=0) for sample in values
        ]
        for role in sorted({title.rstrip(" 0123456789") for title in values[-1]})
    }


def _summarize(series: list[ResourceSample]) -> LoadTestJsonReport:
    """Return a node's memory and descriptors at three moments, and the roles that have grown."""
    memory = _list_by_role([sample.memory_by_process for sample in series])
    descriptors = _list_by_role([sample.open_fds_by_process for sample in series])
    settled = len(series) * 3 // 4 - 1
    return {
        "restarts": series[-1].metrics["sipherd:restarts"],
        "memory_mb": {role: [round(x[i] / MEGABYTE, 1) for i in (0, settled, -1)] for role, x in memory.items()},
        "descriptors": {role: [x[i] for i in (0, settled, -1)] for role, x in descriptors.items()},
        "grown": [
            role
            for role, sizes in memory.items()
            if sizes[-1] - sizes[settled] >= _MAX_GROWTH_MB * MEGABYTE
            or descriptors[role][-1] > max(descriptors[role][: len(series) // 2])
        ],
    }


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the test and return the report and whether it passed."""
    samples: list[list[ResourceSample]] = [[], []]
    args.keepalived, args.witness, args.first = True, True, None
    age = partial(_age, args=args, samples=samples)
    longest_s = 60 * args.minutes * max(1, _LONGEST_ROUND_S / args.interval)
    report, has_passed = run_calls(args, directory, age, longest_s, _ExtendedPair)
    old, young = map(_summarize, samples)
    return {**report, "node 1": old, "node 2": young}, has_passed and not old["grown"] and not old["restarts"]


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        minutes=120.0,
        rate=(4.0, "calls per second"),
        interval=(180.0, "seconds from one fault to the next"),
        faults=(_DEFAULT_FAULTS, "the faults, which are repeated in this order; `calm` for none"),
        relays="shared",
        seed=1,
    )
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
