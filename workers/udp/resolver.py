"""Non-blocking DNS for a worker: RFC 3263 lookups over c-ares, driven by its epoll loop.

All callbacks run in the calling thread. c-ares reports which sockets to watch (`on_socket`); the
worker calls `process_ready_socket` when one is ready, and `process_timeouts` periodically.
"""

from __future__ import annotations

import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pycares

from proxy.constants import UDP
from proxy.core.next_hop.dns_cache import (
    DNS_ERROR_RESOLVER_CLOSED,
    DNS_QUEUE_FULL,
    DNS_TIMEOUT,
    NO_SUCH_HOST,
    DnsCache,
    DnsQuery,
    DnsResult,
    Naptr,
    Srv,
)
from proxy.core.next_hop.locate import (
    NextHop,
    NextHopLookupGenerator,
    NextHopResult,
    address_if_ip_literal,
    build_next_hop_addresses_without_dns,
    hop_address_if_ip_literal,
    is_dns_name,
    locate_sip_server,
)
from proxy.errors import ConfigError
from proxy.limits.measures import SLOW_OPERATION_THRESHOLD_US
from workers.settings.hosts_file import HOSTS_FILE, read_hosts_file
from workers.udp.dns_store import LastKnownDnsResults

DNS_PORT = 53
_NO_SOCKET_FD = -1
_MAX_SEARCH_DOMAINS = 16  # maximum search domains tried for a short name
_FILE_CHECK_INTERVAL_S = 1.0  # interval between checks for file changes
_STALE_RESULT_DELAY_S = 0.5  # how long a lookup waits before it uses an expired result (RFC 8767 §5)
_SLOW_QUERY_THRESHOLD_S = SLOW_OPERATION_THRESHOLD_US / 1_000_000
_CARES_QUERY_TYPES = {
    "A": pycares.QUERY_TYPE_A,
    "AAAA": pycares.QUERY_TYPE_AAAA,
    "SRV": pycares.QUERY_TYPE_SRV,
    "NAPTR": pycares.QUERY_TYPE_NAPTR,
}
_NO_RECORDS_ERRORS = (pycares.errno.ARES_ENODATA, pycares.errno.ARES_ENOTFOUND)

LookupCallback = Callable[[NextHopResult], object]
SocketStateCallback = Callable[[int, bool, bool], object]


class _ActiveLookup:
    """State of one RFC 3263 lookup in progress: its callbacks and pending DNS answers."""

    __slots__ = ("callbacks", "deadline", "dns_query_results", "hop", "pending_query_count", "rfc3263_lookup_generator")

    def __init__(self, hop: NextHop, rfc3263_lookup_generator: NextHopLookupGenerator, deadline: float) -> None:
        self.hop = hop
        self.rfc3263_lookup_generator = rfc3263_lookup_generator
        self.deadline = deadline
        self.callbacks: list[LookupCallback] = []
        self.dns_query_results: list[DnsResult] = []
        self.pending_query_count = 0


