"""The mark of a policy that leaves authentication, caller ID screening and permissions to the server."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class DefaultChecks:
    """The feature of every worker, unless its policy has `on_every_request(default_checks=False)`."""

    recorder_sets: frozenset[str] = frozenset()
    """The gateway sets that the policy uses only as recorders."""
