"""Does the work of the storage, lookups and task processes for a simulated worker.

Whatever may have an effect runs only if the operator has allowed its kind. Otherwise it is withheld and stays pending.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import ExitStack
from functools import cached_property
from typing import TYPE_CHECKING

import orjson

from proxy.features.lookups.http_lookup import (
    LOOKUP_OK,
    PUSH_NOTIFICATION_URL_MARKER,
    HttpLookupClient,
    HttpLookupRequest,
    encode_http_result,
    url_host_for_log,
)
from proxy.features.lookups.sql_query import decode_sql_query
from proxy.features.tasks.client import TaskCall, TaskClient
from proxy.features.tasks.task import bind_task
from proxy.limits.bounds import MAX_PENDING_POLICY_LOOKUPS
from proxy.storage.queries import (
    QueryKind,
    QueryResultPart,
    QueryStatus,
    StorageQuery,
    decode_storage_query,
    encode_query_result_chunk,
)
from sipherd.testing.fake_tasks import FakeTasks
from workers.lookups.process import HttpLookupService
from workers.runtime.storage_client import mailbox_for_storage_queries
from workers.udp.process import UdpWorker

if TYPE_CHECKING:
    from sipherd.explain.database import DirectDatabase

_EFFECT_BY_QUERY_KIND: dict[int, str] = {
    QueryKind.POLICY_SQL_QUERY: "sql",
    QueryKind.POLICY_SQL_QUERY_WITH_TYPES: "sql",
    QueryKind.POLICY_SQL_WRITE: "sql-writes",
}


class _DirectHttpService(HttpLookupService):
    async def fetch(self, query: HttpLookupRequest) -> bytes:
        """Send an HTTP request and return its encoded result."""
        self._result: asyncio.Future[bytes] = asyncio.Future()
        self.start_query(query)
        return await self._result

    def send_result(self, query: HttpLookupRequest, status: int, failure: int, body: bytes = b"") -> None:
        """Complete `fetch`."""
        self._result.set_result(encode_http_result(query.lookup_id, status, failure, body))


class Services:
    """The database, HTTP and task services of one simulated worker."""

    def __init__(self, process: UdpWorker, allowed: Collection[str], cleanup: ExitStack) -> None:
        self.withheld: list[str] = []
        self.push_count = 0
        self._context, worker, script = process.process_context, process.worker_context, process.policy_script
        self._storage, self._allowed, self._cleanup = process.storage_client, allowed, cleanup
        self._queries = mailbox_for_storage_queries(self._context)
        self._http_queue: list[HttpLookupRequest] = []
        pending = worker.pending_policy_operations
        self._http_client = HttpLookupClient(0, 0, self._queue_http_request, pending, worker.counters, worker.log)
        self._http_service: _DirectHttpService | None = None
        self._asyncio = cleanup.enter_context(asyncio.Runner())
        if self._context.config.needs_lookup_process:
            worker.features[HttpLookupClient] = self._http_client
        if "tasks" in allowed:
            self._task_calls = FakeTasks(worker, script).calls
            return
        self._task_calls = []
        for name, task in script.tasks.items():
            statistics = self._context.tables.task_statistics.claim_row(name)
            client = TaskClient(worker, name, task.timeout, script.create_task_codec(), statistics, self._withhold_task)
            bind_task(task, client.start)

    def run_next(self) -> bool:
        """Run or withhold one queued query or request. Return False if there is none."""
        if messages := self._queries.pop_messages(1):
            self._run_query(decode_storage_query(messages[0]))
        elif self._http_queue:
            self._run_http_request(self._http_queue.pop(0))
        else:
            return False
        return True

    def discard_queued(self) -> None:
        """Forget what the last call has left."""
        self.withheld, self.push_count = [], 0
        self._queries.pop_messages(MAX_PENDING_POLICY_LOOKUPS)
        self._http_queue.clear()
        self._task_calls.clear()

    def _withhold_task(self, call: TaskCall, _arguments: bytes) -> None:
        self.withheld.append(f"the task {call.client.name} (--allow tasks)")

    @cached_property
    def _database(self) -> DirectDatabase:
        from sipherd.explain.database import DirectDatabase  # SQLAlchemy is slow to import

        return DirectDatabase(self._context, self._cleanup)

    def _run_query(self, query: StorageQuery) -> None:
        effect = _EFFECT_BY_QUERY_KIND.get(query.kind)
        if effect and effect not in self._allowed:
            statement = " ".join(decode_sql_query(query.fields)[1].split())
            self.withheld.append(f"the SQL statement {statement[:80]!r} (--allow {effect})")
            return
        if query.kind == QueryKind.CHANGE_USER_SETTINGS:
            name, domain, changes = ((field or b"").decode() for field in query.fields)
            self._context.log.info("user settings would be changed", user=f"{name}@{domain}", settings=changes)
            status, rows = self._database.preview_settings(query)
        else:
            status, rows = self._database.run_policy_sql(query) if effect else self._database.read(query)
        if status == QueryStatus.UNAVAILABLE:  # the server may still route the call from its cache
            self.withheld.append("a query, because no database is available")
        else:
            self._storage.on_result_part(
                encode_query_result_chunk(QueryResultPart(query.query_id, status, False, rows))
            )

    def _queue_http_request(self, data: bytes) -> bool:
        self._http_queue.append(HttpLookupRequest.decode(data))
        return True

    def _run_http_request(self, query: HttpLookupRequest) -> None:
        if query.url == PUSH_NOTIFICATION_URL_MARKER:  # never sent, because it would ring a phone
            self.push_count += orjson.loads(query.body or b"")["event"] != "cancel"
            self._http_client.on_result(encode_http_result(query.lookup_id, 200, LOOKUP_OK))
        elif "http" in self._allowed:
            self._http_client.on_result(self._asyncio.run(self._fetch(query)))
        else:
            self.withheld.append(f"an HTTP request to {url_host_for_log(query.url)} (--allow http)")

    async def _fetch(self, query: HttpLookupRequest) -> bytes:
        if self._http_service is None:
            service = self._http_service = _DirectHttpService(self._context, self._queries)  # reads no mailbox
            service.prepare_settings(self._context)()
            self._cleanup.callback(lambda: self._asyncio.run(service.client.close()))
        return await self._http_service.fetch(query)
