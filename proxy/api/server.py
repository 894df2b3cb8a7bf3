"""The part of the policy API that needs no request: `Server`, and the `every` decorator."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.policy_usage import MissingAwaitDetector
from proxy.core.runner import PolicyRunner, StrOrBytes
from proxy.features.dialog_tracking.profiles import require_call_tracker
from proxy.features.home_nodes.forwarding import filter_reachable_bindings
from proxy.features.lookups.http_lookup import (
    LOOKUPS_DISABLED,
    HttpLookup,
    HttpLookupClient,
    HttpResult,
    failed_http_result,
    format_http_headers,
    validate_http_request,
)
from proxy.features.lookups.sql_query import PolicySqlClient, SqlChange, SqlParameterValue, SqlResult
from proxy.features.policy_tools.dialplan import NumberTranslationResult
from proxy.features.policy_tools.ratelimit import check_rate_limit
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.uac.policy_requests import (
    OutgoingRequestParameters,
    OutgoingRequestResult,
    PolicyRequestSender,
    validate_request_spec,
)
from proxy.limits.bounds import MAX_ASYNC_OPERATIONS_WITHOUT_AWAIT
from proxy.registrar.lookup import Target
from proxy.script_tables.table import ScriptTable
from proxy.sip.grammar import as_bytes, ensure_str
from proxy.sip.uri import parse_uri

MAX_JOB_INTERVAL_S = 2_592_000  # longest interval of a periodic job: 30 days
LOG_LEVELS = ("debug", "info", "warning", "error")
PeriodicJobFunction = Callable[[Any], Coroutine[Any, Any, None]]

if TYPE_CHECKING:
    _Runner = PolicyRunner
else:
    _Runner = object  # a compiled class can have only one compiled base


def every(seconds: float, tag: str = "") -> Callable[[PeriodicJobFunction], PeriodicJobFunction]:
    """Decorate `async def job(server)` to run every `seconds`, never overlapping itself.

    The job runs on every node or, with a sharing `tag`, only on the node that is active for it.
    """
    if not 1 <= seconds <= MAX_JOB_INTERVAL_S:
        raise ValueError(f"every() takes 1 to {MAX_JOB_INTERVAL_S} seconds, not {seconds!r}")

    def decorate(function: PeriodicJobFunction) -> PeriodicJobFunction:
        if not iscoroutinefunction(function):
            raise TypeError(f"@every({seconds}) must decorate an `async def`")
        function.every = seconds, tag  # type: ignore[attr-defined]
        return function

    return decorate


class Server(_Runner):
    """The operations that every policy function may use, with or without a request.

    This is a mixin for subclasses of `PolicyRunner`: `Request` and `PolicyBackgroundTask`.
    """

    __slots__ = ()

    worker: WorkerContext

    def log(self, event: str, level: str = "info", **fields: object) -> None:
        """Write a log line; `event` is a constant phrase, and `fields` has the variable data."""
        if self._is_logged(level):
            getattr(self.worker.log, level)(event, **{**self.extra_log_fields(), **fields})

    def _is_logged(self, level: str) -> bool:
        """Return True if lines of `level` are logged; raise ValueError if it is unknown."""
        if level not in LOG_LEVELS:
            raise ValueError(f"level must be one of {', '.join(LOG_LEVELS)}, not {level}")
        return self.worker.log.is_level_enabled(level)

    def sleep(self, seconds: float) -> Awaitable[None]:
        """Suspend the policy for up to five minutes, without blocking the worker."""
        return MissingAwaitDetector("sleep", self.pause(seconds))

    def http_get(
        self, url: StrOrBytes, timeout: float = 1.0, *, headers: Mapping[str, str] | None = None
    ) -> Awaitable[HttpResult]:
        """Send an HTTP GET; await it for the `HttpResult`."""
        return MissingAwaitDetector("http_get", self._start_http_lookup(ensure_str(url), None, "", timeout, headers))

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
        return self._start_http_lookup(ensure_str(url), as_bytes(body), ensure_str(content_type), timeout, headers)

    def _start_http_lookup(
        self, url: str, body: bytes | None, content_type: str, timeout: float, headers: Mapping[str, str] | None
    ) -> AsyncOperation:
        validate_http_request(url, body, content_type)
        lines = format_http_headers(headers) if headers else ""
        if body is not None:
            self.ensure_worker_owns_request()
        self.enforce_async_operation_limit()
        worker = self.worker
        if HttpLookupClient not in worker.features:
            lookup = HttpLookup()
            lookup.finish(failed_http_result(LOOKUPS_DISABLED))
        else:
            lookup = worker.features[HttpLookupClient].start_lookup(url, body, content_type, timeout, worker.now, lines)
        return lookup

    def sql_query(
        self, statement: StrOrBytes, *, timeout: float = 1.0, **values: SqlParameterValue
    ) -> Awaitable[SqlResult]:
        """Run a read-only query on the [storage] databases; await it for the `SqlResult`.

        Each `:name` in the statement is bound to the keyword argument of that name. A failure is
        reported in the result.
        """
        return self._start_sql_query(statement, values, timeout, False)

    def _start_sql_query(
        self, statement: StrOrBytes, values: dict[str, SqlParameterValue], timeout: float, is_typed: bool
    ) -> Awaitable[SqlResult]:
        if PolicySqlClient not in self.worker.features:
            raise RuntimeError("this node has no databases")
        self.enforce_async_operation_limit()
        sql_client = self.worker.features[PolicySqlClient]
        pending = sql_client.start_query(ensure_str(statement), values, timeout, is_typed)
        return MissingAwaitDetector("sql_query", pending)

    def sql_execute(
        self, statement: StrOrBytes, *, timeout: float = 1.0, **values: SqlParameterValue
    ) -> Awaitable[SqlChange]:
        """Run an SQL write on the [storage] databases; await it for the `SqlChange`.

        Each `:name` in the statement is bound to the keyword argument of that name.
        """
        if PolicySqlClient not in self.worker.features:
            raise RuntimeError("this node has no databases")
        self.ensure_worker_owns_request()
        self.enforce_async_operation_limit()
        pending: AsyncOperation = self.worker.features[PolicySqlClient].start_write(
            ensure_str(statement), values, timeout
        )
        return pending

    def pipe(self, name: StrOrBytes, limit: int | None = None, algorithm: str | None = None) -> bool:
        """Check the rate limit called `name` (an OpenSIPS pipe). If this use is within the limit,
        count it and return True. `limit` and `algorithm` override the configured values.
        """
        return check_rate_limit(self.worker, ensure_str(name), limit, algorithm)

    def table(self, name: StrOrBytes) -> ScriptTable:
        """Return the key-value table [tables.NAME], which all workers and nodes share."""
        try:
            return (
                self.worker.features[PolicyServices]
                .tables[ensure_str(name)]
                .with_write_hook(self.ensure_worker_owns_request)
            )
        except KeyError:
            raise ValueError(f"there is no [tables.{ensure_str(name)}]") from None

    def ban(self, address: StrOrBytes, seconds: float) -> bool:
        """Make all cluster nodes drop the traffic from an IP address for `seconds`. Return False,
        without banning it, if the address is trusted.
        """
        bans = self.worker.features[PolicyServices].bans
        if bans is None:
            raise RuntimeError("ban() needs [flood] enabled = true")
        return bans.ban(ensure_str(address), seconds)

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
        sender = b"sip:" + self.worker.server_identity.default_host if caller is None else as_bytes(caller)
        spec = OutgoingRequestParameters(
            method, as_bytes(uri), sender, as_bytes(headers), as_bytes(body), to_uri, next_hop
        )
        validate_request_spec(spec)
        self.ensure_worker_owns_request()
        # An ACK has its INVITE's ID, and the policy runs again for each of its retransmissions.
        is_ack = getattr(self, "method", "") == "ACK"
        run_id = PolicyRunner.policy_run_id(self) if is_ack else self.policy_run_id()
        request_sender = PolicyRequestSender(self.worker, spec, b"%d %b" % (self.operation_count, run_id))
        self.start_operation_timeout(request_sender, timeout)
        request_sender.send()
        return request_sender

    def translate(self, number: StrOrBytes, plan: int = 1) -> NumberTranslationResult | None:
        """Rewrite a phone number with the rules of the `dialplan` table whose `dpid` column equals
        `plan`. Return None if no rule matches.
        """
        return self.worker.features[PolicyServices].dialplan.translate(number, plan)

    def count(self, name: StrOrBytes, by: int = 1) -> None:
        """Increase a custom counter that is declared in `[metrics] counters`."""
        if by < 0:
            raise ValueError("a counter can only increase; use a profile for values that go up and down")
        custom_counters = self.worker.features[PolicyServices].custom_counters
        if custom_counters is None:
            raise RuntimeError("this node has no custom counters")
        try:
            custom_counters.increment(ensure_str(name), by)
        except KeyError:
            raise ValueError(f"[metrics] counters has no {ensure_str(name)}") from None

    def profile_size(self, name: StrOrBytes, value: StrOrBytes = "") -> int:
        """Return the number of calls that are counted in the dialog profile `name` under `value`.
        Without `value`, return the total for the profile.
        """
        store = require_call_tracker(self.worker).dialog_tracker.store
        return store.profiles.count_dialogs(as_bytes(name), as_bytes(value), self.worker.wall)

    def lookup(self, uri: StrOrBytes) -> list[Target]:
        """Return the reachable registered contacts of the user `uri`, highest q value first."""
        worker = self.worker
        phones = worker.registrar.lookup_targets(parse_uri(as_bytes(uri)), "", worker.wall)
        return filter_reachable_bindings(worker, phones)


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
