"""Named rate limits (pipes) for policies, with the defaults from the configuration."""

from __future__ import annotations

from typing import NamedTuple

from proxy.core.context import WorkerContext
from proxy.limits import algorithms, bounds
from proxy.limits.algorithms import ALGORITHM_IDS_BY_NAME
from proxy.limits.counters import RATE_LIMIT_TABLE_FULL_ERRORS, REQUESTS_OVER_RATE_LIMIT
from proxy.shm.process_table import Counters
from proxy.shm.rate_limit_table import RateLimitTable

_VERDICT_ADMITTED = 1
_VERDICT_TABLE_FULL = 2


class RateLimitPipeConfig(NamedTuple):
    """The configured limit and algorithm of a rate limit pipe."""

    max_requests: int
    algorithm: int


class Ratelimit:
    """A worker's access to the named rate limits (pipes) in shared memory, which also counts rejected requests."""

    def __init__(
        self,
        pipes: RateLimitTable,
        configured_pipes: dict[str, RateLimitPipeConfig],
        default_algorithm: str,
        counters: Counters,
    ) -> None:
        self.pipes = pipes
        self.counters = counters
        self._configured_pipes = configured_pipes
        self._default_algorithm = algorithms.rate_limit_algorithm_id(default_algorithm)

    def admit_request(self, name: str, limit: int | None, algorithm: str | None, now: float) -> bool:
        """Return True if the rate limit (pipe) called `name` admits one more request. Raise
        ValueError if no limit is given or configured.
        """
        algorithm_id = self._default_algorithm
        config = self._configured_pipes.get(name)
        if config is not None:
            algorithm_id = config.algorithm
            if limit is None:
                limit = config.max_requests
        if limit is None:
            raise ValueError(f"pipe {name} is not declared in [ratelimit] pipes and has no limit")
        if not 0 <= limit <= bounds.MAX_RATE_LIMIT_REQUEST_COUNT:
            raise ValueError(f"limit must be 0 to {bounds.MAX_RATE_LIMIT_REQUEST_COUNT}, not {limit}")
        if algorithm is not None:
            # avoids a function call for the usual spelling
            requested_id = ALGORITHM_IDS_BY_NAME.get(algorithm)
            algorithm_id = algorithms.rate_limit_algorithm_id(algorithm) if requested_id is None else requested_id
        key = name.encode("utf-8", "surrogateescape")  # the name may come from non-UTF-8 bytes
        verdict = self.pipes.check_request(key, limit, algorithm_id, int(now * 1000))
        if verdict == _VERDICT_ADMITTED:
            return True
        self.counters.add(
            RATE_LIMIT_TABLE_FULL_ERRORS if verdict == _VERDICT_TABLE_FULL else REQUESTS_OVER_RATE_LIMIT, 1
        )
        return False


def check_rate_limit(worker: WorkerContext, name: str, limit: int | None, algorithm: str | None) -> bool:
    """Check the rate limit called `name` (an OpenSIPS pipe). If this use is within the limit, count
    it and return True. `limit` and `algorithm` override the configured values.
    """
    rate_limiter = worker.features.get(Ratelimit)
    if rate_limiter is None:
        raise RuntimeError("this node has no pipes")
    return rate_limiter.admit_request(name, limit, algorithm, worker.now)
