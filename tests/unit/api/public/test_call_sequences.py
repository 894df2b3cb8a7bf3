"""Generated sequences of API calls, each compared with a model that follows the manual."""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import pytest

import sipherd
from proxy.api.public.values import copy_target
from proxy.registrar.lookup import Target, target_for
from sipherd.testing import PolicyKit, Sent

POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    await handler(request)

@sipherd.on_branch
def mark(request, branch):
    branch.add_header("X-Branch", "1")
"""
LISTENERS = ["192.0.2.100:5060", "192.0.2.100:5062"]


@pytest.fixture(params=[None, []], ids=["untracked", "tracked"])
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> PolicyKit:
    (tmp_path / "policy.py").write_text(POLICY)
    return PolicyKit(tmp_path / "policy.py", listeners=LISTENERS, profiles=request.param)


def invite(kit: PolicyKit, handler: Callable[..., Any], **options: Any) -> list[Sent]:
    kit.world.script.namespace["handler"] = handler
    sent = kit.request("INVITE", "sip:bob@example.com", **options)
    assert not kit.count("sipherd:policy_errors")
    return [each for each in sent if each.line.startswith("INVITE")]


def values(sent: Sent, name: str) -> list[str]:
    return [value.decode() for value in sent.message.named(name.encode())]


def edit_headers(rng: random.Random, headers: sipherd.Headers, model: list[str]) -> list[str]:
    """Change Subject in random ways, and return the values that it must then have."""
    for _ in range(rng.randrange(4)):
        name, value = rng.choice(["Subject", "subject", "s"]), rng.choice("ab")
        match rng.randrange(6):
            case 0 | 1:
                headers.add(name, value)
                model = [value, *model]
            case 2 | 3:
                headers.append(name, value)
                model = [*model, value]
            case 4:
                headers[name], model = value, [value]
            case _:
                assert headers.pop(name) == next(iter(model), None)
                model = []
        assert headers.get_all(name) == model == [text for key, text in headers.items() if key[0] in "sS"]
    return model


def test_headers_are_sent_as_the_policy_reads_them(kit: PolicyKit) -> None:
    rng, expected = random.Random(1), []

    async def handler(request: sipherd.Request) -> None:
        common = edit_headers(rng, request.headers, request.headers.get_all("Subject"))
        saved, first = request.save_changes(), sipherd.Target("sip:first@192.0.2.61")
        own = edit_headers(rng, request.headers, common)
        request.restore_changes(saved, target=first)
        request.relay([first, "sip:second@192.0.2.62"])
        expected[:] = own, common, edit_headers(rng, request.headers, common)
        request.relay("sip:third@192.0.2.63")

    for number in range(100):
        sent = invite(kit, handler, headers=dict([("Subject", "1"), ("s", "2")][: number % 3]))
        assert [values(each, "Subject") for each in sent] == expected


def test_relay_options_and_on_branch_leave_the_target_unchanged(kit: PolicyKit) -> None:
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.50")
    rng, shared, expected = random.Random(1), sipherd.Target("sip:100@192.0.2.50"), []

    async def handler(request: sipherd.Request) -> None:
        targets = [shared, *request.lookup()]
        for _ in range(3):
            hop, listener = rng.choice([None, "sip:192.0.2.99"]), rng.randrange(2)
            request.relay(rng.choice(targets), next_hop=hop, socket=LISTENERS[1] if listener else None)
            expected.append(("192.0.2.99:5060" if hop else "192.0.2.50:5060", listener, ["1"]))

    sent = [each for _ in range(20) for each in invite(kit, handler)]
    assert [(each.destination, each.listener, values(each, "X-Branch")) for each in sent] == expected


def test_copy_of_a_target_has_every_field() -> None:
    target = target_for(b"sip:a@192.0.2.1", b"sip:192.0.2.2", b"192.0.2.3:5060")
    fields = [name for name in {*dir(Target), *dir(target)} if not name.startswith("_")]
    assert [getattr(copy_target(target), name) for name in fields] == [getattr(target, name) for name in fields]


def test_joined_relays_keep_their_own_timeouts(kit: PolicyKit) -> None:
    for timeouts in product([None, 3, 8], [None, 4, 9], [2, 5]):

        async def handler(request: sipherd.Request, timeouts: tuple[int | None, ...] = timeouts) -> None:
            for number, timeout in enumerate(timeouts):
                result = request.relay(f"sip:{number}@192.0.2.6{number}", timeout=timeout)
                await request.sleep(1)
            request.reply((await result).status)

        started_at, sent = kit.world.now, invite(kit, handler)
        for _ in timeouts:
            kit.answer(sent[-1], 180)
            sent += kit.advance(1)
        first_times = {each.line[:12]: round(each.at - started_at) for each in reversed(sent + kit.advance(250))}
        deadlines = [timeout and start + timeout for start, timeout in enumerate(timeouts)]
        last = max(filter(None, deadlines))
        assert [first_times[f"CANCEL sip:{n}"] for n in range(3)] == [each or last for each in deadlines], timeouts
        assert first_times["408 Request "] == last
