"""The trace of a failed call shows when the simulated parties themselves did not run."""

from __future__ import annotations

import time
from contextlib import closing

from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.traffic import SimulatedTraffic
from loadtests.reliability.ledger.violations import Violation


class NoGateways(SimulatedTraffic):
    """Traffic without any party, so that no socket is opened."""

    def __init__(self, *_):
        self.agents = {}


def test_stall_is_printed_between_the_messages_of_the_call(capsys):
    with closing(UserAgentEventLoop(1, 0, traffic_class=NoGateways)) as parties:
        messages = parties.message_log_by_call[None]
        messages.append((time.monotonic(), "first message"))
        parties.scheduler.call_later(0.01, time.sleep, 0.3)
        parties.run_until(lambda: False, 0.1)
        messages.append((time.monotonic(), "last message"))
        parties.print_traces([Violation("silent")])
    _, first, stall, *_, last = capsys.readouterr().err.splitlines()
    assert first.endswith("first message")
    assert "all parties stall for" in stall
    assert last.endswith("last message")
