"""The last known DNS results of a node, for an outage of the name servers (RFC 8767).

They are in a shared file, so that a worker also has them after a crash, an upgrade or a restart.
"""

from __future__ import annotations

import marshal
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from proxy.core.next_hop.dns_cache import DnsQuery, DnsResult, Naptr, Srv
from proxy.errors import ShmError, TableFull
from proxy.shm.script_records import SharedKeyValueStore
from proxy.sip.address import Address, address_from_sockaddr

MAX_STALE_S: Final = 3 * 86_400  # RFC 8767 §5
_MARSHAL_VERSION: Final = 2  # fixed, because the file outlives the Python version
_MAX_EVICTIONS_PER_WRITE: Final = 4
_SOURCES: Final = "SOURCES"  # a pseudo record type
_RECORD_FACTORIES: Final[dict[str, Callable[[Any], Any]]] = {"SRV": Srv._make, "NAPTR": Naptr._make, _SOURCES: tuple}


class LastKnownDnsResults:
    """Stores the latest response to each query. A full table evicts the results that were refreshed longest ago."""

    def __init__(self, table: SharedKeyValueStore, wall_ms: Callable[[], int]) -> None:
        self._table, self._wall_ms = table, wall_ms

    def store(self, query: DnsQuery, result: DnsResult) -> None:
        """Store a name server's response, which may say that there are no records."""
        table, key = self._table, _table_key(query)
        records = [record if isinstance(record, bytes) else tuple(record) for record in result.records]
        payload, expires_at_ms = marshal.dumps(records, _MARSHAL_VERSION), self._wall_ms() + 1_000 * MAX_STALE_S
        with suppress(ShmError):  # the next response is stored again
            for _ in range(1 + _MAX_EVICTIONS_PER_WRITE):
                try:
                    if table.commit(key, table.read_with_cas_token(key)[1], payload, expires_at_ms, 1):
                        return
                except TableFull:
                    table.evict_soonest_expiring(key)

    def load(self, query: DnsQuery) -> DnsResult | None:
        """Return the stored result of a query, or None if there is none or it is too old."""
        key = _table_key(query)
        with suppress(ShmError):
            payload = self._table.read(key)
            if payload is not None and self._table.expires_at(key) > self._wall_ms():
                return DnsResult(tuple(map(_RECORD_FACTORIES.get(query.record_type, bytes), marshal.loads(payload))))
        return None

    def store_sources(self, name: bytes, accepted_until: Mapping[Address, float]) -> None:
        """Store the current and former addresses of a gateway, each with the Unix time at which it expires."""
        records: Any = tuple((address.sockaddr, until) for address, until in accepted_until.items())
        self.store(DnsQuery(name, _SOURCES), DnsResult(records))

    def load_sources(self, name: bytes) -> dict[Address, float]:
        """Return the addresses that any worker has stored with `store_sources`."""
        records: Any = (self.load(DnsQuery(name, _SOURCES)) or DnsResult(())).records
        return {address_from_sockaddr(sockaddr): until for sockaddr, until in records}


def _table_key(query: DnsQuery) -> bytes:
    return b"%s %s" % (query.record_type.encode(), query.name)
