"""Runs a dialler with a stolen password through each fault, and compares its cap with the carriers' bill.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.spending 0-19 [--faults kill reload] [--anycast] [--trace]
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from fractions import Fraction
from pathlib import Path
from typing import Final

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import DOMAIN
from loadtests.reliability.ledger.dialler import DIALLING_S, STOLEN_USERS, Dialler
from loadtests.reliability.ledger.traffic import PHONES_IP, STOLEN_CAP_CENTS
from loadtests.reliability.ledger.violations import Violation
from proxy.dialog.billing.rate import MICROS_PER_CENT
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.spending.alerts import list_alerts
from proxy.features.spending.totals import SPENDING_TABLE, list_total_keys
from tests.simulation.nodes.__main__ import TMPFS_DIR, parse_seeds, print_trace
from tests.simulation.nodes.faults import FAULTS, Steps
from tests.simulation.nodes.simulation import CALL_LEAD_S, Scenario, Simulation
from tests.support.cluster.simulated_machine import Machine
from tests.support.cluster.simulated_node import SimulatedNode

_FAULTS: Final = ("reload", *FAULTS)
_OTHER_CALLS: Final = ("outgoing", "transferred", "forwarded", "mobile after overflow")
_ACCOUNT: Final = f"{STOLEN_USERS[0]}@{DOMAIN}"
# No process dies and no message is lost in these, so no reservation may be left over.
_GENTLE_FAULTS: Final = frozenset({"reload", "move", "bounce", "reboot", "link", "flap", "pause"})
_LINK_CUTS: Final = frozenset({"link", "flap", "isolate", "unplug"})  # in which both anycast nodes act on every call


class DiallerSimulation(Simulation):
    """A run whose fault hits the dialler while it reserves, renews or reaches its cap."""

    def _run_fault(self, name: str) -> None:
        self.dialler = Dialler(self.network.traffic, STOLEN_USERS[0])
        self._wait(self.network.random.uniform(0, DIALLING_S * 2 / 3 - CALL_LEAD_S))
        started_at = self.network.scheduler.now
        super()._run_fault(name)
        self._splits = [*self.faults.split_brains]
        if self.scenario.is_anycast and name in _LINK_CUTS:
            self._splits.append((started_at, self.network.scheduler.now))
        while self.dialler.is_dialling:
            self._wait(1.0)

    def _start_fault(self, name: str) -> Steps:
        if name == "reload":
            self.faults.active.reload()
        else:
            yield from super()._start_fault(name)

    def _audit_pair(self) -> Iterator[Violation]:
        yield from super()._audit_pair()
        yield from self.dialler.find_overspending(self._splits)
        if (bill := sum(self.dialler.list_charges())) < STOLEN_CAP_CENTS / 2:
            yield Violation(f"cap unused: the carriers bill only {float(bill)} cents")
        alert_count = sum("spending alert" in line for node in self.network.nodes for line in node.warnings)
        if not 1 <= alert_count <= (2 if self._splits or self.scenario.is_anycast else 1):
            yield Violation(f"wrong alerts: {alert_count} were raised")
        for node in self.network.nodes:
            yield from self._audit_table(node)

    def _audit_table(self, node: SimulatedNode) -> Iterator[Violation]:
        self._machine.node = node
        worker = next(iter(node.list_running_workers().values())).worker_context
        table = worker.features[PolicyServices].tables[SPENDING_TABLE]
        if (alerts := [(each.account, each.source) for each in list_alerts(table)]) != [(_ACCOUNT, PHONES_IP)]:
            yield Violation(f"wrong alerts: node {node.number} lists {alerts}")
        keys = list_total_keys(_ACCOUNT.encode(), int(self._machine.time()))
        total = Fraction(sum(table.get(key, 0) for key in keys), MICROS_PER_CENT)
        cdrs = [cdr for cdr in audit.merge_cdrs(self.read_cdrs()) if cdr["billed_to"] == _ACCOUNT]
        cost = 100 * sum(Fraction(cdr.get("cost", 0)) for cdr in cdrs)
        is_too_high = total > cost and _GENTLE_FAULTS.issuperset(self.scenario.faults)
        if not self._splits and (total < cost or is_too_high):
            yield Violation(f"wrong total: {float(total)} cents on node {node.number}, but {float(cost)} in the CDRs")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", type=parse_seeds, nargs="+", help="a number or FIRST-LAST")
    parser.add_argument("--faults", nargs="+", choices=_FAULTS, default=_FAULTS, help="the seeds take them in turn")
    parser.add_argument("--anycast", action="store_true")
    parser.add_argument("--trace", action="store_true", help="print the failed calls' messages")
    options, machine = parser.parse_args(), Machine()
    totals: Counter[str] = Counter()
    with tempfile.TemporaryDirectory(dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None) as home, machine.installed():
        for seed in (seed for seeds in options.seeds for seed in seeds):
            fault = options.faults[seed % len(options.faults)]
            scenario = Scenario(seed, (fault,), options.anycast, 2, _OTHER_CALLS, router_probes=("TCP",))
            simulation = DiallerSimulation(scenario, machine, Path(home), options.trace)
            violations = simulation.run().violations
            if options.trace:
                print_trace(simulation, violations, False)
            print(*(f"{scenario}: {violation}\n" for violation in violations), sep="", end="", flush=True)
            totals.update(seeds=1, failed_seeds=int(bool(violations)), calls=len(simulation.calls))
    print(json.dumps(totals))
    return int(bool(totals["failed_seeds"]))


if __name__ == "__main__":
    sys.exit(main())
