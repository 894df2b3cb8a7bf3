"""Pure Python stub for the compiled request forwarding fast path."""

from __future__ import annotations


def build_forwarded_request_fast(*request: object) -> bytes | None:
    """Return None, because the request forwarding fast path exists only in the compiled build.

    The calling code then falls back to `build_forwarded_request`.
    """
    return None
