"""Publishes the state of the CDR copies as statistics, from which the control process derives its warnings."""

from __future__ import annotations

from typing import Final

from proxy.limits import counters
from workers.archiver.exchange import SegmentExchange
from workers.cdrs.catalog import DAY_MS, GapCause
from workers.cdrs.completeness import find_gaps
from workers.cdrs.space import list_space_problems
from workers.cdrs.store import CopyStore
from workers.runtime.child import ChildProcessContext

_ERROR_LOG_INTERVAL_S: Final = 60.0
_FORECAST_INTERVAL_S: Final = 30.0
_ERROR_EXPIRY_S: Final = 5.0  # a lasting error recurs sooner


class CopyReporter:
    """Measures how far the copies lag behind, and logs gaps and disk errors. `now` is in monotonic seconds."""

    def __init__(self, context: ChildProcessContext, store: CopyStore, exchange: SegmentExchange, now: float) -> None:
        self._context, self._store, self._exchange = context, store, exchange
        self._counters = context.tables.process_table.counters(context.process_table_row)
        self._own_cdrs_copied_at = now
        # What this node had at some time, and no peer has confirmed yet. Under load there is always something newer.
        self._unconfirmed_sizes: dict[str, int] = {}
        self._unconfirmed_since = now
        self._logged_gaps: set[str] = set()
        self._next_error_log_at = self._error_expires_at = self._next_forecast_at = now

    def on_own_cdrs_copied(self, now: float) -> None:
        """Record that the CDR file has been read to its end."""
        self._own_cdrs_copied_at = now

    def on_disk_error(self, error: OSError, now: float) -> None:
        """Count an operation that will be retried, and log it unless another was logged within a minute."""
        self._counters.add(counters.CDR_COPY_FAILURES)
        self._store.catalog.own_source.disk_errno, self._error_expires_at = error.errno or 0, now + _ERROR_EXPIRY_S
        if now >= self._next_error_log_at:
            self._next_error_log_at = now + _ERROR_LOG_INTERVAL_S
            path = error.filename or self._store.directory
            self._context.log.error("cannot copy CDRs, will retry", file=path, reason=error.strerror)

    def on_index_failure(self, reason: str) -> None:
        """Log that the index could not be updated."""
        self._context.log.warning("cannot index CDRs, will retry", reason=reason)

    def publish(self, now: float, now_ms: int) -> None:
        """Update the gauges, and log new gaps."""
        catalog = self._store.catalog
        if now >= self._error_expires_at:
            catalog.own_source.disk_errno = 0
        if now >= self._next_forecast_at:
            self._next_forecast_at = now + _FORECAST_INTERVAL_S
            problems = list_space_problems(catalog, self._context.config.dialog, now_ms)
            self._counters.set(counters.CDR_SPACE_PROBLEMS, len(list(problems)))
        is_single_node = not self._context.config.cluster.is_clustering_enabled
        if is_single_node or self._exchange.is_on_a_peer(self._unconfirmed_sizes.items()):
            self._unconfirmed_sizes, self._unconfirmed_since = dict(catalog.stored_bytes), now
        lag_s = now - min(self._unconfirmed_since, self._own_cdrs_copied_at)
        self._counters.set(counters.CDR_COPY_LAG_SECONDS, max(int(lag_s), 0))
        self._counters.set(counters.CDR_COPY_BYTES, sum(catalog.stored_bytes.values()))
        expiry_ms = now_ms - self._context.config.dialog.cdr_copy_days * DAY_MS
        gaps = [
            gap
            for gap in find_gaps(catalog, self._store.state.peers, now_ms)
            if gap.cause != GapCause.UNLISTED_FILES and gap.last_ms >= expiry_ms
        ]
        self._counters.set(counters.CDR_COPY_GAPS, len(gaps))
        for gap in gaps:
            if gap.key not in self._logged_gaps:
                self._context.log.error("gap in the CDR copies", reason=gap.describe())
        self._logged_gaps = {gap.key for gap in gaps}
