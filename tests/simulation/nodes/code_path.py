"""Unplugs the active node and its relay during a call, and follows that code path of ARCHITECTURE.md.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.code_path
"""

from __future__ import annotations

import sys
from functools import partial

from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_unplugged
from tests.support.code_paths import FAILOVER_PATH, assert_path_is_followed


class OneCallSimulation(UnpluggedSimulation):
    def _run_fault(self, name: str) -> None:
        traffic = self.network.traffic
        traffic._run_mid_call_actions = lambda call, caller: self.network.scheduler.call_later(
            15.0, traffic._hang_up, call, caller
        )
        traffic.start_call(["local"]).ring_s = 0.2
        self._wait(self.fault_after_s)
        assert_path_is_followed(FAILOVER_PATH, partial(self._wait_out, name))

    def _wait_out(self, fault: str) -> None:
        for seconds in self._start_fault(fault):
            self._wait(seconds)


def main() -> int:
    [(_, violations)] = run_unplugged(OneCallSimulation, 1, is_tracing=False)
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
