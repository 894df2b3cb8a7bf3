"""Reboots the switch while calls are being put on hold. The server must drop none of them.

A re-INVITE may fail only if the reboot outlasts its transaction.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.switch_reboot [--seeds 3] [--step 0.004] [--trace]
"""

from __future__ import annotations

import sys
from itertools import product
from typing import Final

from loadtests.phones.wire import TRANSACTION_TIMEOUT_S
from loadtests.reliability.ledger.violations import Excuse
from tests.simulation.nodes.faults import Steps
from tests.simulation.nodes.link_faults import LINK_FAULTS, reboot_switch, run_link_fault
from tests.simulation.nodes.mid_call import MidCallSimulation
from tests.simulation.nodes.unplugged import run_command

_REBOOT_S: Final = {"short": 12.0, "long": 45.0}
_LAG_S: Final = 0.3  # from the start of a link fault until the link fails
_EXCHANGE_S: Final = 0.025  # from a re-INVITE until its ACK has passed


class SwitchRebootSimulation(MidCallSimulation):
    """A run with a re-INVITE of either party at each moment just before the reboot, and during it."""

    step_s = 0.008

    @property
    def _reboot_s(self) -> float:
        return _REBOOT_S[self.scenario.faults[0]]

    def _plan_calls(self) -> None:
        self.network.traffic._run_mid_call_actions = lambda *_: None
        fault_at = self.network.scheduler.now + self.fault_after_s + _LAG_S
        offsets = [*self._list_offsets(-_EXCHANGE_S, 0), 1.0, self._reboot_s - 2]
        for action, offset_s in product(("caller holds", "callee holds"), offsets):
            self._start_call(action, fault_at + offset_s)

    def _start_fault(self, _name: str) -> Steps:
        def inject(network, node, _seconds) -> Steps:
            return reboot_switch(network, node, self._reboot_s)

        return run_link_fault(LINK_FAULTS["switch-reboot"]._replace(inject=inject), self.faults)

    def _list_excuses(self) -> list[Excuse]:
        return super()._list_excuses() if self._reboot_s > TRANSACTION_TIMEOUT_S else []


def main() -> int:
    return run_command(__doc__, [SwitchRebootSimulation], [*_REBOOT_S])


if __name__ == "__main__":
    sys.exit(main())
