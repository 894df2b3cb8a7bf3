"""In the place of usual_refresh.pyx where nothing is compiled."""

from __future__ import annotations


class UsualRefresh:
    """Leaves every REGISTER to the general code."""

    aor = b""
    conflicts = 0

    def refreshed(self, *request: object) -> bytes | None:
        """None: save.py decides."""
        return None
