"""Adds this node's calls to the totals per gateway and hour (workers/runtime/gateway_quality.py)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from proxy.cluster.gateway_states import RECORD_KIND_HOURLY_TOTALS, GatewayStateStore
from proxy.errors import ShmError, TableFull
from proxy.shm import gateway_table
from proxy.versions.hlc import HybridClock
from workers.runtime import gateway_quality as quality
from workers.runtime.child import ChildProcessContext

_SAMPLE_INTERVAL_S: Final = 5
_MAX_FILL_LEVEL: Final = 0.5  # the rest of the table is kept for the gateways' states
_COUNTER_BY_TOTAL: Final = {
    quality.ATTEMPTS: gateway_table.CALLS_ATTEMPTED_COUNTER,
    quality.ANSWERED: gateway_table.CALLS_ANSWERED_COUNTER,
    quality.RANG: gateway_table.CALLS_RINGING_OR_ANSWERED_COUNTER,
    quality.PDD_MS: gateway_table.POST_DIAL_DELAY_MS_COUNTER,
}


class GatewayQualitySampler:
    """Stores the increase of the workers' gateway counters, and the durations and costs of the ended calls."""

    def __init__(
        self,
        context: ChildProcessContext,
        ended_calls: dict[bytes, list[tuple[int, int]]],
        list_names: Callable[[], list[bytes]],
    ) -> None:
        self._context, self._ended_calls, self._list_names = context, ended_calls, list_names
        self._store = GatewayStateStore(context.tables.gateway_states, context.config.node.id, HybridClock())
        self._counters = self._read_counters(range(context.tables.gateways.row_count))
        self._sampled_at = self._expired_hour = 0

    def tick(self, wall_ms: int) -> None:
        """Take a sample if one is due."""
        if not 0 <= wall_ms // 1_000 - self._sampled_at < _SAMPLE_INTERVAL_S:
            self.sample(wall_ms)

    def sample(self, wall_ms: int) -> None:
        """Add everything since the previous sample to the current hour."""
        self._sampled_at, failure = wall_ms // 1_000, None
        for gateway, increase in self._take_increases().items():
            try:
                self._add(gateway, increase, wall_ms)
            except ShmError as error:
                failure = error
        try:
            self._remove_expired(wall_ms)
        except ShmError as error:
            failure = error
        if failure is not None:
            self._context.log.warning("cannot store gateway statistics", reason=failure)

    def _read_counters(self, rows: Iterable[int]) -> dict[bytes, quality.CallTotals]:
        table, counters = self._context.tables.gateways, {}
        for row in rows:
            if row >= 0 and table.read_counter(row, gateway_table.CALLS_ATTEMPTED_COUNTER):
                totals = {name: table.read_counter(row, index) for name, index in _COUNTER_BY_TOTAL.items()}
                failures = {str(code): count for code, count in table.failures_by_code(row).items()}
                counters[table.gateway_name(row)] = Counter(totals | failures)
        return counters

    def _take_increases(self) -> dict[bytes, quality.CallTotals]:
        counters = self._read_counters(map(self._context.tables.gateways.find_row, self._list_names()))
        increases = {name: totals - self._counters.get(name, Counter()) for name, totals in counters.items()}
        self._counters |= counters
        for gateways, calls in self._ended_calls.items():
            durations_ms, costs = zip(*calls, strict=True)
            ended = {quality.ENDED: len(calls), quality.DURATION_MS: sum(durations_ms), quality.COST: sum(costs)}
            increases.setdefault(gateways.rpartition(b" ")[2], Counter()).update(ended)
        self._ended_calls.clear()
        return {name: increase for name, increase in increases.items() if increase}

    def _add(self, gateway: bytes, increase: quality.CallTotals, wall_ms: int) -> None:
        store, hour = self._store, quality.hour_of(wall_ms // 1_000)
        key = b"%d\0%b" % (store.local_node_id, gateway)
        record = store.get(RECORD_KIND_HOURLY_TOTALS, key)
        hours = {} if record is None else quality.decode_hours(record.payload, wall_ms // 1_000)
        if hour not in hours and store.table.fill_level > _MAX_FILL_LEVEL:
            if not hours:
                raise TableFull("too many gateways have calls")
            del hours[min(hours)]
        hours.setdefault(hour, Counter()).update(increase)
        store.write_state(RECORD_KIND_HOURLY_TOTALS, key, quality.encode_hours(hours), wall_ms)

    def _remove_expired(self, wall_ms: int) -> None:
        """Once an hour, remove the records without recent calls, including those of nodes that have left."""
        hour = quality.hour_of(wall_ms // 1_000)
        if hour == self._expired_hour:
            return
        self._expired_hour = hour
        for record in list(self._store.iter_states_of_type(RECORD_KIND_HOURLY_TOTALS)):
            if not quality.decode_hours(record.payload, wall_ms // 1_000):
                self._store.remove_state(RECORD_KIND_HOURLY_TOTALS, b"\0".join(record.gateway_or_node_key), wall_ms)