class WatchedFile:
    """Detects changes to a system file such as /etc/hosts by polling its metadata."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._last_metadata = self._read_metadata()
        self._next_check_at = 0.0

    def has_changed(self, now: float) -> bool:
        """Return True if the file changed since the last check; a missing file is unchanged."""
        if now < self._next_check_at:
            return False
        self._next_check_at = now + _FILE_CHECK_INTERVAL_S
        previous, metadata = self._last_metadata, self._read_metadata()
        if metadata is None or metadata == previous:
            return False
        self._last_metadata = metadata
        return True

    def _read_metadata(self) -> tuple[int, int, int] | None:
        try:
            stat = Path(self.path).stat()
        except OSError:
            return None
        return stat.st_ino, stat.st_mtime_ns, stat.st_size


class DnsResolver:
    """Resolves next hops by RFC 3263; each callback is called exactly once with the result."""

    def __init__(
        self,
        nameservers: Iterable[str] = (),
        *,
        timeout: float = 1.0,
        tries: int = 2,
        deadline: float | None = None,
        outstanding: int = 256,
        families: Sequence[int] = (4,),
        transports: Sequence[int] = (UDP,),
        on_socket: SocketStateCallback | None = None,
        hosts_file: str = HOSTS_FILE,
        servers_file: str = "/etc/resolv.conf",
        clock: Callable[[], float] = time.monotonic,
        random_float: Callable[[], float] = random.random,
        cache: DnsCache | None = None,
        last_known: LastKnownDnsResults | None = None,
        on_stale_result: Callable[[DnsQuery], object] = lambda _: None,
    ) -> None:
        self._last_known = last_known
        self._on_stale_result = on_stale_result  # called once per query and outage
        self._nameservers, self._nameserver_port = parse_nameservers(nameservers)
        self._query_timeout_s = timeout
        self._tries_per_query = tries
        self._lookup_timeout_s = 5 * timeout if deadline is None else deadline
        self._max_outstanding_queries = outstanding
        self._address_families = tuple(families)
        self._supported_sip_transports = tuple(transports)
        self._socket_watch_callback = on_socket
        self._hosts_file = WatchedFile(hosts_file)
        self._hosts = read_hosts_file(hosts_file)
        self._nameservers_file = WatchedFile(servers_file)
        self._search_list_file = WatchedFile(servers_file)
        self._search_list = read_search_list(servers_file)
        self._clock = clock
        self._random_float_generator = random_float
        self._cache = DnsCache() if cache is None else cache
        self._cares_channel: Any = None
        self._cares_channel_opened_at = 0.0
        self._is_closed = False
        self._watched_fds: set[int] = set()
        self.active_lookups: dict[NextHop, _ActiveLookup] = {}
        self.waiting_lookups_by_dns_query: dict[DnsQuery, list[tuple[_ActiveLookup, int]]] = {}
        self._undelivered_results: deque[tuple[DnsQuery, Any, int | None]] = deque()
        self._query_sent_at: dict[DnsQuery, float] = {}
        self.query_count = 0
        self.slow_query_count = 0
        self.failure_count = 0
        self.rejected_lookup_count = 0

    @property
    def outstanding_query_count(self) -> int:
        """The number of DNS queries that are awaiting a response."""
        return len(self.waiting_lookups_by_dns_query)

    def resolve(self, host: bytes, port: int, transport: bytes, callback: LookupCallback) -> None:
        """Resolve a next hop to addresses (RFC 3263), and pass the result to `callback`.

        If no DNS query is needed, as for an IP address or an entry in /etc/hosts, `callback` runs
        before this method returns.
        """
        hop = NextHop(host.lower(), port, transport)
        address = hop_address_if_ip_literal(hop)
        if address is not None:
            callback(NextHopResult((address,)))
            return
        if self._hosts_file.has_changed(self._clock()):
            self._hosts = read_hosts_file(self._hosts_file.path)
        hosts_entry = self._hosts.get(hop.host)
        if hosts_entry:
            callback(NextHopResult(build_next_hop_addresses_without_dns(hop, hosts_entry)))
            return
        self._resolve_first_existing_host(
            [NextHop(name, port, transport) for name in self._candidate_names(host)], callback
        )

    def _candidate_names(self, host: bytes) -> list[bytes]:
        """Return the names to try for a host, expanding short names by resolv.conf(5)'s search list."""
        if self._search_list_file.has_changed(self._clock()):
            self._search_list = read_search_list(self._search_list_file.path)
        name = host.lower()
        dots = name.count(b".")
        if dots >= self._search_list.ndots or name.endswith(b".") or not is_dns_name(name):
            return [name]
        expanded = [name + b"." + domain for domain in self._search_list.domains]
        return [name, *expanded] if dots else [*expanded, name]

    def _resolve_first_existing_host(self, hops: list[NextHop], callback: LookupCallback) -> None:
        """Resolve the first candidate in `hops` whose host name exists in DNS.

        The candidates are one next hop, combined with the domains of the resolv.conf search list.
        They are tried in order, and `callback` gets the result.
        """

        def on_result(result: NextHopResult) -> None:
            if result.failure_reason == NO_SUCH_HOST:
                self._resolve_first_existing_host(hops[1:], callback)
            else:
                callback(result)

        self._start_lookup(hops[0], on_result if len(hops) > 1 else callback)

    def _start_lookup(self, hop: NextHop, callback: LookupCallback) -> None:
        lookup = self.active_lookups.get(hop)
        if lookup is not None:
            lookup.callbacks.append(callback)
            return
        if self._is_closed:
            self.rejected_lookup_count += 1
            callback(NextHopResult((), DNS_QUEUE_FULL))
            return
        search = locate_sip_server(
            hop, self._random_float_generator, self._address_families, self._supported_sip_transports
        )
        lookup = _ActiveLookup(hop, search, self._clock() + self._lookup_timeout_s)
        lookup.callbacks.append(callback)
        self.active_lookups[hop] = lookup
        self._advance_lookup(
            lookup, None, may_query=len(self.waiting_lookups_by_dns_query) < self._max_outstanding_queries
        )
        self._deliver_results()

    def process_ready_socket(self, fd: int, readable: bool, writable: bool) -> None:
        """Process a ready c-ares socket and deliver any completed lookups."""
        if self._cares_channel is not None and fd in self._watched_fds:
            self._cares_channel.process_fd(fd if readable else _NO_SOCKET_FD, fd if writable else _NO_SOCKET_FD)
            self._deliver_results()

    def process_timeouts(self) -> None:
        """Run c-ares's retries and timeouts, and fail lookups that are past their deadline."""
        if self._cares_channel is not None:
            self._cares_channel.process_fd(_NO_SOCKET_FD, _NO_SOCKET_FD)
            self._deliver_results()
        now = self._clock()
        for query, sent_at in list(self._query_sent_at.items()):
            waiting = self.waiting_lookups_by_dns_query.get(query)
            if waiting and now - sent_at >= _STALE_RESULT_DELAY_S and (stale := self._use_stale_result(query, now)):
                self.waiting_lookups_by_dns_query[query] = []  # the query goes on, to refresh the cache
                self._resume_lookups(waiting, stale)
        overdue = [lookup for lookup in self.active_lookups.values() if lookup.deadline <= now]
        for lookup in overdue:
            lookup.rfc3263_lookup_generator.close()
            self._finish_lookup(lookup, NextHopResult((), DNS_TIMEOUT))

    def close(self) -> None:
        """Fail all running lookups and close the sockets.

        Always call this before dropping a resolver: pycares destroys a channel in its own thread,
        which would otherwise report the remaining sockets to a freed callback.
        """
        self._is_closed = True
        for lookup in list(self.active_lookups.values()):
            lookup.rfc3263_lookup_generator.close()
            self._finish_lookup(lookup, NextHopResult((), DNS_ERROR_RESOLVER_CLOSED))
        self.waiting_lookups_by_dns_query.clear()
        self._query_sent_at.clear()
        self._close_cares_channel()

    def _advance_lookup(
        self, lookup: _ActiveLookup, results: tuple[DnsResult, ...] | None, may_query: bool = True
    ) -> None:
        """Continue an RFC 3263 lookup until it finishes or must wait for a DNS response.

        `results` are the results of the lookup's previous queries, or None at its start. Cached
        results are used where possible. If `may_query` is False, a lookup that the cache cannot
        complete fails with `DNS_QUEUE_FULL`.
        """
        while True:
            try:
                queries = (
                    next(lookup.rfc3263_lookup_generator)
                    if results is None
                    else lookup.rfc3263_lookup_generator.send(results)
                )
            except StopIteration as stop:
                self._finish_lookup(lookup, stop.value)
                return
            if not may_query and not all(self._cache.get(q, self._clock()) or self._cache.is_stale(q) for q in queries):
                self.rejected_lookup_count += 1
                self._finish_lookup(lookup, NextHopResult((), DNS_QUEUE_FULL))
                return
            self._start_queries(lookup, queries)
            if lookup.pending_query_count:
                return
            results = tuple(lookup.dns_query_results)

    def _start_queries(self, lookup: _ActiveLookup, queries: tuple[DnsQuery, ...]) -> None:
        lookup.dns_query_results = [DnsResult(failed=True)] * len(queries)
        lookup.pending_query_count = 0
        now = self._clock()
        for index, query in enumerate(queries):
            cached = self._cache.get(query, now)
            if cached is not None:
                lookup.dns_query_results[index] = cached
                continue
            is_sent = query in self.waiting_lookups_by_dns_query
            waiting = self.waiting_lookups_by_dns_query.setdefault(query, [])
            if self._cache.is_stale(query) and (stale := self._use_stale_result(query, now)):
                lookup.dns_query_results[index] = stale  # the outage is known, so the lookup does not wait
            else:
                lookup.pending_query_count += 1
                waiting.append((lookup, index))
            if not is_sent:
                self._send_query(query)

    def _use_stale_result(self, query: DnsQuery, now: float) -> DnsResult | None:
        """Return the last known result of a query that has failed or is overdue, or None."""
        result = None if self._last_known is None else self._last_known.load(query)
        if result is not None:
            if result.records and not self._cache.is_stale(query):
                self._on_stale_result(query)
            self._cache.put(query, result, now, is_stale=True)
        return result

    def _send_query(self, query: DnsQuery) -> None:
        self.query_count += 1
        now = self._query_sent_at[query] = self._clock()
        have_servers_changed = not self._nameservers and self._nameservers_file.has_changed(now)
        # c-ares caches negative results for a fixed hour, so reopen the channel to clear them.
        if have_servers_changed or now - self._cares_channel_opened_at >= self._cache.negative_ttl:
            self._close_cares_channel()
            for lookup in self.waiting_lookups_by_dns_query:  # includes this query
                self._pass_query_to_cares(lookup)
        else:
            self._pass_query_to_cares(query)

    def _pass_query_to_cares(self, query: DnsQuery) -> None:
        def on_result(result: Any, error: int | None) -> None:
            # Called from inside c-ares, which is not reentrant, so only queue the result.
            self._undelivered_results.append((query, result, error))

        if self._cares_channel is None:
            self._cares_channel = self._open_cares_channel()
            self._cares_channel_opened_at = self._clock()
        with suppress(pycares.AresError):  # c-ares has already passed this error to the callback
            self._cares_channel.query(
                query.name.decode("ascii"), _CARES_QUERY_TYPES[query.record_type], callback=on_result
            )

    def _close_cares_channel(self) -> None:
        """Close the c-ares channel and its sockets, leaving open queries without a result."""
        channel, self._cares_channel = self._cares_channel, None
        if channel is None:
            return
        results = list(self._undelivered_results)
        channel.cancel()
        self._undelivered_results = deque(results)  # drop the results of the cancelled queries
        for fd in list(self._watched_fds):
            self._on_socket_state_change(fd, False, False)
        channel.close()

    def _open_cares_channel(self) -> Any:
        # Pass neither `lookups` nor `resolvconf_path`: pycares frees these strings before c-ares copies them.
        return pycares.Channel(
            timeout=self._query_timeout_s,
            tries=self._tries_per_query,
            servers=self._nameservers or None,
            sock_state_cb=self._on_socket_state_change,
            udp_port=self._nameserver_port,
            tcp_port=self._nameserver_port,
        )

    def _on_socket_state_change(self, fd: int, readable: bool, writable: bool) -> None:
        if readable or writable:
            self._watched_fds.add(fd)
        elif fd in self._watched_fds:
            self._watched_fds.remove(fd)
        else:
            return
        if self._socket_watch_callback is not None:
            self._socket_watch_callback(fd, bool(readable), bool(writable))

    def _deliver_results(self) -> None:
        """Pass the results reported by c-ares to the lookups that are waiting for them."""
        while self._undelivered_results:
            query, result, error = self._undelivered_results.popleft()
            dns_result = make_dns_result(query.record_type, result, error)
            now = self._clock()
            self.slow_query_count += now - self._query_sent_at.pop(query, now) > _SLOW_QUERY_THRESHOLD_S
            self.failure_count += dns_result.failed
            if self._last_known is not None and not dns_result.failed:
                self._last_known.store(query, dns_result)
            stale = self._use_stale_result(query, now) if dns_result.failed else None
            if stale is None:
                self._cache.put(query, dns_result, now)
            self._resume_lookups(self.waiting_lookups_by_dns_query.pop(query, []), stale or dns_result)

    def _resume_lookups(self, waiting: list[tuple[_ActiveLookup, int]], result: DnsResult) -> None:
        for lookup, index in waiting:
            if self.active_lookups.get(lookup.hop) is not lookup:
                continue  # this lookup has timed out
            lookup.dns_query_results[index] = result
            lookup.pending_query_count -= 1
            if lookup.pending_query_count == 0:
                self._advance_lookup(lookup, tuple(lookup.dns_query_results))

    def _finish_lookup(self, lookup: _ActiveLookup, result: NextHopResult) -> None:
        del self.active_lookups[lookup.hop]
        for callback in lookup.callbacks:
            callback(result)


