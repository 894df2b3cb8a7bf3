"""DNS query and result types, and a cache that honours their TTLs."""

from __future__ import annotations

from typing import NamedTuple

from proxy.limits.bounds import MAX_DNS_CACHE_ENTRIES

# Reasons for a failed lookup.
NO_SUCH_HOST = "no such host"
DNS_TIMEOUT = "DNS timeout"
DNS_QUEUE_FULL = "too many pending DNS queries"
DNS_ERROR_RESOLVER_CLOSED = "the resolver is closed"
# temporary failures: the host may exist
TEMPORARY_DNS_FAILURES = frozenset({DNS_TIMEOUT, DNS_QUEUE_FULL, DNS_ERROR_RESOLVER_CLOSED})


class DnsQuery(NamedTuple):
    """A DNS query: a lower-case name without trailing dot, and "A", "AAAA", "SRV" or "NAPTR"."""

    name: bytes
    record_type: str


class Naptr(NamedTuple):
    """A NAPTR record (RFC 3403); `flags` and `service` are in upper case."""

    order: int
    preference: int
    flags: bytes
    service: bytes
    regexp: bytes
    replacement: bytes


class Srv(NamedTuple):
    """An SRV record (RFC 2782); an empty `target` means that the service is not offered."""

    priority: int
    weight: int
    port: int
    target: bytes


class DnsResult(NamedTuple):
    """The result of one DNS query: its records, or a failure if `failed` is set.

    A and AAAA records are IP addresses in text form. `records` is empty if the name has none.
    """

    records: tuple[bytes, ...] | tuple[Srv, ...] | tuple[Naptr, ...] = ()
    ttl: int = 0  # seconds; if 0 in a negative result, `DnsCache` uses its own
    failed: bool = False  # timeout or server error


class _CacheEntry(NamedTuple):
    result: DnsResult
    expires_at: float
    is_stale: bool  # the last known result, used because the name servers fail (RFC 8767)


class DnsCache:
    """A bounded DNS cache with negative entries; times are seconds of a monotonic clock."""

    def __init__(
        self, capacity: int = MAX_DNS_CACHE_ENTRIES, max_ttl: int = 3600, negative_ttl: int = 30, failure_ttl: int = 2
    ) -> None:
        self.capacity = capacity
        self.max_ttl = max_ttl
        self.negative_ttl = negative_ttl
        self.failure_ttl = failure_ttl
        self._results: dict[DnsQuery, _CacheEntry] = {}

    def __len__(self) -> int:
        return len(self._results)

    def get(self, query: DnsQuery, now: float) -> DnsResult | None:
        """Return the cached result of a query, or None if it is missing or expired."""
        entry = self._results.get(query)
        return None if entry is None or entry.expires_at <= now else entry.result

    def is_stale(self, query: DnsQuery) -> bool:
        """Return True if a query's latest entry, which may have expired, is a stale result."""
        entry = self._results.get(query)
        return entry is not None and entry.is_stale

    def put(self, query: DnsQuery, result: DnsResult, now: float, is_stale: bool = False) -> None:
        """Cache a DNS result, evicting the oldest entry if the cache is full. A stale one lasts like a failure."""
        seconds = self.failure_ttl if is_stale else self._cache_ttl_for_result(result)
        self._results.pop(query, None)
        if seconds <= 0 or self.capacity <= 0:
            return
        while len(self._results) >= self.capacity:
            del self._results[next(iter(self._results))]
        self._results[query] = _CacheEntry(result, now + seconds, is_stale)

    def _cache_ttl_for_result(self, result: DnsResult) -> int:
        if result.failed:
            return self.failure_ttl
        if not result.records:
            return result.ttl or self.negative_ttl
        return min(result.ttl, self.max_ttl)
