"""Places the ledger's calls between phones while an operator works, and compares them with the CDRs."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import closing
from math import inf
from typing import Final

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD
from loadtests.reliability.ledger.driver import MAX_REPLICATION_LAG_S, MEDIA_RECOVERY_S
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.traffic import SUBSCRIBER_PREFIX, Call
from loadtests.reliability.ledger.violations import Excuse, Kind, excuse_unreplicated_change
from loadtests.results.command import LoadTestJsonReport

_SCENARIOS: Final = ["local", "cancelled"]  # the examples have no carriers
_USER_COUNT: Final = 4_000  # each call has two new ones
_CALM_S: Final = 10.0  # before and after the work
_DRAIN_TIMEOUT_S: Final = 220.0
_RETRANSMISSION_S: Final = 4.0  # T2
_CDR_ATTEMPTS: Final = 12
USERS_CSV: Final = "username,domain,password\n" + "".join(
    f"{SUBSCRIBER_PREFIX}{serial:05},{DOMAIN},{PASSWORD}\n" for serial in range(1, _USER_COUNT + 1)
)


class CallsDuringWork:
    """The calls of one part of the test."""

    def __init__(self, rate: float, has_audio: bool) -> None:
        self._interval_s = 1 / rate
        self._network = UserAgentEventLoop(1, 0.1 if has_audio else 0)
        self._is_dialling = True
        self.power_cut_times: list[float] = []
        self.outages: list[tuple[float, float]] = []  # the start and end of each time without any server

    def run(self, work: Callable[[], object], read_cdrs: Callable[[], str]) -> LoadTestJsonReport:
        """Place calls while `work` runs. Return a report, whose `problems` are empty if the ledger is clean."""
        with closing(self._network) as network:
            calls = network.traffic.calls.values()
            self._dial()
            network.run_until(lambda: False, _CALM_S)
            network.run_during(work)
            network.run_until(lambda: False, _CALM_S)
            self._is_dialling = False
            network.run_until(lambda: all(call.has_ended for call in calls), _DRAIN_TIMEOUT_S)
            for _ in range(_CDR_ATTEMPTS):
                network.run_until(lambda: False, _CALM_S)
                if not (verdict := self._audit(network.run_during(read_cdrs))).is_any_cdr_missing:
                    break
        network.print_traces(verdict.violations + verdict.excused)
        return {
            "calls": len(calls),
            "answered": sum(bool(call.answered_legs) for call in calls),
            "longest_silence_s": round(max(map(audit.measure_silence_s, calls)), 1),
            "excused": [*map(str, verdict.excused)],
            "problems": [*map(str, verdict.violations)],
        }

    def record_power_cut(self) -> None:
        """Note that the active node and its relay are lost now."""
        self.power_cut_times.append(time.monotonic())

    def _dial(self) -> None:
        if self._is_dialling:
            self._network.traffic.start_call(_SCENARIOS, topology_hiding_fraction=0)
            self._network.scheduler.call_later(self._interval_s, self._dial)

    def _was_unreplicated(self, call: Call) -> bool:
        messages = self._network.message_log_by_call[call]
        return any(abs(at - cut) <= MAX_REPLICATION_LAG_S for at, _ in messages for cut in self.power_cut_times)

    def _was_cancelled_in_outage(self, call: Call) -> bool:
        """Return True if no server ran at a call's CANCEL, and its next retransmission has stopped the ringing."""
        stopped_at = max((leg.final_response_at or inf for leg in call.callees), default=0.0)
        return any(
            start <= call.cancelled_at <= end and stopped_at <= end + _RETRANSMISSION_S for start, end in self.outages
        )

    def _audit(self, cdr_lines: str) -> audit.AuditResult:
        cdrs, excuse = [*map(json.loads, cdr_lines.splitlines())], excuse_unreplicated_change(self._was_unreplicated)
        no_server = Excuse("no server", frozenset({Kind.LEFT_RINGING}), self._was_cancelled_in_outage)
        recoveries = [(cut, cut + MEDIA_RECOVERY_S) for cut in self.power_cut_times]
        return audit.audit_traffic(self._network.traffic, cdrs, [excuse, no_server], recoveries)
