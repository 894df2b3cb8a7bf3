"""Pure Python stub for the compiled fast path of registration refreshes."""

from __future__ import annotations


class FastRefresh:
    """Stub fast path that leaves every REGISTER to the general code."""

    aor = b""
    conflicts = 0

    def try_refresh(self, *request: object) -> bytes | None:
        """Return None, so that the general code handles the REGISTER."""
        return None
