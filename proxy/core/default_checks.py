"""The mark of a policy that leaves authentication, caller ID screening and permissions to the server."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class DefaultChecks:
    """The feature of every worker, unless its policy has `on_every_request(default_checks=False)`."""

    recorder_sets: frozenset[str] = frozenset()
    """The gateway sets that the policy uses only as recorders."""

    continue_failed_call: Callable[[Any], bool] | None = None
    """Gets the request of a failed call whose handler has ended. Returns True if it has continued the call."""
