"""Connection admission control: limits on the total and per source address."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """The connection limits and timeouts from the [streams] settings."""

    max_connections: int
    max_connections_per_source: int
    max_pending_handshakes: int
    # True if a source is exempt from `max_connections_per_source`
    is_source_exempt: Callable[[int], bool]
    max_pending_request_bytes: int  # total size of requests awaiting a response
    max_unsent_bytes: int  # send queue limit per connection
    registered_idle_timeout_s: float  # idle timeout of a connection with a registration
    ringing_call_idle_timeout_s: float  # idle timeout of a connection with a ringing call
    idle_timeout_s: float = 120.0  # idle timeout of any other connection that has been used
    max_call_duration_s: float = 43_200.0  # how long a call keeps its connection open


class ConnectionAdmission:
    """Admission control for TCP, TLS and WebSocket connections.

    It counts the open connections, in total and per source address, and checks them against the
    configured limits.
    """

    def __init__(self, limits: ConnectionLimits) -> None:
        self.limits = limits
        self.open_connection_count = 0
        self.pending_handshake_count = 0
        self.connection_count_by_source: dict[int, int] = {}
        # how many more connections each banned source may open
        self.allowance_by_banned_source: dict[int, int] = {}

    def is_full(self) -> bool:
        """Return True if the limit on open connections has been reached."""
        return self.open_connection_count >= self.limits.max_connections

    def is_at_handshake_limit(self) -> bool:
        """Return True if new connections must wait because too many handshakes are in progress."""
        return self.pending_handshake_count >= self.limits.max_pending_handshakes

    def try_admit(self, source: int) -> bool:
        """Count a new connection; return False if its source is at one of its limits."""
        if source in self.allowance_by_banned_source:
            if not self.allowance_by_banned_source[source]:
                return False
            self.allowance_by_banned_source[source] -= 1
        count = self.connection_count_by_source.get(source, 0)
        if count >= self.limits.max_connections_per_source and not self.limits.is_source_exempt(source):
            return False
        self.connection_count_by_source[source] = count + 1
        self.open_connection_count += 1
        return True

    def release_connection(self, source: int) -> None:
        """Count a connection from `source` as closed."""
        self.open_connection_count -= 1
        count = self.connection_count_by_source.pop(source) - 1
        if count:
            self.connection_count_by_source[source] = count