class DnsSearchList(NamedTuple):
    """The search domains from resolv.conf, which are appended to short host names.

    A name counts as short if it has fewer than `ndots` dots.
    """

    domains: tuple[bytes, ...] = ()
    ndots: int = 1


def read_search_list(path: str) -> DnsSearchList:
    """Read the search list from a resolv.conf(5) file; it is empty if the file is unreadable."""
    domains: tuple[bytes, ...] = ()
    ndots = 1
    try:
        lines = Path(path).read_bytes().splitlines()
    except OSError:
        return DnsSearchList()
    for line in lines:
        keyword, *values = line.split() or [b""]
        if keyword in (b"search", b"domain"):  # the last line wins
            names = [value.lower().strip(b".") for value in values[:_MAX_SEARCH_DOMAINS]]
            domains = tuple(name for name in names if is_dns_name(name))
        elif keyword == b"options":
            ndots_values = [value[6:] for value in values if value.startswith(b"ndots:")]
            ndots = next((int(item) for item in ndots_values if item.isdigit()), ndots)
    return DnsSearchList(domains, ndots)


def make_dns_result(kind: str, result: Any, error: int | None) -> DnsResult:
    """Convert the outcome of a c-ares query into a `DnsResult`.

    `kind` is the queried record type, such as "SRV". A name without such records gives an empty
    result, not a failure.
    """
    if error == pycares.errno.ARES_ENOTFOUND:
        # pycares hides the SOA record, but c-ares responds from its own cache for the negative TTL (RFC 2308 §5).
        return DnsResult(ttl=1)
    if error is not None or not result:
        return DnsResult(failed=error is not None and error not in _NO_RECORDS_ERRORS)
    # The answer section also has the CNAME records that lead to the name, and their TTLs count too.
    records = [record.data for record in result.answer if record.type == _CARES_QUERY_TYPES[kind]]
    if not records:
        return DnsResult()
    ttl = min(record.ttl for record in result.answer)
    if kind == "SRV":
        return DnsResult(tuple(Srv(r.priority, r.weight, r.port, _normalize_dns_name(r.target)) for r in records), ttl)
    if kind == "NAPTR":
        return DnsResult(tuple(_convert_naptr_record(record) for record in records), ttl)
    return DnsResult(tuple(_to_bytes(record.addr) for record in records), ttl)


