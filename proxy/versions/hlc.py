"""The hybrid logical clock (HLC) that assigns a version to every change of a replicated record.

A version is an unsigned 64-bit integer: 48 bits of wall clock milliseconds and a 16-bit counter.
The caller passes in the wall clock time. Versions always increase, even if that time jumps, stops
or goes back.
"""

from __future__ import annotations

from proxy.errors import VersionClockOverflowError

_LOGICAL_COUNTER_BITS = 16
_MILLISECONDS_MASK = 0xFFFF_FFFF_FFFF
_MAX_VERSION = 0xFFFF_FFFF_FFFF_FFFF


class HybridClock:
    """A hybrid logical clock that gives each change to a replicated record an increasing version.

    Each process has its own. `max_peer_clock_lead_ms` limits how far ahead of the local time a
    peer's version may be.
    """

    def __init__(self, max_peer_clock_lead_ms: int = 60_000) -> None:
        if max_peer_clock_lead_ms < 0:
            raise ValueError("a peer's clock lead cannot be negative")
        self.max_peer_clock_lead_ms = max_peer_clock_lead_ms
        self.last_version = 0

    def next_version(self, now_ms: int, previous_version: int = 0) -> int:
        """Return a new version that is higher than `previous_version` and than any issued or received so far."""
        wall_version = (now_ms & _MILLISECONDS_MASK) << _LOGICAL_COUNTER_BITS
        last = self.last_version if self.last_version > previous_version else previous_version
        if wall_version > last:
            self.last_version = wall_version
        elif last == _MAX_VERSION:
            raise VersionClockOverflowError("the hybrid clock has reached its last version")
        else:
            # A counter overflow carries into the milliseconds, so the version still increases.
            self.last_version = last + 1
        return self.last_version

    def observe_peer_version(self, version: int, now_ms: int) -> bool:
        """Advance the clock to a peer's version; return False if it is too far in the future."""
        if (version >> _LOGICAL_COUNTER_BITS) > (now_ms & _MILLISECONDS_MASK) + self.max_peer_clock_lead_ms:
            return False
        if version > self.last_version:
            self.last_version = version
        return True


def version_timestamp_ms(version: int) -> int:
    """Return the wall clock part of a version, in milliseconds."""
    return version >> _LOGICAL_COUNTER_BITS
