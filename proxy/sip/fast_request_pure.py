"""In the place of usual_request.pyx where nothing is compiled."""

from __future__ import annotations


def sent_on(*request: object) -> bytes | None:
    """None: forwarded_request() in patching.py writes it all."""
    return None
