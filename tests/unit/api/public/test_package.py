"""The package `sipherd` shows only documented names, and type-checks a user's policy."""

import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import sipherd
from proxy.shm.policy_events import EVENT_NAMES
from sipherd import policy_api
from tests.support.decorated_policies import REFERENCE_POLICY, write_policy
from workers.settings import webhook

ROOT = Path(__file__).parents[4]
MANUAL = (ROOT / "docs/reference/policy-api.md").read_text()
DOCUMENTED = set(re.findall(r"\w+", MANUAL))
OWN = [
    getattr(sipherd, name)
    for name in sipherd.__all__
    if getattr(sipherd, name).__module__.startswith("proxy.api.public")
]
# `--strict` reports an `ignore` that is not needed.
TYPED_TASKS = """
from typing import assert_type
import sipherd

async def on_loop(number: str) -> int: return 1
def in_thread(number: str) -> int: return 1

async def handler() -> None:
""" + "".join(
    f"    assert_type(await sipherd.task{options}({name})('1'), int)\n"
    f"    sipherd.task{options}({name})(1)  # type: ignore[arg-type]\n"
    for options in ("", "(timeout=1)")
    for name in ("on_loop", "in_thread")
)


def public_members(kind):
    owners = [base for base in getattr(kind, "__mro__", [kind]) if base is not tuple]
    members = {name: member for owner in owners for name, member in vars(owner).items()}
    return {name: member for name, member in members.items() if not name.startswith("_")}


def test_package_has_exactly_the_names_in_all():
    assert {*public_members(policy_api)} == {*sipherd.__all__} <= DOCUMENTED


@pytest.mark.parametrize("exported", OWN, ids=lambda each: each.__name__)
def test_every_public_name_is_in_the_manual_and_has_a_docstring_with_an_example(exported):
    assert "Example:" in exported.__doc__
    for name, member in public_members(exported).items() if inspect.isclass(exported) else ():
        assert name in DOCUMENTED
        if inspect.isdatadescriptor(member):
            assert member.__doc__ or f"{name}: " in exported.__doc__, name
        else:
            assert "Example:" in member.__doc__, name
            assert next(iter(inspect.signature(member).parameters)) == "self"


def test_events_are_those_of_the_webhook():
    assert EVENT_NAMES == webhook.WEBHOOK_EVENT_NAMES


def test_mypy_strict_accepts_policies_and_finds_a_bytes_comparison(tmp_path):
    policy = write_policy(tmp_path, REFERENCE_POLICY + '    assert request.uri.user != b"110"\n')
    shipped = [ROOT / "conf/routing.py", *sorted(ROOT.glob("conf/examples/*.py"))]
    (tmp_path / "tasks.py").write_text(TYPED_TASKS)
    shipped.append(tmp_path / "tasks.py")
    command = [sys.executable, "-m", "mypy", "--strict", policy.rename(tmp_path / "p.py"), *shipped]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    (error,) = [line for line in done.stdout.splitlines() if ": error:" in line]
    assert re.search(r"p\.py:\d+: error: Non-overlapping equality", error)
