"""Serves requests while the storage process is still loading the registrations from the database.

A request waits until the bindings of its user are loaded, ahead of the rest of the table. `lookup()` of another user
cannot wait, so it rejects the request with 503 if the user has no bindings and the table is known to be incomplete.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_DATABASE_FAILURE
from proxy.features.sql_location.sql_only import SqlOnlyLocationClient, StorageRequestSender, find_local_aor
from proxy.registrar.lookup import Target
from proxy.registrar.rows import split_aor
from proxy.shm.table_integrity import lacks_stored_records
from proxy.storage.queries import QueryKind, QueryStatus
from proxy.storage.status import is_database_away, is_location_loaded

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest

_MAX_REMEMBERED_USERS = 100_000


class _PendingBindingLoad(AsyncOperation):
    """A query that adds its user name to `loaded_users` when it succeeds, even if no request waits for it."""

    def __init__(self, user: bytes, loaded_users: set[bytes]) -> None:
        super().__init__()
        self._user, self._loaded_users = user, loaded_users

    def finish(self, result: Any) -> None:
        """Handle the storage process's result, or the timeout."""
        if result and result.status == QueryStatus.ANSWERED:
            if len(self._loaded_users) >= _MAX_REMEMBERED_USERS:
                self._loaded_users.clear()
            self._loaded_users.add(self._user)
        AsyncOperation.finish(self, result)


class OnDemandBindingLoader(Feature):
    """A feature that is installed from a worker's start until all registrations are loaded."""

    def __init__(
        self, worker: WorkerContext, send_query: StorageRequestSender, read_storage_status: Callable[[], bytes]
    ) -> None:
        self._worker, self._send_query, self._read_storage_status = worker, send_query, read_storage_status
        self._loaded_users: set[bytes] = set()

    def on_request(self, request: ProxyRequest, policy: PolicyHandler) -> PolicyHandler | None:
        """Delay the policy until the called or registering user is loaded."""
        is_register = request.method == "REGISTER"
        if request.in_dialog:
            return policy
        aor = self._find_unloaded_aor(request.message.to_uri if is_register else request.message.request_uri)
        # An intact table is as good for these as the database, which may be slow.
        if not aor or ((is_register or request.is_emergency) and not self._is_table_incomplete()):
            return policy
        return partial(self._load_and_run, aor, policy)

    async def _load_and_run(self, aor: bytes, policy: PolicyHandler, request: ServerRequest) -> None:
        await self._start_load(aor)
        await policy(request)

    async def fetch_bindings(self, uri: bytes) -> None:
        """Wait until the user in `uri` is loaded."""
        if aor := self._find_unloaded_aor(uri):
            await self._start_load(aor)

    def select_contacts(self, request: ProxyRequest, called_uri: bytes, contacts: list[Target]) -> list[Target]:
        """Reject a request whose callee may be registered but is not loaded, and load it for the caller's retry."""
        if contacts or request.method in ("ACK", "CANCEL") or request.is_emergency or not self._is_table_incomplete():
            return contacts
        if aor := self._find_unloaded_aor(called_uri):
            self._start_load(aor)
            request.rejected_by = REJECTED_DATABASE_FAILURE
            request.reject(503, b"Retry-After: 1\r\n")
        return contacts

    def _is_table_incomplete(self) -> bool:
        return lacks_stored_records(self._worker.registrar.location_table)

    def _find_unloaded_aor(self, uri: bytes) -> bytes:
        """Return the AoR of a local user that has yet to be loaded; empty otherwise, and while no database is up."""
        status = self._read_storage_status()
        if is_location_loaded(status):
            self._worker.features[OnDemandBindingLoader] = None
            return b""
        aor = b"" if is_database_away(status) else find_local_aor(self._worker, uri)
        return b"" if split_aor(aor)[0] in self._loaded_users else aor

    def _start_load(self, aor: bytes) -> AsyncOperation:
        pending = _PendingBindingLoad(split_aor(aor)[0], self._loaded_users)
        self._send_query(int(QueryKind.LOAD_BINDINGS), [aor], pending)
        return pending


async def fetch_bindings_of_new_uri(request: ServerRequest, uri: bytes = b"") -> None:
    """Make `lookup` work for `uri`, by default a changed Request-URI, if its bindings may be only in the database."""
    features, uri = request.worker.features, uri or request.forwarding.request_uri
    if (client := features.get(SqlOnlyLocationClient)) is not None:
        await client.fetch_bindings(request, uri)
    elif (loader := features.get(OnDemandBindingLoader)) is not None:
        await loader.fetch_bindings(uri)
