"""Fails a link at each moment around a ring timeout or a caller's CANCEL. No callee may be left ringing.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.lost_cancel [--seeds 3] [--step 0.1] [--faults active-mute] [--trace]
"""

from __future__ import annotations

import sys
from itertools import product
from typing import Final

from loadtests.nodes.tutorial import edit_step
from loadtests.reliability.ledger.audit import RING_TIMEOUT_S
from tests.simulation.nodes.link_faults import LINK_FAULTS
from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_command

_FIRST_OFFSET_S, _LAST_OFFSET_S = -0.6, 2.4
_FAULTS: Final = [name for name, fault in LINK_FAULTS.items() if not (fault.is_outage or fault.needs_witness)]


class LostCancelSimulation(UnpluggedSimulation):
    """A run with one call for each way to stop ringing, and each offset of that from the fault."""

    fault_after_s = 27.0
    kinds = (("unanswered", RING_TIMEOUT_S), ("cancelled", 2.0), ("outgoing cancelled", 2.0))

    def _plan_calls(self) -> None:
        for (kind, ring_s), offset_s in product(self.kinds, self._list_offsets(_FIRST_OFFSET_S, _LAST_OFFSET_S)):
            self.network.scheduler.call_later(self.fault_after_s + offset_s - ring_s, self._dial, kind, ring_s)

    def _dial(self, kind: str, ring_s: float) -> None:
        self.network.traffic.start_call([kind]).ring_s = ring_s


class NoVoicemailSimulation(LostCancelSimulation):
    """A run in which the ring timeout ends the call."""

    kinds = (("rung out", RING_TIMEOUT_S),)

    def _build_policy(self) -> str:
        return edit_step(super()._build_policy(), "call_voicemail", (r'await request.relay_to\("voicemail"\)', "pass"))

    def _dial(self, kind: str, ring_s: float) -> None:
        self.network.traffic.start_call(["unanswered"]).scenario_name = kind


def main() -> int:
    return run_command(__doc__, [LostCancelSimulation, NoVoicemailSimulation], _FAULTS)


if __name__ == "__main__":
    sys.exit(main())
