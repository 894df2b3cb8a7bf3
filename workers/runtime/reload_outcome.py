"""What has come of the last reload, for who waits for it: on a shared page."""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from proxy.shm.page import Page

RELOADS: Final = "reloads.state"


class ReloadOutcome(NamedTuple):
    """How many reloads have begun and ended, and how the last one did."""

    begun: int = 0
    ended: int = 0
    edition: int = 0  # that serves
    changed: str = ""  # by the last one, if it held
    refused: tuple[str, ...] = ()  # why it did not

    @classmethod
    def read(cls, page: Page) -> ReloadOutcome:
        """The present one."""
        return cls(**json.loads(page.read() or b"{}"))

    def write(self, page: Page) -> None:
        """Let others know."""
        page.write(json.dumps(self._asdict()).encode())
