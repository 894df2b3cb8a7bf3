"""Carriers of a simulated cluster: they count the calls of all nodes, and are the judges."""

from __future__ import annotations

from collections import Counter

from proxy.cluster.quota_leader import Trunk

LIMITS = {b"north": 7, b"south": 2, b"west": 1}


class SimulatedPlaces:
    """The places of one node. What it knows of its calls outlives a crash."""

    def __init__(self) -> None:
        self.limits = LIMITS
        self.shares: dict[bytes, int] = {}
        self.calls: Counter[bytes] = Counter()
        self.refused: Counter[bytes] = Counter()
        self.left: Counter[bytes] = Counter()  # by nodes that are gone, once there are some

    def trunks(self, gone: frozenset[int]) -> dict[bytes, Trunk]:
        refused, self.refused = self.refused, Counter()
        return {
            name: Trunk(limit, self.calls[name], refused[name], self.left[name] if gone else 0)
            for name, limit in self.limits.items()
        }

    def allow(self, name: bytes, share: int) -> int:
        self.shares[name] = share
        return self.calls[name]

    def call(self, name: bytes) -> bool:
        """A call for this gateway has come to this node; whether it gets a place."""
        if self.calls[name] >= self.shares.get(name, 0):
            self.refused[name] += 1
            return False
        self.calls[name] += 1
        return True
