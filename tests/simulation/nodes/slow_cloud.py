"""Moves the virtual IP in a cloud whose API needs seconds, during which the new node can neither send nor receive.

Audio must return together with SIP, and no call may go to a second carrier.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.slow_cloud [--seeds 3] [--step 0.004] [--trace]
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final
from unittest.mock import patch

from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import Violation
from tests.simulation.nodes.faults import SYNC_S, Steps
from tests.simulation.nodes.keepalived import start_keepalived
from tests.simulation.nodes.lease_cases import send_command
from tests.simulation.nodes.simulation import Scenario
from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_command
from tests.support.cluster.simulated_machine import Machine

_CLOUD_DELAY_S: Final = 8.0


def _to_carrier(kind: str) -> str:
    return "transfer to carrier" if kind == "transfer to phone" else kind


class SlowCloudSimulation(UnpluggedSimulation):
    """A run with an established call, and with calls and transfers to a carrier that begin just before the fault."""

    step_s = 0.25

    def __init__(self, scenario: Scenario, machine: Machine, directory: Path, is_tracing: bool = False) -> None:
        scenario = replace(scenario, router_probes=("ARP",), has_witness=bool(scenario.seed % 2))
        super().__init__(scenario, machine, directory, is_tracing)
        self.network.cloud_delay_s = _CLOUD_DELAY_S

    def _plan_calls(self) -> None:
        self.network.traffic._run_mid_call_actions = self._hang_up_unless_transferred
        self._start_call("local", ring_s=0.2)
        for offset_s in self._list_offsets(-2.0, 0):
            self.network.scheduler.call_later(self.fault_after_s + offset_s, self._start_call, "outgoing", 4.0)
        for offset_s in (*self._list_offsets(-2.0, 0), 0.2):
            self._plan_transfer(self.fault_after_s + offset_s)

    def _plan_transfer(self, delay_s: float) -> None:
        """Start a call that is transferred to a carrier after this time."""
        traffic = self.network.traffic
        plan_call = traffic.plan_call
        with patch.object(traffic, "plan_call", lambda kind, *a, **k: plan_call(_to_carrier(kind), *a, **k)):
            call = traffic.start_call(["transferred"])
        call.ring_s, call.talk_s = 0.2, 50.0
        call.transfer_target_call.ring_s = 4.0
        self.network.scheduler.call_later(delay_s, lambda: traffic._transfer(call, call.caller, *call.answered_legs))

    def _hang_up_unless_transferred(self, call: Call, caller: Leg) -> None:
        if call.transfer_target_call is None:
            self.network.traffic._hang_up(call, caller)

    def _start_call(self, kind: str, ring_s: float) -> None:
        call = self.network.traffic.start_call([kind])
        call.ring_s = ring_s
        call.talk_s = 50.0  # it ends after half of that

    def _start_fault(self, name: str) -> Steps:
        network, old, new = self.network, self.faults.active, self.faults.standby
        start_keepalived(network, 0.15)
        network.send_keepalives()
        yield 0.3
        began_at = network.scheduler.now
        if name == "power":
            self.faults.cut_replication(old)
            network.set_links(old, 0, 0)
        else:
            send_command(old, "hand_over")
        while network.routes != [new]:
            yield 0.05
        self.faults.media_recoveries.append((began_at, network.scheduler.now + 1.5))
        yield 25.0
        network.set_links(old, 1, 1)
        self.faults.active, self.faults.standby = new, old
        yield SYNC_S

    def _audit_pair(self) -> Iterator[Violation]:
        yield from super()._audit_pair()
        for call in self.calls.values():
            if len(roles := {leg.agent.role for leg in call.callees}) > 1:
                yield Violation(f"second carrier: {sorted(roles)} were called", call)


def main() -> int:
    return run_command(__doc__, [SlowCloudSimulation], ["power", "switchover"])


if __name__ == "__main__":
    sys.exit(main())
