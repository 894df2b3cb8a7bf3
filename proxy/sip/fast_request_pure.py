"""Pure Python stub for the compiled request forwarding fast path."""

from __future__ import annotations


def fast_forwarded_request(*request: object) -> bytes | None:
    """Return None, so that the caller always falls back to `build_forwarded_request`."""
    return None
