"""Rejects initial requests until the tables `domain` and `address` have been read."""

from __future__ import annotations

from typing import cast

from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.core.request import ServerRequest
from proxy.dialog.billing.rejection_sources import REJECTED_DATABASE_FAILURE


class DatabaseReadinessGate(Feature):
    """A feature that is installed only while one of these tables is unread.

    Args:
        authenticates: True if the node has users, whose domains and trusted addresses it must know.
        reads_addresses: True if the policy may use `address` as a deny list, so that the table must also exist.
    """

    def __init__(self, authenticates: bool, reads_addresses: bool) -> None:
        self.unread_names = {"domain", "address"}
        self.reads_addresses = reads_addresses
        self._serves_known_domains = not (authenticates or reads_addresses)

    def on_request(self, request: ServerRequest, policy: PolicyHandler) -> PolicyHandler | None:
        """Bypass the policy for an initial request. Established calls continue, and emergency calls are connected."""
        received = cast("ProxyRequest", request)
        if request.in_dialog or (request.method in ("INVITE", "MESSAGE") and received.is_emergency):
            return policy
        return policy if self._serves_known_domains and received.is_for_us else _reject_as_unavailable


def mark_table_as_loaded(worker: WorkerContext, name: str, is_missing: bool) -> None:
    """Record that a worker has a table's rows, or that the database lacks it. After the last table, it serves."""
    gate = worker.features.get(DatabaseReadinessGate)
    if gate is not None and not (is_missing and name == "address" and gate.reads_addresses):
        gate.unread_names.discard(name)
        if not gate.unread_names:
            worker.features[DatabaseReadinessGate] = None


async def _reject_as_unavailable(request: ServerRequest) -> None:
    request.rejected_by = REJECTED_DATABASE_FAILURE
    request.reject(503, b"Retry-After: 5\r\n")
