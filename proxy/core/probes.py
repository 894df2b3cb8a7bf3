"""Sends requests that nearly always get a prompt 200, such as repeated pings, without a client transaction."""

from __future__ import annotations

import cython

from proxy.core.context import WorkerContext
from proxy.limits.counters import RESPONSES_RECEIVED, STATEFUL_RESPONSES_RECEIVED
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.transaction.timers import TimerOwner

if not cython.compiled:
    from proxy.sip.grammar import find_text, slice_bytes, slice_equals

BRANCH_BYTES = 23  # of the branch of every request that this server originates
_OK_STATUS_LINE = b"SIP/2.0 200 "
_BRANCH_PARAMETER = b";branch="
_CHECKS_PER_T1 = 4


class Probe:
    """An OPTIONS request over UDP. Exactly one of the two handlers is called each time that it is sent."""

    def __init__(self, datagram: bytes, address: Address, listener: int) -> None:
        self.datagram, self.address, self.listener = datagram, address, listener
        self.sent_at = 0.0

    def on_final_status(self, status: int) -> None:
        """Handle the final response."""

    def on_no_response(self) -> None:
        """Handle the first retransmission timeout (T1). A subclass continues with a transaction of the same branch."""


class PendingProbes(TimerOwner):
    """One worker's probes that await a response. They share one timer, and none waits for longer than T1."""

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker
        self.probe_by_branch: dict[bytes, Probe] = {}
        self._has_timer = False

    def send(self, branch: bytes, probe: Probe) -> None:
        """Send a probe whose Via has this branch."""
        layer = self.worker.transaction_layer
        layer.send_stateless(probe.datagram, probe.address, probe.listener)
        self.probe_by_branch[branch], probe.sent_at = probe, self.worker.now
        if not self._has_timer:
            self._has_timer = True
            layer.timers.start(self.worker.now, layer.t1, self, 0)

    def may_match(self, data: bytes) -> bool:
        """Return True if a datagram is worth passing to `receive_unparsed`."""
        size = len(_OK_STATUS_LINE)
        return len(self.probe_by_branch) > 0 and len(data) > size and slice_equals(data, 0, size, _OK_STATUS_LINE)

    def receive_unparsed(self, data: bytes) -> bool:
        """Handle a 200 that has a probe's branch, which only the recipient knows. Return False for anything else."""
        start = find_text(data, _BRANCH_PARAMETER) + len(_BRANCH_PARAMETER) if self.may_match(data) else 0
        if start < len(_BRANCH_PARAMETER) or start + BRANCH_BYTES > len(data):
            return False
        if not self._finish(slice_bytes(data, start, start + BRANCH_BYTES), 200):
            return False
        self.worker.counters.add(RESPONSES_RECEIVED, 1)
        return True

    def receive(self, response: Message) -> bool:
        """Handle a response that matches no transaction. Return False if it matches no probe either."""
        if response.status < 200:
            return response.branch in self.probe_by_branch
        return self._finish(response.branch, response.status)

    def _finish(self, branch: bytes, status: int) -> bool:
        probe = self.probe_by_branch.pop(branch, None)
        if probe is not None:
            self.worker.counters.add(STATEFUL_RESPONSES_RECEIVED, 1)
            probe.on_final_status(status)
        return probe is not None

    def on_timer(self, timer: int, now: float) -> None:
        """Report the probes that have had no final response for T1."""
        layer = self.worker.transaction_layer
        self._has_timer = len(self.probe_by_branch) > 0
        if self._has_timer:
            layer.timers.start(now, layer.t1 / _CHECKS_PER_T1, self, 0)
        for branch, probe in list(self.probe_by_branch.items()):
            if probe.sent_at + layer.t1 <= now:
                del self.probe_by_branch[branch]
                probe.on_no_response()
