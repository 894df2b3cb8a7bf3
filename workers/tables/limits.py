"""The shared files for rate limits and the flood guard; recreated at every start."""

from __future__ import annotations

import secrets
from typing import Final

from proxy.limits.algorithms import number_of
from proxy.limits.feedback import Gains
from proxy.shm import pipe_view
from proxy.shm.pipe_layout import Timing
from proxy.shm.pipes import Pipes
from proxy.shm.sources import Sources
from workers.settings.limits import RatelimitSettings
from workers.settings.sections import Config
from workers.tables.opening import Opening, SharedFile, by

LIMITS: Final = "limits.table"
SOURCES: Final = "sources.table"
ANY_NUMBER: Final = 0xFFFF_FFFF  # a request count that is never reached in one time unit


def open_pipes(opening: Opening) -> Pipes:
    """Create the rate limit table with the pipes declared in the configuration."""
    settings = opening.config.ratelimit
    path, timing = opening.anew(LIMITS), timing_of(settings)
    pipes = Pipes.create(path, settings.capacity, timing, seed=secrets.randbits(63))
    pipe_view.set_gains(pipes, Gains())
    declare_pipes(pipes, opening.config)
    return pipes


def timing_of(settings: RatelimitSettings) -> Timing:
    """Convert the [ratelimit] settings to the pipes' timing parameters in ms."""
    return Timing(
        timer_interval=settings.timer_interval * 1_000,
        window_size=settings.window_size * 1_000,
        slot_period=settings.slot_period,
        limit_per_interval=settings.limit_per_interval,
        expire_time=settings.expire_time * 1_000,
    )


def declare_pipes(pipes: Pipes, config: Config) -> None:
    """Create the pipes listed in the configuration, with their limits."""
    settings = config.ratelimit
    for pipe in settings.pipes:
        algorithm = number_of(pipe.algorithm or settings.default_algorithm)
        pipe_view.declare(pipes, pipe.name.encode(), pipe.limit, algorithm, 0)


def open_sources(opening: Opening) -> Sources | None:
    """Create the flood guard's source table; return None if bans are not used."""
    settings = opening.config.flood
    if not settings.bans:
        return None
    return Sources.create(
        opening.anew(SOURCES),
        settings.capacity,
        unit=settings.sampling_time_unit * 1_000,
        density=settings.reqs_density_per_unit if settings.enabled else ANY_NUMBER,
        seed=secrets.randbits(63),
    )


FILES: Final = (
    SharedFile("pipes", LIMITS, open_pipes, by(Pipes)),
    SharedFile("sources", SOURCES, open_sources, by(Sources)),
)
