"""A party sends BYE in an early dialog, and a gateway answers the same INVITE later. That must not give a free call.

    python -m tests.simulation.billing.early_byes [--all] [--trace]

A phone sends such a BYE if all copies of its 200 are lost (RFC 3261 §13.3.1.4). A fraudster sends it on purpose.
"""

from __future__ import annotations

import argparse
import gc
import sys
import tempfile
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger import audit, setup
from loadtests.reliability.ledger.agent import Leg
from tests.simulation.billing.ledger import TOLERANCE_S
from tests.simulation.billing.node import ALICE
from tests.simulation.billing.party import Party
from tests.simulation.billing.simulation import Scenario
from tests.simulation.billing.whole_nodes import WholeNodeSimulation
from tests.support.cluster.simulated_machine import Machine

_BYE_AFTER_S: Final = 34  # the policy calls voicemail after 25 s
_ANSWER_DELAYS_S: Final = (70, 200, 20)  # after the ended call's CDR; after the gateway's ring timeout; before both
_CDR_DELAY_S: Final = 700  # a node holds an uncertain CDR while its standby is down


class Case(NamedTuple):
    """One value of each dimension."""

    hiding: str
    answer_after_s: int
    is_standby_up: bool
    is_bye_from_caller: bool


class EarlyByeSimulation(WholeNodeSimulation):
    """A carrier calls Alice, who does not answer. Voicemail answers late, even after a CANCEL."""

    def __init__(self, machine: Machine, case: Case, directory: Path, is_tracing: bool) -> None:
        self._case = case
        super().__init__(machine, Scenario(0, "incoming", case.hiding, *[""] * 6), directory, is_tracing)

    def _on_incoming_call(self, party: Party, leg: Leg, _invite: ReceivedSipMessage) -> None:
        # Without its standby, a node calls voicemail only after the phone's 487.
        party.ignores_cancel = self._case.is_standby_up or not party.is_phone
        party.send_180_ringing(leg)
        if not party.is_phone:
            self.network.scheduler.call_later(self._case.answer_after_s, party.send_final_response, leg, 200)

    def run_calls(self) -> list[str]:
        """Place the call, and return its violations."""
        south = self.trunks[1]
        if not self._case.is_standby_up:
            self.network.nodes[1].kill()
            self.wait(10)
        self.register()
        call = south.dial(ALICE, south.site.server)
        self.wait(_BYE_AFTER_S)
        if self._case.is_bye_from_caller:
            south.feign_call(call)
        else:
            self.alice.send_request(self.alice.legs[0], "BYE", lambda *_: None)
        self.network.scheduler.run_until(self.network.scheduler.now + self._case.answer_after_s + 15)
        for leg in self.list_connected_legs():
            leg.agent.hang_up(leg)
        self.wait(_CDR_DELAY_S)
        return [*self._audit_voicemail()]

    def _audit_voicemail(self) -> Iterator[str]:
        """Yield the violations. The CDRs are added up, because a feigned answer and the late one each get their own."""
        active, box = self.network.nodes[0], self.trunks[2]
        (leg,) = box.legs
        cdrs = audit.read_cdrs([active.directory / setup.CDR_FILE])
        durations = [cdr["duration"] for cdr in cdrs if cdr["callee_tag"] == leg.local_tag]
        talk_s = leg.ended_at - leg.final_response_at
        if not durations or abs(sum(durations) - talk_s) > TOLERANCE_S:
            yield f"voicemail is connected for {talk_s:.1f} s, but its CDRs say {durations}"
        has_cancel = any(each.party is box and each.is_request("CANCEL") for each in self.network.deliveries)
        if self._case.answer_after_s == max(_ANSWER_DELAYS_S) and not has_cancel:
            yield "voicemail rings beyond its timeout"
        yield from (f"error logged: {error}" for error in active.errors)


def list_cases(is_complete: bool) -> list[Case]:
    """Return all combinations, or else two cases that differ in every dimension."""
    if not is_complete:
        return [Case("", 70, True, False), Case("b2bua", 200, False, True)]
    return [Case(*values) for values in product(("", "b2bua"), _ANSWER_DELAYS_S, (True, False), (False, True))]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--all", action="store_true", help="run all combinations")
    parser.add_argument("--trace", action="store_true", help="print the messages and CDRs")
    options, machine, has_failed = parser.parse_args(), Machine(), False
    gc.freeze()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory, machine.installed():
        for case in list_cases(options.all):
            if violations := EarlyByeSimulation(machine, case, Path(directory), options.trace).run():
                print(f"{case}: {'; '.join(violations)}", flush=True)
                has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
