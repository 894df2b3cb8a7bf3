"""Pure Python stub for the compiled request forwarding fast path."""

from __future__ import annotations


def sent_on(*request: object) -> bytes | None:
    """Return None, so that the caller always falls back to `forwarded_request`."""
    return None
