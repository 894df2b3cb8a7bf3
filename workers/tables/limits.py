"""The shared files for rate limits and the flood guard; recreated at every start."""

from __future__ import annotations

import secrets
from typing import Final

from proxy.limits.algorithms import rate_limit_algorithm_id
from proxy.limits.pid_controller import PidGains
from proxy.shm import rate_limit_admin
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import RateLimitTable
from workers.settings.limits import RatelimitSettings
from workers.settings.sections import Config
from workers.tables.file_specs import SharedFileSpec, TableSetupContext, make_reopen_function_for_upgrade

_RATE_LIMIT_TABLE_FILE: Final = "limits.table"
_FLOOD_SOURCE_TABLE_FILE: Final = "sources.table"
_MIN_PIPES: Final = 1_024
_MAX_PIPES: Final = 65_536  # only those that were used within the counting window need room
# a request count that is never reached in one time unit
_UNLIMITED_REQUEST_COUNT: Final = 0xFFFF_FFFF


def _open_rate_limit_table(context: TableSetupContext) -> RateLimitTable:
    """Create the shared table of rate limit counters, with an entry for each named limit (pipe) in `[ratelimit]`."""
    settings = context.config.ratelimit
    path, timing = (context.delete_old_file_and_get_path(_RATE_LIMIT_TABLE_FILE), build_rate_limit_intervals(settings))
    capacity = settings.capacity or min(max(context.config.location.capacity, _MIN_PIPES), _MAX_PIPES)
    pipes = RateLimitTable.create(path, capacity, timing, seed=secrets.randbits(63))
    rate_limit_admin.set_pid_controller_gains(pipes, PidGains())
    create_configured_rate_limiters(pipes, context.config)
    return pipes


def build_rate_limit_intervals(settings: RatelimitSettings) -> RateLimitIntervals:
    """Build the timing parameters of the rate limits, in milliseconds, from the `[ratelimit]` settings."""
    return RateLimitIntervals(
        counting_interval_ms=settings.timer_interval * 1_000,
        window_size_ms=settings.window_size * 1_000,
        time_slot_length_ms=settings.slot_period,
        is_limit_per_interval_not_second=settings.limit_per_interval,
        idle_expiry_ms=settings.expire_time * 1_000,
    )


def create_configured_rate_limiters(rate_limiters: RateLimitTable, config: Config) -> None:
    """Create the rate limits (pipes) that `[ratelimit]` declares."""
    settings = config.ratelimit
    for pipe in settings.pipes:
        algorithm = rate_limit_algorithm_id(pipe.algorithm or settings.default_algorithm)
        rate_limit_admin.create_configured_rate_limiter(rate_limiters, pipe.name.encode(), pipe.limit, algorithm, 0)


def _open_flood_source_table(context: TableSetupContext) -> FloodSourceTable | None:
    """Create the shared table in which flood protection counts datagrams per source IP address.

    Return None if the `[flood]` settings never ban an address.
    """
    settings = context.config.flood
    if not settings.can_ban:
        return None
    return FloodSourceTable.create(
        context.delete_old_file_and_get_path(_FLOOD_SOURCE_TABLE_FILE),
        settings.capacity,
        sampling_interval_ms=settings.sampling_time_unit * 1_000,
        max_datagrams_per_interval=settings.reqs_density_per_unit if settings.enabled else _UNLIMITED_REQUEST_COUNT,
        seed=secrets.randbits(63),
    )


SHARED_FILE_SPECS: Final = (
    SharedFileSpec(
        "rate_limits", _RATE_LIMIT_TABLE_FILE, _open_rate_limit_table, make_reopen_function_for_upgrade(RateLimitTable)
    ),
    SharedFileSpec(
        "flood_sources",
        _FLOOD_SOURCE_TABLE_FILE,
        _open_flood_source_table,
        make_reopen_function_for_upgrade(FloodSourceTable),
    ),
)
