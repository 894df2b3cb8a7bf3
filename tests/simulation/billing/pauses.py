"""Pauses of the node at any point of a call, and orderly restarts between its steps."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Final

from tests.simulation.billing.network import LATENCY_S, WorkerNetwork
from tests.simulation.billing.simulation import Scenario, Simulation

_MAX_PAUSE_S: Final = 2.0


class PausedSimulation(Simulation):
    """A simulation whose node stops for up to two seconds at a time, and keeps its sockets."""

    network: WorkerNetwork

    def __init__(self, scenario: Scenario, directory: Path, is_tracing: bool = False) -> None:
        super().__init__(scenario, directory, is_tracing)
        self._choices = random.Random(f"pauses {scenario.seed}")

    def wait(self, seconds: float) -> None:
        """Let the node run for this long. It may pause among a step's first messages, or at any later time."""
        if self._choices.random() < 0.4:
            delay_s = self._choices.uniform(0, self._choices.choice((6 * LATENCY_S, seconds / 2)))
            pause_s = self._choices.uniform(0, _MAX_PAUSE_S)
            self.network.scheduler.call_later(delay_s, self.network.pause, pause_s)
            seconds += pause_s
        super().wait(seconds)

    def _interrupt(self) -> None:
        super()._interrupt()
        if self._choices.random() < 0.4:
            scheduler = self.network.scheduler
            scheduler.run_until(int(scheduler.now) + 1.5)  # a stopping server waits for the responses to its pings
            self.network.pause(self._choices.uniform(0, _MAX_PAUSE_S))
            scheduler.call_at(self.network.paused_until, self._restart)
            scheduler.run_until(self.network.paused_until + 0.1)

    def _restart(self) -> None:
        self.network.trace("* the node restarts")
        self.node.set_time(self.network.scheduler.now)
        self.node.restart()
        self.network.flush()
