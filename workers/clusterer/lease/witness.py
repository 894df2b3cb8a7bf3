"""The witness: a Redis or Valkey server in which each lease has a key that expires.

A thread talks to it, because the clusterer must not block.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any, Final

import redis

from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, WitnessRequest, WitnessResponse
from workers.runtime.redis_client import open_redis_client
from workers.system.clocks import monotonic_ms

_TIMEOUT_S: Final = 0.5
# KEYS: the lease's key, and that of a challenge. ARGV: the request, the node ID and the lifetime of a key.
_SCRIPT: Final = """
local owner = redis.call('GET', KEYS[1]) or ARGV[2]
if ARGV[1] == 'hold' and owner == ARGV[2] then redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3]) end
if ARGV[1] == 'release' and owner == ARGV[2] then redis.call('DEL', KEYS[1]) end
if ARGV[1] == 'challenge' and owner ~= ARGV[2] then redis.call('SET', KEYS[2], owner, 'PX', ARGV[3]) end
return {redis.call('GET', KEYS[1]) or 0, redis.call('PTTL', KEYS[1]), redis.call('GET', KEYS[2]) == ARGV[2] and 1 or 0}
"""


class WitnessClient:
    """Sends the latest request for each key. A request that is replaced before its turn is never sent."""

    def __init__(self, url: str, node: int) -> None:
        self.error = ""  # of the latest request
        self.is_refusing = False  # the server is known to be stopped, or rejects the requests
        self._url, self._node = url, node
        self._requests: dict[str, WitnessRequest] = {}
        self._responses: dict[str, WitnessResponse] = {}
        self._has_requests, self._is_closed = threading.Event(), False
        threading.Thread(target=self._run, name="witness", daemon=True).start()

    def send(self, requests: Mapping[str, WitnessRequest]) -> None:
        """Replace the waiting requests, by key."""
        self._requests = dict(requests)
        self._has_requests.set()

    def take_response(self, key: str) -> WitnessResponse | None:
        """Return the latest response for a key, unless it has been returned before."""
        return self._responses.pop(key, None)

    def close(self) -> None:
        """End the thread after its current request."""
        self._is_closed = True
        self._has_requests.set()

    def _run(self) -> None:
        client = None
        while self._has_requests.wait() and not self._is_closed:
            self._has_requests.clear()
            try:
                client = client or open_redis_client(self._url, _TIMEOUT_S, _TIMEOUT_S)
                for key in self._requests:
                    self._responses[key] = self._ask(client, key)
            except (redis.RedisError, OSError) as error:
                self.error, self.is_refusing = str(error) or type(error).__name__, _is_refusal(error)
            else:
                self.error, self.is_refusing = "", False
        if client is not None:
            client.close()

    def _ask(self, client: Any, key: str) -> WitnessResponse:
        sent_at, arguments = monotonic_ms(), (self._requests[key].value, self._node, WITNESS_KEY_TTL_MS)
        owner, ttl_ms, is_challenged = client.eval(_SCRIPT, 2, key, f"{key}:challenge", *arguments)
        return WitnessResponse(sent_at, int(owner), max(ttl_ms, 0), bool(is_challenged))


def _is_refusal(error: BaseException) -> bool:
    """Return True if an error shows that the witness's machine is reachable, but its service gives no votes."""
    is_rejected = isinstance(error, (redis.ResponseError, redis.AuthenticationError))
    return is_rejected or isinstance(error.__context__, ConnectionRefusedError)
