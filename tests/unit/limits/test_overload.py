"""The shedder: what it never turns away, in which order it does, and that it comes to rest."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.limits.algorithms import FEEDBACK, SBT, number_of
from proxy.limits.feedback import DROP_ALL, Course, Gains, resume, step
from proxy.limits.overload import (
    ADMIT,
    DROP,
    ESTABLISHED,
    INVITE,
    KINDS,
    OPTIONS,
    OTHER,
    REFRESH,
    REFUSE,
    REGISTER,
    OverloadRules,
    Shedder,
    draw,
)
from proxy.limits.rates import estimate, is_among

ORDER = (OPTIONS, REGISTER, INVITE, OTHER, REFRESH)
TURN = 0.005
DRAWS = st.integers(0, 0xFFFFFFFF)
DELAYS = st.lists(st.floats(0, 10), max_size=200)
REQUEST = (
    b"OPTIONS sip:example.com SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK%d\r\n"
    b"From: <sip:a@example.com>;tag=1\r\nTo: <sip:a@example.com>\r\nCall-ID: %d\r\n\r\n"
)


def shedder(**rules: float) -> Shedder:
    return Shedder(OverloadRules(**rules))  # type: ignore[arg-type]


def pressed(delays: list[float], offered: dict[int, int]) -> Shedder:
    """A shedder that has lived through these delays, with so much of each kind in each turn."""
    found = shedder()
    for number, delay in enumerate(delays):
        for kind, count in offered.items():
            for _ in range(count):
                found.verdict(kind, 0xFFFFFFFF)
        found.observe(delay, delay, number * TURN)
    return found


class Queue:
    """A worker with one queue, in seconds of work: `load` is offered, 1 is done."""

    def __init__(self, found: Shedder) -> None:
        self.shedder = found
        self.now = 0.0
        self.waiting = 0.0
        self.number = 0

    def run(self, seconds: float, load: float, kind: int = INVITE) -> list[float]:
        """The delays of so many seconds."""
        delays = []
        for _ in range(round(seconds / TURN)):
            self.now += TURN
            for _ in range(10):
                self.number += 1
                if self.shedder.verdict(kind, draw(b"%064d" % self.number, 1)) == ADMIT:
                    self.waiting += TURN * load / 10
            standing = self.waiting = max(self.waiting - TURN, 0.0)
            self.shedder.observe(self.waiting, standing, self.now)
            delays.append(self.waiting)
        return delays


@given(DELAYS, DRAWS, st.booleans())
def test_what_is_established_is_never_turned_away(delays, drawn, late):
    found = pressed(delays, {INVITE: 3, OPTIONS: 1})
    found.late = late
    assert found.verdict(ESTABLISHED, drawn) == ADMIT
    assert found.verdict(KINDS, drawn) == ADMIT  # nor what nobody has a name for


@given(DELAYS, st.dictionaries(st.sampled_from(ORDER), st.integers(0, 5)))
def test_the_less_important_goes_first(delays, offered):
    found = pressed(delays, offered)
    assert 0 <= found.pressure <= 1
    assert found.threshold(OPTIONS) >= found.threshold(INVITE) >= found.threshold(REFRESH) >= 0
    assert found.threshold(INVITE) == found.threshold(REGISTER) == found.threshold(OTHER)
    assert found.threshold(OPTIONS) <= 65_536
    if found.threshold(REFRESH):
        assert found.threshold(INVITE) == 65_536


@given(st.lists(st.floats(0, 1), min_size=60, max_size=60), st.floats(0, 0.5))
def test_longer_queues_turn_away_more(delays, more):
    less = pressed(sorted(delays), {INVITE: 1})
    longer = pressed([delay + more for delay in sorted(delays)], {INVITE: 1})
    assert longer.pressure >= less.pressure - 1e-9


def test_the_utmost_is_that_everything_new_goes():
    found = pressed([10.0] * 200, dict.fromkeys(ORDER, 1))
    assert found.pressure == 1
    assert {found.threshold(kind) for kind in ORDER} == {65_536}
    found.observe(0.0, 0.0, 200 * TURN)
    assert found.active, "also in a turn that has nothing to do"


def test_without_a_standing_queue_nothing_goes():
    found = shedder()
    for number in range(1_000):
        standing = 1.0 if number % 10 else 0.0  # bursts that are over within a tenth of a second
        found.observe(1.0, standing, number * TURN)
    assert found.pressure == 0
    for waited, is_active in ((0.5, False), (0.6, True), (0.0, False)):
        found.observe(waited, 0.0, 1_001 * TURN)
        assert found.active == is_active, "but what nobody waits for any more"


def test_the_pressure_follows_the_delay_and_its_change_and_eases_without_a_queue():
    found = shedder(target=0.01)
    rise = 1.25 * 0.02  # in a tenth of a second with 20 ms too much
    first = rise + 5 * (0.03 - 0.008)
    left = first + 2 * rise - 1.25 * 0.01 - 5 * 0.03
    course = [
        *((0.0, 0, False), (0.008, 0, False), (0.008, 0, False)),  # below the target, though rising
        *((0.03, 0, True), (0.03, first, True), (0.03, first + rise, True)),
        *((0.03, first + 2 * rise, True), (0.0, left, True), (0.0, 0.93 * left - 0.0125, True)),
    ]
    for number, (standing, pressure, is_active) in enumerate(course, 1):
        found.observe(standing, standing, number / 10)
        assert (found.pressure, found.active) == (pytest.approx(pressure), is_active)


def test_twice_the_capacity_is_brought_down_and_held():
    queue = Queue(shedder())
    assert max(queue.run(3, 0.95)) < 0.02
    assert max(queue.run(3, 2.0)) < 0.3
    steady = queue.run(10, 2.0)
    assert 0 < min(steady)  # always at work
    assert max(steady) < 0.05
    assert 0.4 < queue.shedder.pressure < 0.6


def test_calm_comes_back_within_seconds():
    queue = Queue(shedder())
    queue.run(10, 5.0)
    assert queue.shedder.pressure > 0.7
    queue.run(4.5, 0.5)
    assert queue.shedder.pressure == 0
    assert not queue.shedder.active
    queue.run(0.1, 0.5)
    assert all(queue.shedder.threshold(kind) == 0 for kind in ORDER)


def test_a_retransmission_has_the_fate_of_its_original():
    first, second = REQUEST % (1, 1), REQUEST % (2, 2)
    assert draw(first, 7) == draw(bytes(bytearray(first)), 7)
    assert draw(first, 7) != draw(second, 7)
    others = {draw(bytes(at) + b"\1" + bytes(255 - at), 7) for at in range(256)}
    assert len(others | {draw(bytes(256), 7)}) == 257, "each byte counts"
    assert draw(first, 7) != draw(first, 8)
    assert draw(first + b"x" * 400, 7) == draw(first + b"x" * 300, 7)
    assert draw(b"", 7) == draw(b"abc", 7) == Shedder(OverloadRules(), 2**32 + 7).salt == 7


def test_draws_are_spread_evenly():
    below = sum(draw(REQUEST % (number, number), 3) >> 16 < 16_384 for number in range(4_000))
    assert 850 < below < 1_150


def test_refusals_have_a_budget():
    found = shedder(answers=100.0)
    queue = Queue(found)
    queue.run(2, 3.0)
    said = [found.verdict(INVITE, draw(b"%064d" % n, 1)) for n in range(10_000)]
    # 2,000 requests a second of which two thirds go, and 100 of them are told
    assert 0.04 < said.count(REFUSE) / (10_000 - said.count(ADMIT)) < 0.16
    assert said.count(DROP) > 4_000


def test_what_the_kernel_dropped_was_turned_away_too():
    found = shedder(answers=100.0)
    for number, silent in enumerate((0.45, 0.675, 0.7875), 1):  # 90 of 100, little by little
        found.unread(30)
        found.unread(70)
        found.observe(0.1, 0.1, number * 0.1)
        assert found.silent == pytest.approx(silent, abs=1e-4)
    for now in (2.0, 3.0):
        found.observe(0.0, 0.0, now)
    assert found.silent == 0, "those who are few again are all told"
    found.unread(16)
    found.observe(0.0, 0.0, 3.1)
    assert found.silent == pytest.approx(6 / 16 / 2)


def test_under_pressure_what_has_waited_for_long_goes_first():
    found = shedder(target=0.01, stale=0.5)
    found.date(0.2, 0.2, 10**12)
    assert found.aged_before_ns == 0  # no pressure yet: a worker may just have begun
    found.pressure = 0.1
    found.date(0.2, 0.0, 10**12)
    assert found.aged_before_ns == 0  # a burst, that one turn has emptied
    found.date(0.2, 0.2, 10**12)
    assert found.aged_before_ns == 10**12 - 50_000_000
    assert found.late_before_ns == 0
    fates = []
    for age_ms in (0, 49, 51, 400):
        found.note_age(10**12 - age_ms * 10**6)
        fates.append(found.verdict(INVITE, 0xFFFFFFFF))
        assert found.verdict(ESTABLISHED, 0xFFFFFFFF) == ADMIT
    assert fates == [ADMIT, ADMIT, REFUSE, REFUSE]
    found.note_age(0)  # nobody knows
    assert found.verdict(INVITE, 0xFFFFFFFF) == ADMIT
    found.date(0.6, 0.6, 10**12)
    for age_ms, fate in ((450, REFUSE), (550, DROP)):
        found.note_age(10**12 - age_ms * 10**6)
        assert found.verdict(INVITE, 0xFFFFFFFF) == fate
    found.date(0.0, 0.0, 10**12)
    assert not found.aged
    assert not found.late
    assert found.verdict(INVITE, 0) == ADMIT, "nor does the lowest draw go without a share"


def test_a_long_pause_counts_as_a_short_one():
    """The worker may have stood still itself."""
    pressures = []
    for pause in (0.2, 60.0):
        found = shedder()
        for now in (1.0, 1.1, 1.1 + pause):
            found.observe(0.05, 0.05, now)
        pressures.append(found.pressure)
    assert 0 < pressures[0] < 1
    assert pressures[1] == pytest.approx(pressures[0])


def test_one_long_interval_is_no_standing_queue():
    found = shedder()
    for number, standing in enumerate((0.0, 0.1, 0.0)):
        found.observe(standing, standing, 1.0 + number * 0.06)
        assert found.pressure == 0


def test_phones_that_are_registered_stay_so_for_longest():
    """Half of the work has to go: all keep-alives, then others by what they cost."""
    found = shedder()
    for number in range(200):
        for kind in (*ORDER, REFRESH):
            found.verdict(kind, 0xFFFFFFFF)
        found.observe(0.0, 0.0, number * 0.06)
        found.pressure = 0.5
    found.observe(0.0, 0.0, 13.0)
    others = (found.pressure * (1 + 1 + 7 + 3 + 2) - 1) / (1 + 7 + 3)
    assert found.threshold(OPTIONS) == 65_536
    assert found.threshold(INVITE) == pytest.approx(65_536 * others, abs=2)
    assert found.threshold(REFRESH) == 0


def test_what_came_long_ago_says_nothing_of_who_has_to_go():
    found = shedder()
    for _ in range(1_000):
        found.verdict(OPTIONS, 0xFFFFFFFF)
    for number in range(200):
        found.verdict(INVITE, 0xFFFFFFFF)
        found.observe(0.0, 0.0, number * 0.06)
        found.pressure = 0.5
    assert abs(found.threshold(INVITE) - 65_536 * 0.46) < 655


def test_other_rules_hold_at_once():
    found = shedder(target=0.02)
    other = OverloadRules(1.0, 2.0, 3.0, 4)
    found.use_rules(other)
    assert (found.target, found.stale, found.answers, found.retry_after) == other
    for number in range(100):
        found.observe(0.1, 0.1, number * TURN)
    assert found.pressure == 0


# -- feedback ------------------------------------------------------------


LOADS = st.floats(0, 1)


def test_ten_percent_too_much_drops_two_and_a_half_more_each_second():
    course, rates = Course(), []
    for _ in range(4):
        rate, course = step(Gains(), 0.5, 0.6, course)
        rates.append(rate)
    assert rates == [250, 500, 750, 1000]


def test_a_load_below_the_target_drops_nothing_and_saves_nothing_up():
    course = Course(-0.01)  # there was a little too much before
    for _ in range(1000):
        rate, course = step(Gains(), 0.9, 0.1, course)
        assert rate == 0
    assert step(Gains(), 0.5, 1.0, course)[0] == 1250


def test_the_second_gain_is_that_of_the_error_and_the_third_that_of_its_change():
    assert step(Gains(0.0, -50.0, 0.0), 0.5, 0.7, Course(-0.3, -0.1))[0] == 1_000
    gains = Gains(0.0, 0.0, -100.0)
    rate, course = step(gains, 0.5, 0.6, Course())
    assert (rate, step(gains, 0.5, 0.6, course)[0]) == (1_000, 0)


def test_it_recovers_from_refusing_everything_at_once():
    course = Course()
    for _ in range(1000):
        rate, course = step(Gains(), 0.1, 1.0, course)
    assert rate == DROP_ALL
    assert step(Gains(), 0.5, 0.4, course)[0] < DROP_ALL


@given(st.lists(LOADS, max_size=60), LOADS, st.floats(-1e6, 1e6), st.floats(-1e6, 1e6))
def test_a_rate_is_a_share_whatever_the_gains(loads, target, ki, kp):
    course = Course()
    for load in loads:
        rate, course = step(Gains(ki, kp, 0.0), target, load, course)
        assert 0 <= rate <= DROP_ALL


def test_a_controller_settles_where_the_load_is_on_target():
    """The load follows what is admitted; offered would be twice what the target bears."""
    course, rate = Course(), 0
    for _ in range(200):
        rate, course = step(Gains(), 0.5, 1.0 - rate / DROP_ALL, course)
    assert abs(rate - DROP_ALL / 2) < 200


def test_a_new_timekeeper_goes_on_from_the_rate_in_force():
    gains = Gains()
    assert step(gains, 0.5, 0.5, resume(gains, 4000))[0] == 4000
    assert resume(Gains(0.0), 4000) == resume(Gains(25.0), 4000) == Course()


# -- rates ------------------------------------------------------------


COUNTS = st.integers(0, 2**32 - 1)


@given(COUNTS, COUNTS, st.integers(1, 10_000), st.data())
def test_the_past_interval_counts_by_what_is_left_of_it(previous, current, period, data):
    passed = data.draw(st.integers(0, period - 1))
    exact = previous * (period - passed) / period
    counted = estimate(previous, current, passed, period) - current
    assert exact - 1 <= counted <= exact
    assert counted < max(previous, 1)


@given(st.integers(0, 2**20), st.integers(0, 1_000), st.integers(1, 1_000))
def test_a_share_is_spread_evenly(first, part, whole):
    """Over any run of numbers, admitted are as many as the share says, give or take a few."""
    run = 500
    admitted = sum(is_among(number, part, whole) for number in range(first, first + run))
    assert abs(admitted - run * min(part / whole, 1)) <= 4


def test_all_and_none():
    assert all(is_among(number, 7, 7) for number in range(1000))
    assert not any(is_among(number, 0, 7) for number in range(1000))
    assert is_among(2**32 - 1, 2**32 - 1, 2**32 - 1)


def test_an_algorithm_is_known_in_any_case_and_by_its_former_name():
    assert [number_of(name) for name in ("Feedback", "history")] == [FEEDBACK, SBT]
    with pytest.raises(ValueError, match=r"no algorithm x: use one of TAILDROP, .*, HISTORY"):
        number_of("x")
