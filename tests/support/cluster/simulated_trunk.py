"""Gateway channels in a simulated cluster, counted to check the call limits."""

from __future__ import annotations

from collections import Counter

from proxy.cluster.quota_leader import GatewayUsage

LIMITS = {b"north": 7, b"south": 2, b"west": 1}


class SimulatedQuotas:
    """One node's gateway quotas and call counts. The counts survive a crash."""

    def __init__(self) -> None:
        self.limits = LIMITS
        self.quota_by_gateway: dict[bytes, int] = {}
        self.calls: Counter[bytes] = Counter()
        self.rejected: Counter[bytes] = Counter()
        self.orphaned_calls: Counter[bytes] = Counter()  # calls left behind by nodes that are gone

    def active_calls_by_gateway(self, lost_nodes: frozenset[int]) -> dict[bytes, GatewayUsage]:
        rejected, self.rejected = self.rejected, Counter()
        return {
            name: GatewayUsage(limit, self.calls[name], rejected[name], self.orphaned_calls[name] if lost_nodes else 0)
            for name, limit in self.limits.items()
        }

    def set_quota(self, name: bytes, quota: int) -> int:
        self.quota_by_gateway[name] = quota
        return self.calls[name]

    def call(self, name: bytes) -> bool:
        """Try to start a call on a gateway; return False if this node's quota is used up."""
        if self.calls[name] >= self.quota_by_gateway.get(name, 0):
            self.rejected[name] += 1
            return False
        self.calls[name] += 1
        return True
