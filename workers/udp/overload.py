"""Overload control in a worker: building its rules, logging overload periods and noticing lost requests."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

from proxy.limits import counters as counter_ids
from proxy.limits.overload import LoadShedder, OverloadRules
from proxy.shm.process_table import Counters
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW
from workers.runtime.logs import Log
from workers.settings.sections import Config
from workers.tables.shared_files import SharedTables

# seconds without load shedding after which the overload is over
OVERLOAD_ENDS_AFTER_NO_SHEDDING_S: Final = 5
_LOST_REQUEST_COUNTERS: Final = (
    counter_ids.SHED_REGISTERS,
    counter_ids.SHED_REGISTER_REFRESHES,
    counter_ids.SHED_INVITES,
    counter_ids.SHED_AFTER_LONG_QUEUEING,
    counter_ids.SHED_BY_KERNEL_FILTER,
    counter_ids.DATAGRAMS_DROPPED_BY_KERNEL,
    counter_ids.DATAGRAMS_DROPPED_AFTER_WORKER_STALL,
    counter_ids.REJECTED_DURING_SHUTDOWN,
    counter_ids.DROPPED_DURING_SHUTDOWN,
)


def build_overload_rules(config: Config) -> OverloadRules:
    """Build the overload control rules from the `[overload]` settings."""
    settings = config.overload
    return OverloadRules(
        settings.target_ms / 1_000, settings.stale_ms / 1_000, float(settings.answers_per_second), settings.retry_after
    )


def random_salt_for_load_shedding() -> int:
    """Return a random salt, so that each process sheds a different subset of requests."""
    return int.from_bytes(os.urandom(4), "little")


class OverloadLogger:
    """Logs when a worker starts and stops rejecting requests because of overload."""

    def __init__(self, shedder: LoadShedder, counters: Counters, log: Log) -> None:
        self._load_shedder = shedder
        self._counters = counters
        self._log = log
        self._overload_duration_s = 0  # duration of the current overload
        self._seconds_without_shedding = 0  # trailing seconds without load shedding

    def log_overload_start_or_end(self) -> None:
        """Check the shedding rate and log the start or end of an overload; call once a second."""
        shed_fraction = self._load_shedder.shed_fraction
        if not self._overload_duration_s:
            if shed_fraction > 0:
                self._overload_duration_s = 1
                self._counters.add(counter_ids.OVERLOAD_EPISODES, 1)
                self._log.warning(
                    "overloaded",
                    delay_ms=round(self._load_shedder.standing_queue_delay_s * 1_000),
                    turned_away=f"{shed_fraction:.0%}",
                )
            return
        self._overload_duration_s += 1
        self._seconds_without_shedding = 0 if shed_fraction > 0 else self._seconds_without_shedding + 1
        if self._seconds_without_shedding >= OVERLOAD_ENDS_AFTER_NO_SHEDDING_S:
            self._log.notice("overload ended", seconds=self._overload_duration_s - self._seconds_without_shedding)
            self._overload_duration_s = self._seconds_without_shedding = 0


class LostRequestWatch:
    """Calls `on_requests_lost` after any worker of the node has shed or dropped requests."""

    def __init__(self, tables: SharedTables, on_requests_lost: Callable[[], None]) -> None:
        self._tables = tables
        self._on_requests_lost = on_requests_lost
        self._lost_count = self._count_lost_requests()

    def tick(self) -> None:
        """Compare the workers' counters with their previous values; call once a second."""
        previous, self._lost_count = self._lost_count, self._count_lost_requests()
        if self._lost_count != previous:
            self._on_requests_lost()

    def _count_lost_requests(self) -> int:
        rows = (FIRST_WORKER_PROCESS_TABLE_ROW + index for index in self._tables.worker_table.active_slots())
        return sum(sum(map(self._tables.process_table.counters(row).get, _LOST_REQUEST_COUNTERS)) for row in rows)
