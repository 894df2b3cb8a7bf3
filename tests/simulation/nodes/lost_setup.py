"""Unplugs the active node just after it has forwarded INVITEs of which the standby has no record.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.lost_setup
"""

from __future__ import annotations

import json
import sys
import tempfile
from itertools import product
from pathlib import Path
from typing import Final

from loadtests.reliability.ledger import audit
from tests.simulation.nodes.__main__ import TMPFS_DIR
from tests.simulation.nodes.simulation import Scenario, Simulation
from tests.support.cluster.simulated_machine import Machine

_FAULT_AFTER_S: Final = 6.0
_LAG_S: Final = 0.3  # from the start of a link fault, when replication stops here, until the link fails
_CHECKED_S: Final = 9.0  # the ringing and the audio check; afterwards a party may put the call on hold


class LostSetupSimulation(Simulation):
    """A run with calls that begin at each moment around the fault, and in the seconds after it."""

    def _run_fault(self, name: str) -> None:
        offsets = [-0.008 * index for index in range(8)] + [2.0, 3.0]
        for kind, offset_s in product(("mobile", "incoming"), offsets):
            dial_delay_s = 0.316 if kind == "incoming" else 0.308  # the phone registers first
            self.network.scheduler.call_later(_FAULT_AFTER_S + _LAG_S + offset_s - dial_delay_s, self._dial, kind)
        self._wait(_FAULT_AFTER_S)
        self.network.is_link_up = False
        self.network.scheduler.call_later(2 * _LAG_S, setattr, self.network, "is_link_up", True)
        for seconds in self._start_fault(name):
            self._wait(seconds)

    def _dial(self, kind: str) -> None:
        call = self.network.traffic.start_call([kind])
        call.ring_s, call.talk_s = 3.0, 15.0


def main() -> int:
    machine = Machine()
    with tempfile.TemporaryDirectory(dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None) as home, machine.installed(2_048):
        scenario = Scenario(0, ("active-unplugged",), False, 2, router_probes=("TCP",), has_audio=True)
        simulation = LostSetupSimulation(scenario, machine, Path(home), True)
        simulation.run()
    calls, lines = [*simulation.calls.values()], simulation.network.lines or []
    later = [call for call in calls if call.began_at > min(each.began_at for each in calls) + 1]
    received = [(call, float(text.split()[0])) for call, text, _ in lines if "gets INVITE" in text]
    invites = [sum(each is call and at < call.began_at + _CHECKED_S for each, at in received) for call in later]
    print(json.dumps({"longest_silence_s": max(map(audit.measure_silence_s, calls)), "later_invites": invites}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
