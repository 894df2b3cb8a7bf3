"""Opens connections to Redis or a compatible server. The library is optional, so import this module only if needed."""

from __future__ import annotations

from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry


def open_redis_client(url: str, connect_timeout_s: float, timeout_s: float) -> Any:
    """Create a single-connection Redis client that never retries by itself."""
    # Before version 6, the client accepts a certificate for any host.
    tls_options: dict[str, Any] = {"ssl_check_hostname": True} if url.startswith("rediss:") else {}
    return redis.Redis.from_url(
        url,
        single_connection_client=True,
        protocol=2,  # RESP2, which every server and proxy supports
        retry=Retry(NoBackoff(), 0),
        socket_connect_timeout=connect_timeout_s,
        socket_timeout=timeout_s,
        **tls_options,
    )
