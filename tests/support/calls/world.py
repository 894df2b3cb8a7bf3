"""A proxy core without sockets and with a test-controlled clock."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import sipherd
from proxy.api.public.decorators import HandlerRegistration
from proxy.api.public.handlers import PolicyHandlers
from sipherd.testing.fake_worker import SIGNING_SECRET, START_UNIX_TIME_MS, FakeWorker, Sent, address
from workers.policy.policy_script import RoutingScript, load_policy

__all__ = ["SIGNING_SECRET", "START_UNIX_TIME_MS", "Policy", "Sent", "World", "address"]

DEFAULT_POLICY = Path(__file__).resolve().parents[3] / "conf" / "routing.py"


Policy = Callable[[sipherd.Request], Coroutine[Any, Any, None]]


def script_of(policy: Policy, on_reply: Any = None) -> RoutingScript:
    """Return a script with `policy` as its `on_every_request` handler, without the default checks.

    It counts as using what any function of the policy's module uses, except topology hiding.
    """
    functions = (policy, *getattr(policy, "__globals__", {}).values())
    codes = [getattr(function, "__code__", None) for function in functions]
    names = frozenset(name for code in codes for name in getattr(code, "co_names", ())) - {"hide_topology", "b2bua"}
    by_decorator = {"on_every_request": policy, "on_reply": on_reply}
    handlers = PolicyHandlers(
        [HandlerRegistration(*item, (), {"default_checks": False}, "") for item in by_decorator.items() if item[1]],
        names,
    )
    return RoutingScript(handlers, referenced_identifiers=names)


def use_policy(world: FakeWorker, policy: Policy) -> None:
    """Make `policy` the `on_every_request` handler of a running worker, and change nothing else."""
    world.core.policy = script_of(policy).on_request


class World(FakeWorker):
    """A fake worker that runs a policy function from the tests, or the shipped policy."""

    def __init__(self, directory: Path, policy: Policy | RoutingScript | None = None, **options: Any) -> None:
        if not isinstance(policy, RoutingScript):
            policy = script_of(policy) if policy else load_policy(DEFAULT_POLICY)
        super().__init__(directory, policy, **options)
