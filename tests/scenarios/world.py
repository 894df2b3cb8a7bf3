"""A proxy core without sockets, its clock in the test's hand, and telephones that speak to it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from proxy.api.request import Policy
from workers.settings.policy_script import Script, load_policy
from workers.testing.fake_worker import SECRET, WALL_MS, FakeWorker, Sent, address

__all__ = ["SECRET", "WALL_MS", "Sent", "World", "address", "policy_from"]

DEFAULT_POLICY = Path(__file__).resolve().parents[2] / "conf" / "routing.py"


def policy_from(path: Path) -> Policy:
    """The `on_request` of a script."""
    return load_policy(path).on_request


def script_of(policy: Policy, on_reply: Any = None) -> Script:
    """A script of the functions beside a policy. That one of them hides says nothing about it."""
    functions = (policy, *getattr(policy, "__globals__", {}).values())
    codes = [getattr(each, "__code__", None) for each in functions]
    named = frozenset(name for code in codes for name in getattr(code, "co_names", ()))
    return Script(policy, on_reply, named=named - {"hide", "stand_between"})


class World(FakeWorker):
    """A rehearsal of a policy that is a function of the tests, or of the shipped one."""

    def __init__(self, folder: Path, policy: Policy | Script | None = None, **options: Any) -> None:
        if not isinstance(policy, Script):
            policy = script_of(policy) if policy else load_policy(DEFAULT_POLICY)
        super().__init__(folder, policy, **options)
