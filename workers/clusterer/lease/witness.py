"""The witness: a Redis or Valkey server in which each lease has a key that expires.

A thread talks to it, because the clusterer must not block. That thread also imports the library, which is optional and
can take seconds on a busy machine.
"""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any, Final
from urllib.parse import urlsplit

from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, WitnessRequest, WitnessResponse
from workers.system.clocks import monotonic_ms
from workers.system.kernel_addresses import IpAddress

_TIMEOUT_S: Final = 0.5
_RETRY_DELAY_S: Final = 0.2
# KEYS: the lease's key. ARGV: the request, the node ID and the lifetime of the key.
_SCRIPT: Final = """
local owner = redis.call('GET', KEYS[1]) or ARGV[2]
if ARGV[1] == 'hold' and owner == ARGV[2] then redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3]) end
if ARGV[1] == 'release' and owner == ARGV[2] then redis.call('DEL', KEYS[1]) end
return {redis.call('GET', KEYS[1]) or 0, redis.call('PTTL', KEYS[1])}
"""
# In cluster mode, another server may have the key. Later versions of the library remove the first word.
_REDIRECTION: Final = re.compile(r"(?:MOVED )?\d+ (\S+):(\d+)")


class WitnessClient:
    """Sends the latest request for each key. A request that is replaced before its turn is never sent."""

    def __init__(self, url: str, node: int) -> None:
        self.error = ""  # of the latest request
        self.address: IpAddress | None = None  # of the configured server, once its name has resolved
        self._url = url
        self._node = node
        self._requests: dict[str, WitnessRequest] = {}
        self._responses: dict[str, WitnessResponse] = {}
        self._clients: dict[str, Any] = {}  # by URL
        self._redirections: dict[str, str] = {}  # the URL of each key that another server has
        self._has_requests = threading.Event()
        self._is_closed = threading.Event()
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
        self._is_closed.set()
        self._has_requests.set()

    def _run(self) -> None:
        try:
            import redis
        except ImportError:
            self.error = "the Python package redis is not installed"
            return
        while self._has_requests.wait() and not self._is_closed.is_set():
            self._has_requests.clear()
            try:
                self.address = self.address or _resolve(self._url)
                for key in self._requests:
                    self._responses[key] = self._ask(key)
                self.error = ""
            except (redis.RedisError, OSError, ValueError) as error:
                self.error = str(error) or type(error).__name__
                self._disconnect()
                self._is_closed.wait(_RETRY_DELAY_S)
        self._disconnect()

    def _ask(self, key: str) -> WitnessResponse:
        import redis

        try:
            return self._run_script(key, self._redirections.get(key, self._url))
        except redis.ResponseError as error:
            if not (redirection := _REDIRECTION.fullmatch(str(error))):
                raise
        self._redirections[key] = _replace_server(self._url, *redirection.groups())
        return self._run_script(key, self._redirections[key])

    def _run_script(self, key: str, url: str) -> WitnessResponse:
        from workers.runtime.redis_client import open_redis_client

        if url not in self._clients:
            self._clients[url] = open_redis_client(url, _TIMEOUT_S, _TIMEOUT_S)
        sent_at = monotonic_ms()
        request = self._requests.get(key, WitnessRequest.READ)
        owner, ttl_ms = self._clients[url].eval(_SCRIPT, 1, key, request.value, self._node, WITNESS_KEY_TTL_MS)
        return WitnessResponse(sent_at, int(owner), max(ttl_ms, 0))

    def _disconnect(self) -> None:
        self.address = None
        self._redirections.clear()
        while self._clients:
            self._clients.popitem()[1].close()


def _resolve(url: str) -> IpAddress:
    return ip_address(socket.getaddrinfo(urlsplit(url).hostname, None, type=socket.SOCK_STREAM)[0][4][0])


def _replace_server(url: str, host: str, port: str) -> str:
    parts = urlsplit(url)
    credentials, separator, _ = parts.netloc.rpartition("@")
    bracketed_host = f"[{host}]" if ":" in host else host
    return parts._replace(netloc=f"{credentials}{separator}{bracketed_host}:{port}").geturl()
