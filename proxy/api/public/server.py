# cython: embedsignature=True, embedsignature.format=clinic
"""The `Server` class: policy operations that do not depend on a SIP request, such as HTTP and SQL
queries, logging and rate limits.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Mapping
from datetime import UTC, datetime, tzinfo
from functools import cache
from typing import Any, Literal
from zoneinfo import ZoneInfo

import cython

from proxy.api.public.accounts import find_user
from proxy.api.public.gateway_choice import find_gateway, mark_gateway_down
from proxy.api.public.headers import NewHeaders, format_header_lines
from proxy.api.public.operations import find_contacts, is_logged, open_table, start_request, start_sql_query, write_log
from proxy.api.public.records import SqlResult, Table, Translation
from proxy.api.public.reply import RelayResult, to_public_relay_result
from proxy.api.public.values import (
    Gateway,
    Target,
    Uri,
    User,
    decode_text,
    encode_text,
    parse_uri_from_policy,
    to_public_gateway,
    to_public_target,
)
from proxy.core.async_operations import AsyncOperation
from proxy.core.policy_usage import MissingAwaitDetector
from proxy.core.proxy_request import ProxyRequest
from proxy.core.runner import PolicyRunner
from proxy.dialog.billing.rejection_sources import REJECTED_BY_RATE_LIMIT
from proxy.features.dialog_tracking.profiles import require_call_tracker
from proxy.features.lookups.http_lookup import (
    LOOKUPS_DISABLED,
    HttpLookup,
    HttpLookupClient,
    HttpResult,
    failed_http_result,
    format_http_headers,
    validate_http_request,
)
from proxy.features.lookups.sql_query import PolicySqlClient, SqlChange
from proxy.features.lookups.typed_columns import decode_sql_value_with_type
from proxy.features.policy_tools.ratelimit import check_rate_limit
from proxy.features.policy_tools.services import PolicyServices
from proxy.sip.grammar import as_bytes, ensure_str

SqlValue = str | bytes | int | float | None
_TYPES_TO_LOG_AS_IS = (str, bytes, int, float, type(None), list, tuple, dict)


class MappedAwaitable:
    """An awaitable that wraps another one and passes its result through a conversion function."""

    def __init__(self, awaitable: Awaitable[Any], convert: Callable[[Any], Any]) -> None:
        self._wrapped_awaitable = awaitable
        self._convert_result = convert

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._convert_result((yield from self._wrapped_awaitable.__await__()))

    def __bool__(self) -> bool:
        return bool(self._wrapped_awaitable)

    def __getattr__(self, name: str) -> Any:
        if isinstance(self._wrapped_awaitable, MissingAwaitDetector):
            return getattr(self._wrapped_awaitable, name)  # raises an error that names the method
        raise AttributeError(f"missing await, so `{name}` is not available")


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Server:
    """The operations that need no request. `Request` has them too.

    Handlers for timers, events, start-up and passwords get a `Server` as their first argument.

    Example:
        @sipherd.every(300)
        async def fetch_bans(server: sipherd.Server) -> None:
            for address in (await server.http_get("http://192.0.2.80/bans")).json([]):
                server.ban(address, seconds=900)
    """

    __slots__ = ("_request", "_runner")

    def __init__(self) -> None:
        self._runner: PolicyRunner
        self._request: ProxyRequest  # set only in a `Request`
        raise TypeError("the server passes this object to handlers; tests use sipherd.testing")

    def log(self, event: str, level: Literal["debug", "info", "warning", "error"] = "info", **fields: object) -> None:
        """Write a log line. When called on a request, the line includes its Call-ID and method.

        Args:
            event: A constant phrase.
            level: The log level.
            fields: The variable data.

        Raises:
            ValueError: The level is unknown.

        Example:
            request.log("no gateway", level="warning", number=request.uri.user)
        """
        if not is_logged(self._runner, level):
            return
        for name, value in fields.items():
            if not isinstance(value, _TYPES_TO_LOG_AS_IS):
                fields[name] = str(value)
        write_log(self._runner, event, level, fields)

    def now(self, zone: str | tzinfo = "UTC") -> datetime:
        """Return the current date and time. Unlike `datetime.now()`, it follows the clock of the test kit.

        Args:
            zone: The time zone, such as "Europe/Berlin".

        Raises:
            KeyError: The time zone is unknown.

        Example:
            now = request.now("Europe/Berlin")
            is_open = now.weekday() < 5 and 8 <= now.hour < 18
        """
        worker = self._runner.worker
        seconds = (worker.wall_ms + worker.features[PolicyServices].clock_offset_ms) / 1_000.0
        return datetime.fromtimestamp(seconds, _time_zone(zone) if isinstance(zone, str) else zone)

    def sleep(self, seconds: float) -> Awaitable[None]:
        """Suspend the handler for up to five minutes, without blocking the worker.

        Example:
            await request.sleep(0.5)
        """
        return MissingAwaitDetector("sleep", self._runner.pause(seconds))

    def lookup(self, uri: str | Uri) -> list[Target]:
        """Return the registered contacts of a user, highest q first.

        Raises:
            ValueError: The URI is invalid.

        Example:
            is_online = bool(server.lookup("sip:bob@example.com"))
        """
        return [to_public_target(target) for target in find_contacts(self._runner, parse_uri_from_policy(uri))]

    def find_user(self, number: str, domain: str | None = None) -> Awaitable[User | None]:
        """Return the user who has a name or number, registered or not; None if nobody has it.

        A public number, which starts with + or has at least seven digits, is found in any local domain. Any other name
        is found only in one domain. All users are cached. If the database is needed and fails, the handler ends and
        the request gets 503.

        Args:
            number: A user name or an alias, without a domain.
            domain: The domain of a short name. By default it is that of the authenticated caller or the forwarding
                user, and otherwise the local domain that the Request-URI names.

        Raises:
            RuntimeError: The node has no SQL database.

        Example:
            if callee := await request.find_user(request.uri.user):
                await request.relay(request.lookup(f"sip:{callee.aor}"))
        """
        return MissingAwaitDetector("find_user", find_user(self._runner, number, domain))

    def is_local(self, uri: str | Uri) -> bool:
        """Return True if a URI names one of this server's domains or listeners.

        Raises:
            ValueError: The URI is invalid.

        Example:
            if not request.is_local(request.to_uri):
                request.reply(403)
        """
        is_ours: bool = self._runner.worker.server_identity.is_ours(parse_uri_from_policy(uri))
        return is_ours

    def is_local_domain(self, host: str) -> bool:
        """Return True if a host name is in `[node] domains` or in the `domain` table.

        Example:
            if request.is_local_domain(request.from_uri.host):
                request.challenge()
        """
        try:
            return bool(self._runner.worker.server_identity.serves_domain(encode_text(host.lower())))
        except ValueError:  # it contains a colon but is not an IPv6 address
            return False

    def is_local_host(self, host: str) -> bool:
        """Return True if a host is a local domain, or the address of a listener on any port.

        Example:
            if request.is_local_host(request.source.host):
                request.relay(request.lookup())
        """
        addresses = [address for address, _ in self._runner.worker.server_identity.local_host_ports]
        return encode_text(host.lower()) in addresses or self.is_local_domain(host)

    def is_listener(self, socket: str) -> bool:
        """Return True if `relay(socket=)` accepts this text, because it names a listener.

        Example:
            if request.is_listener("192.0.2.10:5061;transport=tls"):
                request.relay(socket="192.0.2.10:5061;transport=tls")
        """
        return encode_text(socket) in self._runner.worker.server_identity.listener_by_socket

    def find_gateway(self, host: str, port: int | None = None, gateways: str = "") -> Gateway | None:
        """Return the gateway at an IP address, or None.

        Args:
            host: The IP address.
            port: The gateway's port; by default any.
            gateways: Search only the set with this name, or all sets of the table that this
                `[gateways.NAME]` section reads; by default all sets.

        Example:
            if request.find_gateway(request.source.host, gateways="pbx"):
                await request.relay_to("carriers")
        """
        gateway = find_gateway(self._runner.worker, encode_text(host), port or 0, gateways)
        return None if gateway is None else to_public_gateway(gateway)

    def mark_down(self, gateway: Gateway) -> None:
        """Mark a gateway as down, until pings or trial calls succeed again.

        Example:
            gateway = request.select_gateways("carriers")[0]
            if (await request.relay_to(gateway)).status == 500:
                request.mark_down(gateway)
        """
        mark_gateway_down(self._runner.worker, gateway.name)

    def http_get(
        self, url: str, timeout: float = 1.0, *, headers: Mapping[str, str] | None = None
    ) -> Awaitable[HttpResult]:
        """Send an HTTP GET request. This needs `[lookups]`.

        Args:
            url: The URL. Apply `urllib.parse.quote` to any text from the network.
            timeout: The time limit in seconds.
            headers: Further headers, such as `{"Authorization": "Bearer ..."}`.

        Returns:
            The result. If no response arrived, its `status` is 0 and `failure` says why.

        Raises:
            ValueError: The URL or a header is invalid.

        Example:
            result = await request.http_get(f"http://192.0.2.80/route?to={quote(number)}")
            gateway = result.json({}).get("gateway")
        """
        return MissingAwaitDetector(
            "http_get", _start_http_lookup(self._runner, ensure_str(url), None, "", timeout, headers)
        )

    def http_post(
        self,
        url: str,
        body: str | bytes,
        timeout: float = 1.0,
        content_type: str = "application/json",
        *,
        headers: Mapping[str, str] | None = None,
    ) -> Awaitable[HttpResult]:
        """Send an HTTP POST request, even if the result is not awaited. This needs `[lookups]`.

        Args:
            url: The URL.
            body: The body. A str is encoded as UTF-8.
            timeout: The time limit in seconds.
            content_type: The Content-Type.
            headers: Further headers, such as `{"Authorization": "Bearer ..."}`.

        Returns:
            The result. If no response arrived, its `status` is 0 and `failure` says why.

        Raises:
            ValueError: The URL or a header is invalid, or the body is too large.

        Example:
            request.http_post("http://192.0.2.80/missed", json.dumps({"to": request.uri.user}))
        """
        return _start_http_lookup(
            self._runner, ensure_str(url), as_bytes(body), ensure_str(content_type), timeout, headers
        )

    def sql_query(self, statement: str, *, timeout: float = 1.0, **values: SqlValue) -> Awaitable[SqlResult]:
        """Run a SELECT on the `[storage]` databases. It fails if it finds more than 200 rows or 64 kB.

        Args:
            statement: The SQL, with a `:name` placeholder for each value.
            timeout: The time limit in seconds.
            values: The values. They are sent apart from the statement, which prevents injection.

        Returns:
            The rows. A database error or a timeout is reported in `failure`.

        Raises:
            ValueError: The statement is not a query, contains quotes or comments, or its
                placeholders do not match the values.

        Example:
            result = await request.sql_query("SELECT * FROM blocked WHERE number = :n", n=number)
        """
        return MappedAwaitable(start_sql_query(self._runner, statement, values, timeout), _to_public_sql_result)

    def sql_execute(self, statement: str, *, timeout: float = 1.0, **values: SqlValue) -> Awaitable[SqlChange]:
        """Run an INSERT, UPDATE, DELETE or REPLACE, even if the result is not awaited.

        A retransmitted request may run the statement twice, so give inserted rows a unique key.

        Args:
            statement: The SQL, with a `:name` placeholder for each value.
            timeout: The time limit in seconds.
            values: The values. They are sent apart from the statement, which prevents injection.

        Returns:
            The number of changed rows in `count`, or the error in `failure`.

        Raises:
            ValueError: The statement is of another kind, contains quotes or comments, or its
                placeholders do not match the values.

        Example:
            await request.sql_execute("DELETE FROM vouchers WHERE code = :code", code=code)
        """
        runner = self._runner
        if PolicySqlClient not in runner.worker.features:
            raise RuntimeError("this node has no databases")
        runner.ensure_worker_owns_request()
        runner.enforce_async_operation_limit()
        pending: AsyncOperation = runner.worker.features[PolicySqlClient].start_write(
            ensure_str(statement), values, timeout
        )
        return pending

    def send_request(
        self,
        method: str,
        uri: str | Uri,
        *,
        headers: NewHeaders | None = None,
        body: bytes | str = b"",
        from_uri: str | Uri | None = None,
        to_uri: str | Uri | None = None,
        next_hop: str | Uri | None = None,
        timeout: float = 32.0,
    ) -> Awaitable[RelayResult]:
        """Send an out-of-dialog request, even if the result is not awaited.

        Args:
            method: The method, such as "MESSAGE" or "NOTIFY"; not one that belongs to calls.
            uri: The Request-URI. For a local user, all registered contacts get the request.
            headers: Further headers by name. A Contact replaces the server's own.
            body: The body, which needs a Content-Type header.
            from_uri: The From URI; by default this server.
            to_uri: The To URI; by default `uri`.
            next_hop: The SIP URI of the server to send the request to, whatever `uri` is.
            timeout: The time limit in seconds.

        Returns:
            The result. Its `status` is 480 if the user has no contact, and 408 after a timeout.

        Raises:
            ValueError: The method, a URI or a header is not allowed.

        Example:
            server.send_request("NOTIFY", "sip:bob@example.com", headers={"Event": "check-sync"})
        """
        awaitable = start_request(
            self._runner,
            method,
            parse_uri_from_policy(uri).raw,
            headers=format_header_lines(headers),
            body=body,
            from_uri=None if from_uri is None else parse_uri_from_policy(from_uri).raw,
            to_uri=b"" if to_uri is None else parse_uri_from_policy(to_uri).raw,
            next_hop=b"" if next_hop is None else parse_uri_from_policy(next_hop).raw,
            timeout=timeout,
        )
        return MappedAwaitable(awaitable, self._to_public_relay_result)

    def table(self, name: str) -> Table:
        """Return the key-value table `[tables.NAME]`, which all workers and nodes share.

        Raises:
            ValueError: The configuration has no such table.

        Example:
            calls = request.table("calls_today").increment(user.aor)
        """
        return Table(open_table(self._runner, name))

    def rate_limit(self, name: str, limit: int | None = None, algorithm: str | None = None) -> bool:
        """Check a rate limit (an OpenSIPS pipe), and count this use if it is within the limit.

        Args:
            name: The pipe's name.
            limit: The uses per second, or per window with "SBT". It is needed unless `[ratelimit] pipes` declares
                the pipe.
            algorithm: The algorithm, such as "TAILDROP"; by default the configured one.

        Returns:
            True if the use is allowed. Emergency calls are always allowed, and so are ringing calls whose handler runs
            again after a reload or a failover.

        Example:
            if not request.rate_limit(f"cps {user.aor}", limit=5):
                request.reply(503, headers={"Retry-After": "1"})
        """
        if check_rate_limit(self._runner.worker, ensure_str(name), limit, algorithm):
            return True
        if isinstance(self._runner, ProxyRequest):
            request = self._runner
            if request.is_emergency or request.is_resumed_after_takeover:
                return True
            request.rejected_by = REJECTED_BY_RATE_LIMIT + as_bytes(name)
        return False

    def ban(self, address: str, seconds: float) -> bool:
        """Make all nodes drop the traffic of an IP address. Remember that UDP can be spoofed.

        Returns:
            False if the address is trusted, and was therefore not banned.

        Raises:
            RuntimeError: `[flood]` is not enabled.

        Example:
            request.ban(request.source.host, seconds=3600)
        """
        bans = self._runner.worker.features[PolicyServices].bans
        if bans is None:
            raise RuntimeError("ban() needs [flood] enabled = true")
        return bans.ban(ensure_str(address), seconds)

    def translate(self, number: str, plan: int = 1) -> Translation | None:
        """Rewrite a phone number with the rules in the `dialplan` table whose `dpid` column equals `plan`.

        Returns:
            The new number and the rule's attributes, or None if no rule matches.

        Example:
            if translation := request.translate(request.uri.user):
                request.change_uri(user=translation.number)
        """
        translation = self._runner.worker.features[PolicyServices].dialplan.translate(number, plan)
        if translation is None:
            return None
        return Translation(decode_text(translation.number), decode_text(translation.attrs))

    def count(self, name: str, by: int = 1) -> None:
        """Increase the custom counter `policy:NAME`.

        Raises:
            ValueError: `[metrics] counters` does not list the name, or `by` is negative.

        Example:
            request.count("blocked_calls")
        """
        if by < 0:
            raise ValueError("a counter can only increase; use a profile for values that go up and down")
        custom_counters = self._runner.worker.features[PolicyServices].custom_counters
        if custom_counters is None:
            raise RuntimeError("this node has no custom counters")
        try:
            custom_counters.increment(ensure_str(name), by)
        except KeyError:
            raise ValueError(f"[metrics] counters has no {ensure_str(name)}") from None

    def profile_size(self, name: str, value: str = "") -> int:
        """Return the number of calls in a dialog profile; without `value`, for all its values.

        Raises:
            RuntimeError: `[dialog]` is not enabled.

        Example:
            is_busy = request.profile_size("caller", user.aor) > 0
        """
        store = require_call_tracker(self._runner.worker).dialog_tracker.store
        return store.profiles.count_dialogs(as_bytes(name), as_bytes(value), self._runner.worker.wall)

    def _to_public_relay_result(self, outcome: Any) -> RelayResult:
        return to_public_relay_result(self._runner, outcome)


@cache  # ZoneInfo itself keeps only eight zones, and would read the files of others again and again
def _time_zone(name: str) -> tzinfo:
    return UTC if name == "UTC" else ZoneInfo(name)


def _to_public_sql_result(result: Any) -> SqlResult:
    rows = [{name: decode_sql_value_with_type(row[name]) for name in row} for row in result.rows]
    return SqlResult(rows, result.failure)


def create_public_server_api(policy_runner: PolicyRunner) -> Server:
    """Return the `sipherd.Server` object for a handler that runs without a request."""
    view = Server.__new__(Server)
    view._runner = policy_runner
    return view


def _start_http_lookup(
    runner: PolicyRunner,
    url: str,
    body: bytes | None,
    content_type: str,
    timeout: float,
    headers: Mapping[str, str] | None,
) -> AsyncOperation:
    validate_http_request(url, body, content_type)
    lines = format_http_headers(headers) if headers else ""
    if body is not None:
        runner.ensure_worker_owns_request()
    runner.enforce_async_operation_limit()
    worker = runner.worker
    if HttpLookupClient not in worker.features:
        lookup = HttpLookup()
        lookup.finish(failed_http_result(LOOKUPS_DISABLED))
    else:
        lookup = worker.features[HttpLookupClient].start_lookup(url, body, content_type, timeout, worker.now, lines)
    return lookup
