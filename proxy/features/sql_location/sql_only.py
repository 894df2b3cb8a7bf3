"""The sql-only location mode: bindings are stored only in a database shared by several servers.

A REGISTER is passed whole to the storage process, which returns the response. Before a policy runs,
the records of the Request-URI's user name, in every domain, are fetched into a worker-local table for
`lookup`. So are those of an alias's owner and of a redirect's target. They are fetched again for each
request and removed soon afterwards.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from proxy.constants import reason_phrase
from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature, PolicyHandler
from proxy.dialog.billing.rejection_sources import REJECTED_BAD_REQUEST, REJECTED_DATABASE_FAILURE
from proxy.errors import BadMessage, ShmError
from proxy.limits.counters import DATABASE_WAIT_TIMEOUTS
from proxy.registrar.commit import commit_location_record
from proxy.registrar.record import binding_count
from proxy.sip.uri import parse_uri
from proxy.storage.queries import FieldValues, QueryKind

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest

StorageRequestSender = Callable[[int, FieldValues, AsyncOperation], None]
# a suspended policy may still look the record up this much later
_LOCATION_RECORD_CACHE_TTL_S = 5.0


class _PendingRegisterSave:
    """A REGISTER that is waiting for the storage process to save it."""

    def __init__(self, location_client: SqlOnlyLocationClient, request: ServerRequest) -> None:
        self.location_client = location_client
        self.request = request

    def resume(self, operation: AsyncOperation) -> None:
        """Respond to the REGISTER once the storage process has saved its bindings.

        That process also builds the response. If it failed or timed out, the response is 503.
        """
        request, result = self.request, operation.result
        if result and result.status == 0 and result.rows:
            status, reason, headers = result.rows[0]
            if int(status) >= 300:
                request.rejected_by = REJECTED_BAD_REQUEST
            request.send_response(int(status), reason, headers, b"")
        else:
            self.location_client.reply_unavailable(request)


class _PendingLocationFetch:
    """A request that is waiting for its Request-URI's bindings from the database."""

    def __init__(
        self, location_client: SqlOnlyLocationClient, request: ServerRequest, policy: PolicyHandler, aor_key: bytes
    ) -> None:
        self.location_client = location_client
        self.request = request
        self.policy = policy
        self.aor_key = aor_key

    def resume(self, operation: AsyncOperation) -> None:
        """Handle the result of the database query for the Request-URI's bindings.

        Cache the bindings and start the policy, or reply 503 if the query failed.
        """
        if self.location_client.on_bindings_fetched(self.request, self.aor_key, operation.result):
            self.request.start(self.policy)


