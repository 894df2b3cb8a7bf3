"""Pure Python stub for the compiled fast path of registration refreshes."""

from __future__ import annotations


class RegisterRefreshFastPath:
    """The pure Python stand-in for the compiled REGISTER refresh fast path; it handles nothing."""

    aor = b""
    commit_conflict_count = 0

    def try_refresh(self, *request: object) -> bytes | None:
        """Return None, so that the general code handles the REGISTER."""
        return None
