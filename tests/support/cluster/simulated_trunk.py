"""Gateway channels in a simulated cluster, counted to check the call limits."""

from __future__ import annotations

from collections import Counter

from proxy.cluster.quota_leader import GatewayUsage

LIMITS = {b"north": 7, b"south": 2, b"west": 1}


class SimulatedQuotas:
    """One node's gateway quotas and call counts. The counts survive a crash."""

    def __init__(self) -> None:
        self.limits = LIMITS
        self.shares: dict[bytes, int] = {}
        self.calls: Counter[bytes] = Counter()
        self.refused: Counter[bytes] = Counter()
        self.left: Counter[bytes] = Counter()  # calls left behind by nodes that are gone

    def gateway_usage(self, gone: frozenset[int]) -> dict[bytes, GatewayUsage]:
        refused, self.refused = self.refused, Counter()
        return {
            name: GatewayUsage(
                limit, self.calls[name], refused[name], self.left[name] if gone else 0
            )
            for name, limit in self.limits.items()
        }

    def set_quota(self, name: bytes, share: int) -> int:
        self.shares[name] = share
        return self.calls[name]

    def call(self, name: bytes) -> bool:
        """Try to start a call on a gateway; return False if this node's quota is used up."""
        if self.calls[name] >= self.shares.get(name, 0):
            self.refused[name] += 1
            return False
        self.calls[name] += 1
        return True
