"""What a policy has beside its requests; a worker without it has none of these."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from proxy.features.policy_tools.dialplan import Dialplan
from proxy.script_tables.table import ScriptTable


class Bans(Protocol):
    """Whom the flood guard keeps out."""

    def ban(self, address: str, seconds: float) -> bool:
        """Have all nodes drop what an address sends; False for one that is trusted."""

    def note_wrong_password(self, address: str) -> None:
        """Count one, and ban who sends too many."""


class Counting(Protocol):
    """Figures of the policy's own."""

    def count(self, name: str, by: int) -> None:
        """Add to a figure; KeyError for a name that nobody has declared."""


class Toolbox:
    """Everything here may be replaced by a reload."""

    def __init__(self) -> None:
        self.tables: Mapping[str, ScriptTable] = {}  # what the policy keeps, by name
        self.bans: Bans | None = None  # where [flood] is enabled
        self.figures: Counting | None = None
        self.find_password: Callable[..., Any] | None = None  # the policy's, if it has one
        self.owns: Callable[[bytes], bool] = lambda call_id: True  # whether answers come here
        self.dialplan = Dialplan()  # of the database
