"""What a simulated clusterer has instead of its probes' sockets and its connection to the witness."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import ceil
from typing import Any

from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, WitnessRequest, WitnessResponse
from workers.system.clocks import monotonic_ms


class SimulatedProbe:
    """A probe whose result is known at once. `exchange` returns True if the request and its response get through."""

    def __init__(self, exchange: Callable[[], bool]) -> None:
        self._exchange = exchange
        self._responses: list[int] = []

    def send(self, now: int) -> None:
        if self._exchange():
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
        owner, challenge = self.keys.get(key, (node, 0))[0], f"{key}:challenge"
        if request == WitnessRequest.HOLD and owner == node:
            self.keys[key] = node, now + WITNESS_KEY_TTL_MS
        elif request == WitnessRequest.RELEASE and owner == node:
            self.keys.pop(key, None)
        elif request == WitnessRequest.CHALLENGE and owner != node:
            self.keys[challenge] = owner, now + WITNESS_KEY_TTL_MS
        owner, expires_at = self.keys.get(key, (0, now))
        return WitnessResponse(now, owner, ceil(expires_at - now), self.keys.get(challenge, (0, 0))[0] == node)


class SimulatedWitnessClient:
    """A `WitnessClient` without a thread. `exchange` returns True if a request and its response get through."""

    def __init__(self, witness: SimulatedWitness, node: int, exchange: Callable[[], bool]) -> None:
        self._witness, self._node, self._exchange = witness, node, exchange
        self._responses: dict[str, WitnessResponse] = {}
        self.error, self.is_refusing = "", False

    def send(self, requests: Mapping[str, WitnessRequest]) -> None:
        is_reachable = self._exchange()
        self.is_refusing = is_reachable and not self._witness.is_running
        for key, request in requests.items() if is_reachable and self._witness.is_running else ():
            self._responses[key] = self._witness.execute(key, request, self._node, monotonic_ms())

    def take_response(self, key: str) -> WitnessResponse | None:
        return self._responses.pop(key, None)
