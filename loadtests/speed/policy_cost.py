"""Measure the per-message cost of the default policy script.

    python -m loadtests.speed.policy_cost

A proxy core without sockets handles the same requests twice: once with conf/routing.py, and once
with only the script's final action, without checks or a coroutine. The difference is the cost of
the policy.
"""

from __future__ import annotations

import gc
import sys
import tempfile
import time
from pathlib import Path

from loadtests.phones.scripted_phone import ScriptedPhone
from loadtests.results.command import build_option_parser
from proxy.api.public.operations import save_and_respond
from sipherd.testing.fake_worker import FakeWorker, address
from workers.policy.policy_script import load_policy

_MAX_POLICY_CPU_US = 2.5
_MESSAGES_PER_ROUND = 5_000
_ROUND_COUNT = 15
_DEFAULT_POLICY_PATH = Path(__file__).resolve().parents[2] / "conf" / "routing.py"


# Substitute for a finished coroutine; resuming it runs no Python code.
_FINISHED_COROUTINE_STUB = iter(())


class _PolicyBenchmark:
    """A worker that handles requests of one SIP method, either by running the default policy or, as
    a baseline, by doing directly what that policy would decide.
    """

    SIP_METHODS = ("OPTIONS", "REGISTER", "INVITE")

    def __init__(self, directory: Path, sip_method: str, with_policy: bool) -> None:
        self.sip_method = sip_method
        self.worker = FakeWorker(
            directory, load_policy(_DEFAULT_POLICY_PATH), transaction_capacity=10 * _MESSAGES_PER_ROUND
        )
        if not with_policy:
            self.worker.core.policy = self._route_without_policy_logic
        self.caller_phone = ScriptedPhone("alice", address("192.0.2.1:5060"))
        self.callee_phone = ScriptedPhone("bob", address("192.0.2.2:5060"))

    def _route_without_policy_logic(self, request):  # type: ignore[no-untyped-def]
        """Reply to, register or relay a request as the default policy would, but without its
        checks. This is the baseline for measuring the cost of the policy.
        """
        method = request.method
        if method == "OPTIONS":
            request.reply(200)
        elif method == "REGISTER":
            save_and_respond(request)
        else:
            request.record_route()
            request.relay(request.lookup())
        return _FINISHED_COROUTINE_STUB

    def build_request(self) -> bytes:
        """Build one request of the benchmarked method."""
        if self.sip_method == "OPTIONS":
            return self.caller_phone.request("OPTIONS", "sip:example.com")
        if self.sip_method == "REGISTER":
            return self.caller_phone.register(call_id="reg-alice")
        return self.caller_phone.request("INVITE", "sip:bob@example.com")

    def measure_us_per_message(self) -> float:
        """Run one round and return the CPU microseconds per message."""
        # re-register, because time passes between rounds
        self.worker.deliver(self.callee_phone.register(), self.callee_phone.at)
        data = [self.build_request() for _ in range(_MESSAGES_PER_ROUND)]
        receive, source = self.worker.core.receive, self.caller_phone.at
        started_at = time.process_time()
        for datagram in data:
            receive(datagram, source, 0)
        cpu_s = time.process_time() - started_at
        self.worker.layer.outbox.clear()
        self.worker.wait(400)
        return cpu_s / _MESSAGES_PER_ROUND * 1e6


def _measure_policy_cost(sip_method: str) -> tuple[float, float]:
    """Measure the CPU microseconds per request of one SIP method, without and with the default policy."""
    with tempfile.TemporaryDirectory() as directory:
        pair = []
        for with_policy in (False, True):
            path = Path(directory) / str(with_policy)
            path.mkdir()
            pair.append(_PolicyBenchmark(path, sip_method, with_policy))
        gc.disable()
        best = [float("inf"), float("inf")]
        for _ in range(_ROUND_COUNT):
            for index, benchmark in enumerate(pair):
                best[index] = min(best[index], benchmark.measure_us_per_message())
        gc.enable()
    return best[0], best[1]


def main() -> int:
    """Print a line per method and return 1 if the policy exceeds its budget."""
    build_option_parser(__doc__).parse_args()
    worst = 0.0
    print(f"{'request':10} {'without':>9} {'with':>9} {'policy':>9}   µs per message")
    for kind in _PolicyBenchmark.SIP_METHODS:
        baseline, with_policy = _measure_policy_cost(kind)
        policy_us = with_policy - baseline
        worst = max(worst, policy_us)
        print(f"{kind:10} {baseline:9.2f} {with_policy:9.2f} {policy_us:9.2f}")
    print(f"at most {worst:.2f} of {_MAX_POLICY_CPU_US} µs")
    return int(worst > _MAX_POLICY_CPU_US)


if __name__ == "__main__":
    sys.exit(main())
