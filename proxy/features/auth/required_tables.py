"""Rejects initial requests until the tables in `[storage] required_tables` have been read."""

from __future__ import annotations

from collections.abc import Iterable

from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.request import ServerRequest
from proxy.dialog.billing.rejection_sources import REJECTED_DATABASE_FAILURE


class DatabaseReadinessGate(Feature):
    """A feature that is installed only while a required database table is unread."""

    def __init__(self, names: Iterable[str]) -> None:
        self.unread_names = set(names)

    def on_request(self, request: ServerRequest, policy: PolicyHandler) -> PolicyHandler | None:
        """Bypass the policy for an initial request. Established calls continue."""
        return policy if request.in_dialog else _reject_as_unavailable


def mark_table_as_loaded(worker: WorkerContext, name: str) -> None:
    """Record that a worker has a table's rows. After the last required table, it serves."""
    required = worker.features.get(DatabaseReadinessGate)
    if required is not None:
        required.unread_names.discard(name)
        if not required.unread_names:
            worker.features[DatabaseReadinessGate] = None


async def _reject_as_unavailable(request: ServerRequest) -> None:
    request.rejected_by = REJECTED_DATABASE_FAILURE
    request.reject(503, b"Retry-After: 5\r\n")
