"""The table of pipes over a long life: names come and go, clocks grow old, holders die."""

from __future__ import annotations

import pytest

from proxy.limits.algorithms import SBT, SECOND
from proxy.shm import pipe_layout
from proxy.shm.pipe_layout import Timing
from proxy.shm.pipes import ADMITTED, REFUSED, Pipes

TIMING = Timing(timer_interval=1_000, window_size=1_000, slot_period=100, limit_per_interval=True)
START = 1_000_000


def make(capacity: int = 8, timing: Timing = TIMING) -> Pipes:
    return Pipes.create(None, capacity, timing, seed=7)


def unused_tags(pipes: Pipes) -> int:
    """The search for a name that has no pipe ends at the first of them."""
    return sum(pipes.arena.u64(pipe_layout.TAGS + 8 * tag) == 0 for tag in range(pipes.tags))


def test_searches_stay_short_while_callers_come_and_go():
    """Else each new name is compared with the whole table, and under its lock."""
    pipes = make(32)
    for number in range(900):
        now = START + 100 * number  # one makes room when 30 more have come
        assert pipes.check(b"%d" % number, 1, SBT, now) == ADMITTED
        assert all(pipes.find(b"%d" % each) for each in range(max(number - 31, 0), number))
    assert unused_tags(pipes) > pipes.tags // 8
    assert pipes.expire(now + 4_000_000) == 32
    assert unused_tags(pipes) == pipes.tags


def test_a_table_in_which_an_earlier_version_has_used_all_tags_recovers():
    pipes = make()
    for tag in range(pipes.tags):
        pipes.arena.put_u64(pipe_layout.TAGS + 8 * tag, pipe_layout.GONE)
    for number in range(8):
        pipes.check(b"%d" % number, 1, SBT, START + 4_000_000 * (number > 0))
    assert pipes.expire(START + 4_000_000) == 1
    assert {pipes.check(b"%d" % n, 1, SBT, START + 4_000_000) for n in range(1, 8)} == {REFUSED}
    assert unused_tags(pipes) >= 8


@pytest.mark.parametrize("slot_period", [200, 400, 1_000, 15_000])
def test_a_second_is_a_second_whatever_steps_a_window_moves_in(slot_period):
    """A window of an hour needs steps of 15 s; calls per second of a gateway are not by those."""
    pipes = make(timing=Timing(window_size=200 * slot_period, slot_period=slot_period))
    passed = [
        sum(pipes.check(b"p", 4, SECOND, 3_000_000 + ms) == ADMITTED for _ in range(9))
        for ms in (0, 999, 1_100, 1_200, 2_099, 2_400)
    ]
    assert passed == [4, 0, 2, 2, 0, 4]
