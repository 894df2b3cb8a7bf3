"""How the code behind an administrative command reports to the command line."""

from __future__ import annotations

from typing import Any, Protocol


class Report(Protocol):
    """A command's output. `fields` describe the outcome for `--json`, also after a failure."""

    fields: dict[str, Any]

    def say(self, text: str) -> None:
        """Report progress or a result."""

    def warn(self, text: str) -> None:
        """Report something that does not make the command fail."""
