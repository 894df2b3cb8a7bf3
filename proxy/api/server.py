"""`Server` and `every` of the first policy API, an adapter over `sipherd.Server`, and the base of background tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any

from proxy.api.public.decorators import make_schedule
from proxy.api.public.operations import find_contacts, is_logged, open_table, start_request, start_sql_query, write_log
from proxy.api.public.server import create_public_server_api
from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.runner import PolicyRunner, StrOrBytes
from proxy.features.lookups.http_lookup import (
    HttpResult,
)
from proxy.features.lookups.sql_query import SqlChange, SqlParameterValue, SqlResult
from proxy.features.policy_tools.dialplan import NumberTranslationResult
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.uac.policy_requests import (
    OutgoingRequestResult,
)
from proxy.limits.bounds import MAX_ASYNC_OPERATIONS_WITHOUT_AWAIT
from proxy.registrar.lookup import Target
from proxy.script_tables.table import ScriptTable
from proxy.sip.grammar import as_bytes, ensure_str
from proxy.sip.uri import parse_uri

PeriodicJobFunction = Callable[[Any], Coroutine[Any, Any, None]]

if TYPE_CHECKING:
    _Runner = PolicyRunner
else:
    _Runner = object  # a compiled class can have only one compiled base


def every(seconds: float, tag: str = "") -> Callable[[PeriodicJobFunction], PeriodicJobFunction]:
    """Decorate `async def job(server)` to run every `seconds`, never overlapping itself.

    The job runs on every node or, with a sharing `tag`, only on the node that is active for it.
    """
    return make_schedule(seconds, tag)


class Server(_Runner):
    """The operations that every policy function may use, with or without a request.

    This is a mixin for subclasses of `PolicyRunner`: `Request` and `PolicyBackgroundTask`.
    """

    __slots__ = ()

    worker: WorkerContext

    def log(self, event: str, level: str = "info", **fields: object) -> None:
        """Write a log line; `event` is a constant phrase, and `fields` has the variable data."""
        if is_logged(self, level):
            write_log(self, event, level, fields)

    def sleep(self, seconds: float) -> Awaitable[None]:
        """Suspend the policy for up to five minutes, without blocking the worker."""
        return create_public_server_api(self).sleep(seconds)

    def http_get(
        self, url: StrOrBytes, timeout: float = 1.0, *, headers: Mapping[str, str] | None = None
    ) -> Awaitable[HttpResult]:
        """Send an HTTP GET; await it for the `HttpResult`."""
        return create_public_server_api(self).http_get(ensure_str(url), timeout, headers=headers)

    def http_post(
        self,
        url: StrOrBytes,
        body: StrOrBytes,
        timeout: float = 1.0,
        content_type: StrOrBytes = "application/json",
        *,
        headers: Mapping[str, str] | None = None,
    ) -> Awaitable[HttpResult]:
        """Send an HTTP POST; await it for the `HttpResult`."""
        return create_public_server_api(self).http_post(
            ensure_str(url), body, timeout, ensure_str(content_type), headers=headers
        )

    def sql_query(
        self, statement: StrOrBytes, *, timeout: float = 1.0, **values: SqlParameterValue
    ) -> Awaitable[SqlResult]:
        """Run a read-only query on the [storage] databases; await it for the `SqlResult`.

        Each `:name` in the statement is bound to the keyword argument of that name. A failure is
        reported in the result.
        """
        return start_sql_query(self, statement, values, timeout, False)

    def sql_execute(
        self, statement: StrOrBytes, *, timeout: float = 1.0, **values: SqlParameterValue
    ) -> Awaitable[SqlChange]:
        """Run an SQL write on the [storage] databases; await it for the `SqlChange`.

        Each `:name` in the statement is bound to the keyword argument of that name.
        """
        return create_public_server_api(self).sql_execute(ensure_str(statement), timeout=timeout, **values)

    def pipe(self, name: StrOrBytes, limit: int | None = None, algorithm: str | None = None) -> bool:
        """Check the rate limit called `name` (an OpenSIPS pipe). If this use is within the limit,
        count it and return True. `limit` and `algorithm` override the configured values.
        """
        return create_public_server_api(self).rate_limit(ensure_str(name), limit, algorithm)

    def table(self, name: StrOrBytes) -> ScriptTable:
        """Return the key-value table [tables.NAME], which all workers and nodes share."""
        return open_table(self, name)

    def ban(self, address: StrOrBytes, seconds: float) -> bool:
        """Make all cluster nodes drop the traffic from an IP address for `seconds`. Return False,
        without banning it, if the address is trusted.
        """
        return create_public_server_api(self).ban(ensure_str(address), seconds)

    def send_request(
        self,
        method: str,
        uri: StrOrBytes,
        *,
        headers: StrOrBytes = b"",
        body: StrOrBytes = b"",
        caller: StrOrBytes | None = None,
        to_uri: bytes = b"",
        next_hop: bytes = b"",
        timeout: float = 32.0,
    ) -> Awaitable[OutgoingRequestResult]:
        """Send an out-of-dialog request; await it for the `OutgoingRequestResult`.

        A request for a local user goes to all registered contacts. `headers` are complete lines,
        including CRLF. `caller` is the From URI, by default this server's.
        """
        return start_request(
            self,
            method,
            as_bytes(uri),
            headers=as_bytes(headers),
            body=body,
            from_uri=caller,
            to_uri=to_uri,
            next_hop=next_hop,
            timeout=timeout,
        )

    def translate(self, number: StrOrBytes, plan: int = 1) -> NumberTranslationResult | None:
        """Rewrite a phone number with the rules of the `dialplan` table whose `dpid` column equals
        `plan`. Return None if no rule matches.
        """
        return self.worker.features[PolicyServices].dialplan.translate(number, plan)

    def count(self, name: StrOrBytes, by: int = 1) -> None:
        """Increase a custom counter that is declared in `[metrics] counters`."""
        create_public_server_api(self).count(ensure_str(name), by)

    def profile_size(self, name: StrOrBytes, value: StrOrBytes = "") -> int:
        """Return the number of calls that are counted in the dialog profile `name` under `value`.
        Without `value`, return the total for the profile.
        """
        return create_public_server_api(self).profile_size(ensure_str(name), ensure_str(value))

    def lookup(self, uri: StrOrBytes) -> list[Target]:
        """Return the reachable registered contacts of the user `uri`, highest q value first."""
        return find_contacts(self, parse_uri(as_bytes(uri)))


class PolicyBackgroundTask(Server, PolicyRunner):
    """One run of a policy handler that is not triggered by a SIP request, such as a periodic job."""

    _operations_before_resume = 0

    def resume(self, operation: AsyncOperation) -> None:
        """Continue the handler if it awaits `operation`, and restart the count toward the limit on operations."""
        if operation is self.awaited_operation:
            self._operations_before_resume = self.operation_count
        super().resume(operation)

    def enforce_async_operation_limit(self) -> None:
        """Count a request, lookup, task or sleep. Raise RuntimeError if too many start without a suspension.

        Unlike a request, such a handler may work through a list of any length. The limit only stops a loop
        that would block the worker.
        """
        self.operation_count += 1
        if self.operation_count - self._operations_before_resume > MAX_ASYNC_OPERATIONS_WITHOUT_AWAIT:
            raise RuntimeError(
                f"the job started {MAX_ASYNC_OPERATIONS_WITHOUT_AWAIT} requests and lookups without waiting for any"
            )