class SqlOnlyLocationClient(Feature):
    """One worker's access to bindings that are kept only in a database (sql-only location mode).

    It passes each REGISTER to the storage process, and fetches the called user's bindings before
    the policy runs.
    """

    def __init__(
        self, worker: WorkerContext, storage_request_sender: StorageRequestSender, retry_after_header: bytes
    ) -> None:
        self.worker = worker
        self.storage_request_sender = storage_request_sender
        self.retry_after_header = retry_after_header
        # expiry time per cached key, earliest first
        self.cache_expiry_by_key: OrderedDict[bytes, float] = OrderedDict()
        self.cached_keys_by_user: dict[bytes, list[bytes]] = {}

    def on_request(self, request: ServerRequest, policy: PolicyHandler) -> PolicyHandler | None:
        """Delay the policy until the bindings of the Request-URI have been fetched."""
        return None if self._prefetch_location(request, policy) else policy

    def save_registration(self, request: ServerRequest) -> bool:
        """Pass a REGISTER to the storage process, which saves its bindings in the database. Always
        return True, meaning that it is handled.
        """
        self.pass_register_to_storage(request)
        return True

    def pass_register_to_storage(self, request: ServerRequest) -> None:
        """Pass a REGISTER to the storage process, which saves its bindings in the database. The
        response is sent when that is done, and the policy does not wait for it.
        """
        if not request.ensure_transaction():
            return
        request.is_response_deferred = True
        pending = AsyncOperation()
        pending.waiter = _PendingRegisterSave(self, request)
        message, source = request.message, request.source
        listener = self.worker.server_identity.listeners[request.listener].hostport_with_uri_params
        fields: FieldValues = [message.data, source.sockaddr, listener]
        self.storage_request_sender(int(QueryKind.REGISTER), fields, pending)

    def _prefetch_location(self, request: ServerRequest, policy: PolicyHandler) -> bool:
        """Start fetching the bindings of the Request-URI's user from the database.

        Return True if the policy must not run now, because it will be started when the bindings
        arrive or the request has been rejected. Return False if the request needs no bindings.
        """
        if request.method == "REGISTER" or request.in_dialog:
            return False
        if not (key := find_local_aor(self.worker, request.message.request_uri)):
            return False
        if not request.ensure_transaction():
            return True  # already rejected
        pending = AsyncOperation()
        pending.waiter = _PendingLocationFetch(self, request, policy, key)
        self.storage_request_sender(int(QueryKind.LOOK_UP_BINDINGS), [key], pending)
        return True

    async def fetch_bindings(self, request: ServerRequest, uri: bytes) -> None:
        """Fetch the bindings of a request's new Request-URI."""
        if key := find_local_aor(self.worker, uri):
            pending = AsyncOperation()
            self.storage_request_sender(int(QueryKind.LOOK_UP_BINDINGS), [key], pending)
            self.on_bindings_fetched(request, key, await pending)

    def on_bindings_fetched(self, request: ServerRequest, key: bytes, result: Any) -> bool:
        """Cache the result of a query for the AoR `key`; reply 503 and return False if the query has failed."""
        if not result or result.status != 0:
            self.reply_unavailable(request)
            return False
        records = {row[1]: row[0] for row in result.rows[1:]} | {key: result.rows[0][0] if result.rows else None}
        user = key.rpartition(b"@")[0]
        for aor in {*self.cached_keys_by_user.pop(user, ()), *records}:
            self.cache_record(aor, records.get(aor))
        if cached := [aor for aor in records if aor in self.cache_expiry_by_key and aor.startswith(user + b"@")]:
            self.cached_keys_by_user[user] = cached
        return True

    def cache_record(self, key: bytes, payload: bytes | None) -> None:
        """Put a fetched record into the local location table, or remove it if it is empty."""
        table = self.worker.registrar.location_table
        count = binding_count(payload) if payload is not None else 0
        if count <= 0:
            payload = None
        else:
            self.cache_expiry_by_key[key] = self.worker.now + _LOCATION_RECORD_CACHE_TTL_S
            self.cache_expiry_by_key.move_to_end(key)
        try:
            commit_location_record(table, key, table.read_with_cas_token(key)[1], payload)
        except ShmError:
            self.worker.registrar.error_counts.table_full_errors += 1

    def expire_fetched_records(self, now: float) -> None:
        """Remove the location records that were fetched a while ago from the worker's local table."""
        table = self.worker.registrar.location_table
        while self.cache_expiry_by_key and next(iter(self.cache_expiry_by_key.values())) <= now:
            key, _ = self.cache_expiry_by_key.popitem(last=False)
            self.cached_keys_by_user.pop(key.rpartition(b"@")[0], None)
            table.commit(key, table.read_with_cas_token(key)[1], None, 0, 0)

    def reply_unavailable(self, request: ServerRequest) -> None:
        """Reply 503 because the database is slow or down."""
        self.worker.counters.add(DATABASE_WAIT_TIMEOUTS, 1)
        request.rejected_by = REJECTED_DATABASE_FAILURE
        request.send_response(503, reason_phrase(503), self.retry_after_header, b"")


def find_local_aor(worker: WorkerContext, text: bytes) -> bytes:
    """Return the AoR of a local user's URI; empty for any other URI."""
    try:
        uri = parse_uri(text)
        is_local = uri.user and worker.server_identity.is_ours(uri)
        return worker.registrar.rules.domains.aor_key_for_uri(uri) if is_local else b""
    except BadMessage:
        return b""
