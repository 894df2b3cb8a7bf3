"""A proxy core without sockets and with a test-controlled clock."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from proxy.api.request import Policy
from sipherd.testing.fake_worker import SIGNING_SECRET, START_UNIX_TIME_MS, FakeWorker, Sent, address
from workers.policy.policy_script import RoutingScript, load_policy

__all__ = ["SIGNING_SECRET", "START_UNIX_TIME_MS", "Sent", "World", "address", "policy_from"]

DEFAULT_POLICY = Path(__file__).resolve().parents[3] / "conf" / "routing.py"


def policy_from(path: Path) -> Policy:
    """Load a script and return its `on_request`."""
    return load_policy(path).on_request


def script_of(policy: Policy, on_reply: Any = None) -> RoutingScript:
    """Build a `RoutingScript` from a policy's module, ignoring other functions' topology hiding."""
    functions = (policy, *getattr(policy, "__globals__", {}).values())
    codes = [getattr(function, "__code__", None) for function in functions]
    identifiers = frozenset(name for code in codes for name in getattr(code, "co_names", ()))
    return RoutingScript(policy, on_reply, referenced_identifiers=identifiers - {"hide", "stand_between"})


class World(FakeWorker):
    """A fake worker that runs a policy function from the tests, or the shipped policy."""

    def __init__(self, directory: Path, policy: Policy | RoutingScript | None = None, **options: Any) -> None:
        if not isinstance(policy, RoutingScript):
            policy = script_of(policy) if policy else load_policy(DEFAULT_POLICY)
        super().__init__(directory, policy, **options)
