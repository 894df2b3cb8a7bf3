"""Cuts the power of the active node while calls of phones on connections time out or are rejected.

    python -m loadtests.reliability.silence.ringing [--transport tls] [--reconnect 4]

The phones reconnect only some seconds after the failover. None may ring on, and each caller must get its final
response. It requires root, keepalived and rtpengine.

Exit status: 1 if a check fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import closing
from pathlib import Path
from typing import Final

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.links import StreamLink
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.violations import Kind, Violation
from loadtests.reliability.silence.deployment import LongCalls, add_deployment_options, deploy
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_FAULT_AFTER_S: Final = 28.0
_OFFSETS_S: Final = [step / 2 for step in range(-1, 12)]  # from the fault until a call times out or is rejected
_DIAL_DELAY_S: Final = 0.3
_OBSERVATION_S: Final = 20.0


def _reject_after(traffic: LongCalls, seconds: float) -> None:
    traffic.start_call(["outgoing busy"]).ring_s = seconds


def _run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    StreamLink.reconnect_delay_s = args.reconnect
    with (
        deploy(args, directory / "pair", "local") as pair,
        closing(UserAgentEventLoop(args.seed, 0, args.transport, LongCalls)) as parties,
    ):
        parties.run_during(lambda: pair.start(10 * len(_OFFSETS_S)))
        traffic, call_later = parties.traffic, parties.scheduler.call_later
        for offset_s in _OFFSETS_S:
            ends_after_s = _FAULT_AFTER_S + offset_s - _DIAL_DELAY_S
            call_later(ends_after_s - audit.RING_TIMEOUT_S, traffic.start_call, ["unanswered"])
            call_later(ends_after_s - 10, _reject_after, traffic, 10)
        parties.run_until(lambda: False, _FAULT_AFTER_S)
        parties.run_during(pair.cut_power)
        parties.run_until(lambda: False, _OBSERVATION_S)
        has_bug = any(node.count_tracebacks() for node in pair.nodes)
    ringing = [each for each in audit.audit_traffic(traffic, []).violations if each.kind is Kind.LEFT_RINGING]
    waiting = [call for call in traffic.calls.values() if not (call.caller and call.caller.invite_final_status)]
    parties.print_traces([*ringing[:2], *(Violation("no final response", call) for call in waiting[:2])])
    report = {"calls": len(traffic.calls), "left_ringing": len(ringing), "without_final_response": len(waiting)}
    return report, not (ringing or waiting or has_bug)


def main() -> int:
    parser = build_option_parser(
        __doc__, transport=("tcp", "tcp, tls or wss"), reconnect=(4.0, "seconds until a phone reconnects"), seed=1
    )
    add_deployment_options(parser)
    return run_load_test_and_print_report(_run, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
