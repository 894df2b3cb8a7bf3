"""What a simulated clusterer has instead of its probes' sockets and its connection to the witness."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from ipaddress import ip_address
from math import ceil
from typing import Any

from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, WitnessRequest, WitnessResponse
from workers.clusterer.lease.witness import _TIMEOUT_S
from workers.system.clocks import monotonic_ms


class SimulatedProbe:
    """A probe whose result is known at once. `exchange` returns None unless the response gets through."""

    def __init__(self, exchange: Callable[[], float | None]) -> None:
        self._exchange = exchange
        self._responses: list[int] = []

    def send(self, now: int) -> None:
        if self._exchange() is not None:
            self._responses.append(now)

    def collect(self) -> list[int]:
        responses, self._responses = self._responses, []
        return responses

    def close(self) -> None:
        pass


class SimulatedUdpSocket:
    """The socket of a real `StunProbe`, whose datagrams go to the peer's workers."""

    def __init__(self, node: Any) -> None:
        self._node = node
        node.probe_responses.clear()

    def sendto(self, data: bytes, _flags: int, _destination: object) -> None:
        self._node.send_address_probe(data)

    def recvfrom(self, size: int) -> tuple[bytes, tuple[str, int]]:
        if not self._node.probe_responses:
            raise BlockingIOError
        data, source = self._node.probe_responses.popleft()
        return data[:size], source


class SimulatedWitness:
    """The server with the leases' keys. It behaves like the script in workers/clusterer/lease/witness.py."""

    def __init__(self) -> None:
        self.is_running = True
        self.keys: dict[str, tuple[int, int]] = {}  # the value and its expiry

    def execute(self, key: str, request: WitnessRequest, node: int, now: int) -> WitnessResponse:
        self.keys = {name: entry for name, entry in self.keys.items() if entry[1] > now}
        owner = self.keys.get(key, (node, 0))[0]
        if request == WitnessRequest.HOLD and owner == node:
            self.keys[key] = node, now + WITNESS_KEY_TTL_MS
        elif request == WitnessRequest.RELEASE and owner == node:
            self.keys.pop(key, None)
        owner, expires_at = self.keys.get(key, (0, now))
        return WitnessResponse(now, owner, ceil(expires_at - now))


class SimulatedWitnessClient:
    """A `WitnessClient` without a thread. `exchange` returns a request's round-trip time, or None if it is lost."""

    def __init__(self, machine: Any, node: int, exchange: Callable[[], float | None]) -> None:
        self._machine, self._node, self._exchange = machine, node, exchange
        self._waiting_requests: dict[str, WitnessRequest] = {}
        self._responses: dict[str, WitnessResponse] = {}
        self._is_busy = False
        self._server, self._pid = machine.node, machine.pid
        self.error = ""
        self.address = ip_address("203.0.113.50")

    def send(self, requests: Mapping[str, WitnessRequest]) -> None:
        self._waiting_requests = dict(requests)
        if not self._is_busy:
            self._send_waiting_requests()

    def take_response(self, key: str) -> WitnessResponse | None:
        return self._responses.pop(key, None)

    def close(self) -> None:
        pass

    def _send_waiting_requests(self) -> None:
        requests, self._waiting_requests = self._waiting_requests, {}
        self._is_busy = False
        if not requests or self._pid not in self._server.pids.values() or (delay_s := self._exchange()) is None:
            return
        if self._machine.witness.is_running:
            self._is_busy = True
            self._machine.scheduler.call_later(delay_s / 2, self._execute, requests, monotonic_ms(), delay_s)

    def _execute(self, requests: dict[str, WitnessRequest], sent_at: int, delay_s: float) -> None:
        execute = partial(self._machine.witness.execute, node=self._node, now=monotonic_ms())
        responses = {key: execute(key, request)._replace(sent_at=sent_at) for key, request in requests.items()}
        if delay_s > _TIMEOUT_S:
            self._machine.scheduler.call_later(max(_TIMEOUT_S - delay_s / 2, 0), self._send_waiting_requests)
        else:
            self._machine.scheduler.call_later(delay_s / 2, self._on_responses, responses)

    def _on_responses(self, responses: dict[str, WitnessResponse]) -> None:
        self._responses |= responses
        self._send_waiting_requests()
