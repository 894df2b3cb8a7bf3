"""Reloads the active node during, just before and long before each event of a call. No call may have two workers' jobs.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.reloads [--seeds 3] [--trace]
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from itertools import product
from typing import Final

from loadtests.reliability.ledger.setup import NODE_IPS
from loadtests.reliability.ledger.violations import Violation
from proxy.core.call_jobs import JobRunner
from tests.simulation.nodes.faults import Steps
from tests.simulation.nodes.mid_call import ACTIONS, MidCallSimulation
from tests.simulation.nodes.relay_faults import RELAY_FAULTS
from tests.simulation.nodes.unplugged import run_command

_LONG_S: Final = 36.0  # until a call's last transaction has ended
_OFFSETS_S: Final = (-0.03, -0.01, 0.01, 1.0, _LONG_S)  # of an event from the reload
_SAMPLE_INTERVAL_S: Final = 0.25
FAULTS: Final = ("plain", "during-move", "move-waits", "before-move")


class ReloadSimulation(MidCallSimulation):
    """A run with one call for each action and each offset of that action from the reload."""

    fault_after_s = _LONG_S
    _most_calls_with_two_workers = 0

    def _plan_calls(self) -> None:
        self.network.traffic._run_mid_call_actions = lambda *_: None
        reload_at = self.network.scheduler.now + self.fault_after_s
        for action, offset_s in product(ACTIONS, _OFFSETS_S):
            self._start_call(action, reload_at + offset_s)
        if self.scenario.faults == ("move-waits",):
            self.network.scheduler.call_at(reload_at + 1.5, self._stall_relay, True)

    def _stall_relay(self, is_stalled: bool) -> None:
        self.network.relays[NODE_IPS[self.faults.active.number]].is_stalled = is_stalled

    def _start_fault(self, name: str) -> Steps:
        restart_relay = RELAY_FAULTS["relay-restart"](self.faults)
        if name == "during-move":
            next(restart_relay)
            yield self.network.random.uniform(0, 0.7)
        elif name == "move-waits":
            yield 8.0
        self.faults.active.reload()
        yield from self._watch_jobs(4.0)
        self._stall_relay(False)
        yield from self._watch_jobs(_LONG_S)
        if name == "before-move":
            yield from restart_relay

    def _watch_jobs(self, seconds: float) -> Steps:
        for _ in range(int(seconds / _SAMPLE_INTERVAL_S)):
            yield _SAMPLE_INTERVAL_S
            workers = self.faults.active.list_running_workers().values()
            runners = [worker.worker_context.features[JobRunner] for worker in workers]
            counts = Counter(key for runner in runners for key in {job.key for job in runner.single_call_jobs})
            shared_count = sum(count > 1 for count in counts.values())
            self._most_calls_with_two_workers = max(self._most_calls_with_two_workers, shared_count)

    def _audit_pair(self) -> Iterator[Violation]:
        yield from super()._audit_pair()
        if self._most_calls_with_two_workers:
            yield Violation(f"two workers have jobs: for {self._most_calls_with_two_workers} calls")
        if self.faults.active.replaced_workers:
            yield Violation("the old workers have not exited")


def main() -> int:
    return run_command(__doc__, [ReloadSimulation], FAULTS)


if __name__ == "__main__":
    sys.exit(main())
