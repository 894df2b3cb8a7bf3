"""The mark of a policy that leaves authentication, caller ID screening and permissions to the server."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class DefaultChecks:
    """The feature of a worker whose policy has `on_request` handlers, and so gets the server's default checks."""

    recorder_sets: frozenset[str] = frozenset()
    """The gateway sets that the policy uses only as recorders."""
