"""Moves the virtual IP more often than a ping can time out. Dead calls must end, and no other call may.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.repeated_failovers [--seeds 3] [--trace]
"""

from __future__ import annotations

import sys
from typing import Final

from loadtests.reliability.ledger.audit import MAX_DEAD_CALL_S
from tests.simulation.nodes.faults import Steps
from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_command

_MOVE_INTERVAL_S: Final = 20.0
_DURATION_S: Final = MAX_DEAD_CALL_S + _MOVE_INTERVAL_S


class RepeatedFailoverSimulation(UnpluggedSimulation):
    """A run with dead calls, and with live ones that outlast all the failovers."""

    def _plan_calls(self) -> None:
        for kind in ("dead", "dead", "local", "outgoing"):
            call = self.network.traffic.start_call([kind])
            if kind != "dead":
                call.talk_s = _DURATION_S

    def _start_fault(self, name: str) -> Steps:
        for _ in range(int(_DURATION_S / _MOVE_INTERVAL_S)):
            yield from getattr(self.faults, name)()
            yield _MOVE_INTERVAL_S


def main() -> int:
    return run_command(__doc__, [RepeatedFailoverSimulation], ["move"])


if __name__ == "__main__":
    sys.exit(main())
