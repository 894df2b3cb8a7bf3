"""Overload control in a worker: building its rules and logging overload periods."""

from __future__ import annotations

import os
from typing import Final

from proxy.limits.counters import OVERLOAD_EPISODES
from proxy.limits.overload import LoadShedder, OverloadRules
from proxy.shm.process_table import Counters
from workers.runtime.logs import Log
from workers.settings.sections import Config

# seconds without load shedding after which the overload is over
OVERLOAD_ENDS_AFTER_NO_SHEDDING_S: Final = 5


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
                self._counters.add(OVERLOAD_EPISODES, 1)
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
