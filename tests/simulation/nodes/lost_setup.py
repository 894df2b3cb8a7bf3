"""Unplugs the active node just after it has forwarded INVITEs of which the standby has no record.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.lost_setup
"""

from __future__ import annotations

import json
import sys
from itertools import product
from typing import Final

from loadtests.reliability.ledger import audit
from tests.simulation.nodes.unplugged import FAULT_AFTER_S, UnpluggedSimulation, run_unplugged

_LAG_S: Final = 0.3  # from the start of a link fault until the link fails
_RING_S: Final = 3.0
_AUDIO_CHECK_S: Final = 2.5  # from the answer until a repeated offer has ended the silence
_CHECKED_S: Final = 9.0  # the ringing and the audio check; afterwards a party may put the call on hold


class LostSetupSimulation(UnpluggedSimulation):
    """A run with calls that begin at each moment around the fault, and in the seconds after it."""

    def _plan_calls(self) -> None:
        offsets = [-0.008 * index for index in range(8)] + [2.0, 3.0]
        for kind, offset_s in product(("mobile", "incoming"), offsets):
            dial_delay_s = 0.316 if kind == "incoming" else 0.308  # the phone registers first
            self.network.scheduler.call_later(FAULT_AFTER_S + _LAG_S + offset_s - dial_delay_s, self._dial, kind)
        for delay_s, is_up in ((0.1, False), (2 * _LAG_S, True)):  # the phones' bindings are replicated first
            self.network.scheduler.call_later(FAULT_AFTER_S + delay_s, setattr, self.network, "is_link_up", is_up)
        answered_at = self.network.scheduler.now + FAULT_AFTER_S + _LAG_S + _RING_S - 0.1
        self.faults.media_recoveries.append((answered_at, answered_at + _AUDIO_CHECK_S))

    def _dial(self, kind: str) -> None:
        call = self.network.traffic.start_call([kind])
        call.ring_s, call.talk_s = _RING_S, 15.0


def main() -> int:
    [(simulation, violations)] = run_unplugged(LostSetupSimulation, 1, is_tracing=True)
    calls, lines = [*simulation.calls.values()], simulation.network.lines or []
    later = [call for call in calls if call.began_at > min(each.began_at for each in calls) + 1]
    received = [(call, float(text.split()[0])) for call, text, _ in lines if "gets INVITE" in text]
    invites = [sum(each is call and at < call.began_at + _CHECKED_S for each, at in received) for call in later]
    print(json.dumps({"longest_silence_s": max(map(audit.measure_silence_s, calls)), "later_invites": invites}))
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
