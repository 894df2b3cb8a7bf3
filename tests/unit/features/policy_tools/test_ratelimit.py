"""Tests for rate limit pipes as used from a policy."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.policy_tools.ratelimit import Ratelimit, RateLimitPipeConfig
from proxy.limits import counters as counter_ids
from proxy.limits.algorithms import ALGORITHM_SLOT_BASED_TAILDROP, rate_limit_algorithm_id
from proxy.limits.bounds import MAX_RATE_LIMIT_REQUEST_COUNT
from proxy.shm import rate_limit_admin
from tests.support.calls.world import World, address


def world_of(directory: Path, ask: Callable[[sipherd.Request], bool]) -> World:
    """Return a node that replies 200 if `ask` lets the request pass, and 503 otherwise."""

    async def route(request: sipherd.Request) -> None:
        request.reply(200 if ask(request) else 503)

    return World(directory, policy=route)


def statuses(world: World, count: int) -> list[int]:
    phone = ScriptedPhone("alice", address("192.0.2.1:5060"))
    codes = []
    for _ in range(count):
        (sent,) = world.deliver(phone.request("OPTIONS", "sip:b@example.com"), phone.at)
        codes.append(sent.message.status)
    return codes


def test_pipe_passes_requests_up_to_its_limit(tmp_path):
    world = world_of(tmp_path, lambda request: request.rate_limit("trunk", 2, "SBT"))
    assert statuses(world, 4) == [200, 200, 503, 503]
    assert world.counters.get(counter_ids.REQUESTS_OVER_RATE_LIMIT) == 2
    world.now += 10.0
    world.sync_clock()
    assert statuses(world, 3) == [200, 200, 503]


def test_second_algorithm_window_is_not_aligned_to_the_clock(tmp_path):
    world, passed = world_of(tmp_path, lambda request: request.rate_limit("trunk", 1, "SECOND")), []
    for now in (1_000.1, 1_000.9, 1_001.9):
        world.now = now
        world.sync_clock()
        passed += statuses(world, 1)
    assert passed == [200, 503, 200]


def declare_trunk_limit(world, limit):
    pipes = {"trunk": RateLimitPipeConfig(limit, ALGORITHM_SLOT_BASED_TAILDROP)}
    world.worker.features[Ratelimit] = Ratelimit(world.rate_limit_table, pipes, "TAILDROP", world.counters)


@pytest.mark.parametrize(
    ("own", "declared", "passed"),
    [((), 1, 1), ((), 3, 3), ((2,), 1, 2), ((0,), 1, 0), ((MAX_RATE_LIMIT_REQUEST_COUNT,), 1, 4)],
)
def test_policy_limit_overrides_declared_limit(tmp_path, own, declared, passed):
    world = world_of(tmp_path, lambda request: request.rate_limit("trunk", *own))
    declare_trunk_limit(world, declared)
    assert statuses(world, 4) == [200] * passed + [503] * (4 - passed)


def test_policy_algorithm_overrides_declared_algorithm(tmp_path):
    world = world_of(tmp_path, lambda request: request.rate_limit("trunk", algorithm="FEEDBACK"))
    declare_trunk_limit(world, 1)
    assert statuses(world, 1) == [200]
    (pipe,) = rate_limit_admin.list_pipes(world.rate_limit_table, 0)
    assert (pipe.limit, pipe.algorithm) == (1, rate_limit_algorithm_id("FEEDBACK"))


def test_pipe_counts_survive_worker_restart(tmp_path):
    world = world_of(tmp_path, lambda request: request.rate_limit("trunk", 2, "SBT"))
    assert statuses(world, 1) == [200]
    world.start_worker()
    assert statuses(world, 2) == [200, 503]


@pytest.mark.parametrize(
    ("ask", "expected"),
    [
        (lambda request: request.rate_limit("new"), "not declared"),
        (lambda request: request.rate_limit("new", -1), "limit must be"),
        (lambda request: request.rate_limit("new", 2**31), "limit must be"),
        (lambda request: request.rate_limit("new", 1, "LEAKY"), "unknown algorithm LEAKY"),
    ],
)
def test_invalid_pipe_call_yields_500(ask, expected, tmp_path):
    errors: list[str] = []

    def checked_call(request: sipherd.Request) -> bool:
        try:
            return ask(request)
        except ValueError as error:
            errors.append(str(error))
            raise

    world = world_of(tmp_path, checked_call)
    assert statuses(world, 1) == [500]
    assert expected in errors[0]
    assert world.counters.get(counter_ids.POLICY_ERRORS) == 1
    assert world.rate_limit_table.limiter_count == 0


def test_pipe_name_may_have_any_bytes_and_length(tmp_path):
    names = (f"caller:{name}\x00" + "x" * 5_000 for name in "\udcff\udcfe\udcff")
    world = world_of(tmp_path, lambda request: request.rate_limit(next(names), 1, "SBT"))
    assert statuses(world, 3) == [200, 200, 503]


def test_full_pipe_table_rejects_and_is_counted(tmp_path):
    world = world_of(tmp_path, lambda request: request.rate_limit("new", 5, "SBT"))
    for number in range(world.rate_limit_table.capacity):
        assert rate_limit_admin.create_configured_rate_limiter(
            world.rate_limit_table, b"%d" % number, 1, ALGORITHM_SLOT_BASED_TAILDROP, 0
        )
    assert statuses(world, 2) == [503, 503]
    assert world.counters.get(counter_ids.RATE_LIMIT_TABLE_FULL_ERRORS) == 2
    assert world.counters.get(counter_ids.REQUESTS_OVER_RATE_LIMIT) == 0