def _convert_naptr_record(record: Any) -> Naptr:
    return Naptr(
        record.order,
        record.preference,
        _to_bytes(record.flags).upper(),
        _to_bytes(record.service).upper(),
        _to_bytes(record.regexp),
        _normalize_dns_name(record.replacement),
    )


def _to_bytes(text: str | bytes) -> bytes:
    return text if isinstance(text, bytes) else text.encode()


def _normalize_dns_name(text: str | bytes) -> bytes:
    return _to_bytes(text).lower().removesuffix(b".")


def parse_nameservers(nameservers: Iterable[str]) -> tuple[list[str], int]:
    """Parse name server addresses and their common port.

    Raises `ConfigError` if an address is invalid or the ports differ.
    """
    servers: list[str] = []
    ports: set[int] = set()
    errors: list[str] = []
    for text in nameservers:
        host, port = _split_port(text)
        address = address_if_ip_literal(host.encode("ascii", "replace"), port) if port else None
        if address is None:
            errors.append(f"{text!r} is not the address of a name server")
        else:
            servers.append(address.host.decode())
            ports.add(port)
    if len(ports) > 1:
        errors.append("name servers must all listen on the same port")
    if errors:
        raise ConfigError(errors)
    return servers, ports.pop() if ports else DNS_PORT


def _split_port(text: str) -> tuple[str, int]:
    """Split text into host and port, which is 0 if invalid; a bare IPv6 address has no port."""
    host, colon, port = text.rpartition(":")
    if not colon or (":" in host and not host.endswith("]")):
        return text, DNS_PORT
    return host, int(port) if port.isascii() and port.isdecimal() and len(port) <= 5 else 0
