"""Load shedding: what is never rejected, the order of rejection, and convergence."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.limits.algorithms import ALGORITHM_CPU_FEEDBACK, ALGORITHM_SLOT_BASED_TAILDROP, rate_limit_algorithm_id
from proxy.limits.overload import (
    REQUEST_KIND_COUNT,
    REQUEST_KIND_ESTABLISHED_CALL,
    REQUEST_KIND_NEW_INVITE,
    REQUEST_KIND_NEW_REGISTER,
    REQUEST_KIND_OPTIONS,
    REQUEST_KIND_OTHER,
    REQUEST_KIND_REGISTER_REFRESH,
    VERDICT_ADMIT,
    VERDICT_DROP,
    VERDICT_REJECT,
    LoadShedder,
    OverloadRules,
    load_shedding_hash,
)
from proxy.limits.pid_controller import (
    DROP_RATE_100_PERCENT,
    PidControllerState,
    PidGains,
    controller_state_from_drop_rate,
    run_pid_controller_step,
)
from proxy.limits.rates import is_in_sampled_fraction, sliding_window_count

ORDER = (
    REQUEST_KIND_OPTIONS,
    REQUEST_KIND_NEW_REGISTER,
    REQUEST_KIND_NEW_INVITE,
    REQUEST_KIND_OTHER,
    REQUEST_KIND_REGISTER_REFRESH,
)
ITERATION_S = 0.005
DRAWS = st.integers(0, 0xFFFFFFFF)
DELAYS = st.lists(st.floats(0, 10), max_size=200)
REQUEST = (
    b"OPTIONS sip:example.com SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK%d\r\n"
    b"From: <sip:a@example.com>;tag=1\r\nTo: <sip:a@example.com>\r\nCall-ID: %d\r\n\r\n"
)


def shedder(**rules: float) -> LoadShedder:
    return LoadShedder(OverloadRules(**rules))  # type: ignore[arg-type]


def loaded_shedder(delays: list[float], offered: dict[int, int]) -> LoadShedder:
    """Return a shedder that has observed `delays`, with `offered` requests per iteration."""
    load_shedder = shedder()
    for number, delay in enumerate(delays):
        for kind, count in offered.items():
            for _ in range(count):
                load_shedder.decide_admission(kind, 0xFFFFFFFF)
        load_shedder.observe_queue_delay(delay, delay, number * ITERATION_S)
    return load_shedder


class Queue:
    """A simulated worker queue, in seconds of work: `load` is offered and 1 is served."""

    def __init__(self, load_shedder: LoadShedder) -> None:
        self.shedder = load_shedder
        self.now = 0.0
        self.waiting = 0.0
        self.number = 0

    def run(self, seconds: float, load: float, kind: int = REQUEST_KIND_NEW_INVITE) -> list[float]:
        """Simulate `seconds` of load and return the delay of each iteration."""
        delays = []
        for _ in range(round(seconds / ITERATION_S)):
            self.now += ITERATION_S
            for _ in range(10):
                self.number += 1
                if self.shedder.decide_admission(kind, load_shedding_hash(b"%064d" % self.number, 1)) == VERDICT_ADMIT:
                    self.waiting += ITERATION_S * load / 10
            standing_delay = self.waiting = max(self.waiting - ITERATION_S, 0.0)
            self.shedder.observe_queue_delay(self.waiting, standing_delay, self.now)
            delays.append(self.waiting)
        return delays


@given(DELAYS, DRAWS, st.booleans())
def test_established_traffic_is_never_shed(delays, hash_value, late):
    load_shedder = loaded_shedder(delays, {REQUEST_KIND_NEW_INVITE: 3, REQUEST_KIND_OPTIONS: 1})
    load_shedder.is_message_too_old_for_503 = late
    assert load_shedder.decide_admission(REQUEST_KIND_ESTABLISHED_CALL, hash_value) == VERDICT_ADMIT
    # nor is an unknown kind
    assert load_shedder.decide_admission(REQUEST_KIND_COUNT, hash_value) == VERDICT_ADMIT


@given(DELAYS, st.dictionaries(st.sampled_from(ORDER), st.integers(0, 5)))
def test_less_important_requests_are_shed_first(delays, offered):
    load_shedder = loaded_shedder(delays, offered)
    assert 0 <= load_shedder.shed_fraction <= 1
    assert (
        load_shedder.hash_threshold_for_shedding(REQUEST_KIND_OPTIONS)
        >= load_shedder.hash_threshold_for_shedding(REQUEST_KIND_NEW_INVITE)
        >= load_shedder.hash_threshold_for_shedding(REQUEST_KIND_REGISTER_REFRESH)
        >= 0
    )
    assert (
        load_shedder.hash_threshold_for_shedding(REQUEST_KIND_NEW_INVITE)
        == load_shedder.hash_threshold_for_shedding(REQUEST_KIND_NEW_REGISTER)
        == load_shedder.hash_threshold_for_shedding(REQUEST_KIND_OTHER)
    )
    assert load_shedder.hash_threshold_for_shedding(REQUEST_KIND_OPTIONS) <= 65_536
    if load_shedder.hash_threshold_for_shedding(REQUEST_KIND_REGISTER_REFRESH):
        assert load_shedder.hash_threshold_for_shedding(REQUEST_KIND_NEW_INVITE) == 65_536


@given(st.lists(st.floats(0, 1), min_size=60, max_size=60), st.floats(0, 0.5))
def test_longer_queues_shed_more(delays, more):
    lighter = loaded_shedder(sorted(delays), {REQUEST_KIND_NEW_INVITE: 1})
    longer = loaded_shedder([delay + more for delay in sorted(delays)], {REQUEST_KIND_NEW_INVITE: 1})
    assert longer.shed_fraction >= lighter.shed_fraction - 1e-9


def test_maximum_pressure_sheds_all_new_requests():
    load_shedder = loaded_shedder([10.0] * 200, dict.fromkeys(ORDER, 1))
    assert load_shedder.shed_fraction == 1
    assert {load_shedder.hash_threshold_for_shedding(kind) for kind in ORDER} == {65_536}
    load_shedder.observe_queue_delay(0.0, 0.0, 200 * ITERATION_S)
    assert load_shedder.is_shedding, "shedding continues in an idle iteration"


def test_nothing_is_shed_without_a_standing_queue():
    load_shedder = shedder()
    for number in range(1_000):
        standing_delay = 1.0 if number % 10 else 0.0  # bursts that are over within a tenth of a second
        load_shedder.observe_queue_delay(1.0, standing_delay, number * ITERATION_S)
    assert load_shedder.shed_fraction == 0
    for waited, is_active in ((0.5, False), (0.6, True), (0.0, False)):
        load_shedder.observe_queue_delay(waited, 0.0, 1_001 * ITERATION_S)
        assert load_shedder.is_shedding == is_active, "only a request that has waited very long is shed"


def test_pressure_follows_the_delay_and_its_change_and_then_decays():
    load_shedder = shedder(target_queue_delay_s=0.01)
    rise = 1.25 * 0.02  # per 0.1 s at 20 ms above the target
    first = rise + 5 * (0.03 - 0.008)
    left = first + 2 * rise - 1.25 * 0.01 - 5 * 0.03
    steps = [
        *((0.0, 0, False), (0.008, 0, False), (0.008, 0, False)),  # below the target, though rising
        *((0.03, 0, True), (0.03, first, True), (0.03, first + rise, True)),
        *((0.03, first + 2 * rise, True), (0.0, left, True), (0.0, 0.93 * left - 0.0125, True)),
    ]
    for number, (standing_delay, pressure, is_active) in enumerate(steps, 1):
        load_shedder.observe_queue_delay(standing_delay, standing_delay, number / 10)
        assert (load_shedder.shed_fraction, load_shedder.is_shedding) == (pytest.approx(pressure), is_active)


def test_double_load_is_shed_to_a_steady_delay():
    queue = Queue(shedder())
    assert max(queue.run(3, 0.95)) < 0.02
    assert max(queue.run(3, 2.0)) < 0.3
    steady = queue.run(10, 2.0)
    assert 0 < min(steady)  # never idle
    assert max(steady) < 0.05
    assert 0.4 < queue.shedder.shed_fraction < 0.6


def test_shedding_stops_within_seconds_after_overload():
    queue = Queue(shedder())
    queue.run(10, 5.0)
    assert queue.shedder.shed_fraction > 0.7
    queue.run(4.5, 0.5)
    assert queue.shedder.shed_fraction == 0
    assert not queue.shedder.is_shedding
    queue.run(0.1, 0.5)
    assert all(queue.shedder.hash_threshold_for_shedding(kind) == 0 for kind in ORDER)


def test_retransmission_gets_the_same_verdict_as_the_original():
    first, second = REQUEST % (1, 1), REQUEST % (2, 2)
    assert load_shedding_hash(first, 7) == load_shedding_hash(bytes(bytearray(first)), 7)
    assert load_shedding_hash(first, 7) != load_shedding_hash(second, 7)
    others = {load_shedding_hash(bytes(at) + b"\1" + bytes(255 - at), 7) for at in range(256)}
    assert len(others | {load_shedding_hash(bytes(256), 7)}) == 257, "every byte affects the hash"
    assert load_shedding_hash(first, 7) != load_shedding_hash(first, 8)
    assert load_shedding_hash(first + b"x" * 400, 7) == load_shedding_hash(first + b"x" * 300, 7)
    assert (
        load_shedding_hash(b"", 7)
        == load_shedding_hash(b"abc", 7)
        == LoadShedder(OverloadRules(), 2**32 + 7).hash_salt
        == 7
    )


def test_draws_are_spread_evenly():
    below = sum(load_shedding_hash(REQUEST % (number, number), 3) >> 16 < 16_384 for number in range(4_000))
    assert 850 < below < 1_150


def test_rejection_responses_are_rate_limited():
    load_shedder = shedder(max_503s_per_s=100.0)
    queue = Queue(load_shedder)
    queue.run(2, 3.0)
    decisions = [
        load_shedder.decide_admission(REQUEST_KIND_NEW_INVITE, load_shedding_hash(b"%064d" % n, 1))
        for n in range(10_000)
    ]
    # Of 2,000 requests per second two thirds are shed, and 100 of those get a response.
    assert 0.04 < decisions.count(VERDICT_REJECT) / (10_000 - decisions.count(VERDICT_ADMIT)) < 0.16
    assert decisions.count(VERDICT_DROP) > 4_000


def test_kernel_drops_count_as_shed_requests():
    load_shedder = shedder(max_503s_per_s=100.0)
    for number, silent in enumerate((0.45, 0.675, 0.7875), 1):  # converges to 90 of 100
        load_shedder.add_kernel_drops_to_shed_count(30)
        load_shedder.add_kernel_drops_to_shed_count(70)
        load_shedder.observe_queue_delay(0.1, 0.1, number * 0.1)
        assert load_shedder.silent_drop_fraction == pytest.approx(silent, abs=1e-4)
    for now in (2.0, 3.0):
        load_shedder.observe_queue_delay(0.0, 0.0, now)
    assert load_shedder.silent_drop_fraction == 0, "at low load, every shed request gets a response again"
    load_shedder.add_kernel_drops_to_shed_count(16)
    load_shedder.observe_queue_delay(0.0, 0.0, 3.1)
    assert load_shedder.silent_drop_fraction == pytest.approx(6 / 16 / 2)


def test_under_pressure_the_oldest_requests_are_shed_first():
    load_shedder = shedder(target_queue_delay_s=0.01, max_message_age_s=0.5)
    load_shedder.update_max_queueing_age(0.2, 0.2, 10**12)
    # no pressure yet; the worker may have just started
    assert load_shedder.shed_if_received_before_ns == 0
    load_shedder.shed_fraction = 0.1
    load_shedder.update_max_queueing_age(0.2, 0.0, 10**12)
    assert load_shedder.shed_if_received_before_ns == 0  # a burst that one iteration has drained
    load_shedder.update_max_queueing_age(0.2, 0.2, 10**12)
    assert load_shedder.shed_if_received_before_ns == 10**12 - 50_000_000
    assert load_shedder.drop_if_received_before_ns == 0
    verdicts = []
    for age_ms in (0, 49, 51, 400):
        load_shedder.flag_message_if_queued_too_long(10**12 - age_ms * 10**6)
        verdicts.append(load_shedder.decide_admission(REQUEST_KIND_NEW_INVITE, 0xFFFFFFFF))
        assert load_shedder.decide_admission(REQUEST_KIND_ESTABLISHED_CALL, 0xFFFFFFFF) == VERDICT_ADMIT
    assert verdicts == [VERDICT_ADMIT, VERDICT_ADMIT, VERDICT_REJECT, VERDICT_REJECT]
    load_shedder.flag_message_if_queued_too_long(0)  # unknown arrival time
    assert load_shedder.decide_admission(REQUEST_KIND_NEW_INVITE, 0xFFFFFFFF) == VERDICT_ADMIT
    load_shedder.update_max_queueing_age(0.6, 0.6, 10**12)
    for age_ms, verdict in ((450, VERDICT_REJECT), (550, VERDICT_DROP)):
        load_shedder.flag_message_if_queued_too_long(10**12 - age_ms * 10**6)
        assert load_shedder.decide_admission(REQUEST_KIND_NEW_INVITE, 0xFFFFFFFF) == verdict
    load_shedder.update_max_queueing_age(0.0, 0.0, 10**12)
    assert not load_shedder.is_message_too_old_to_serve
    assert not load_shedder.is_message_too_old_for_503
    assert load_shedder.decide_admission(REQUEST_KIND_NEW_INVITE, 0) == VERDICT_ADMIT, (
        "the lowest hash value is admitted too"
    )


def test_a_long_pause_counts_as_a_short_one():
    """The worker itself may have been stalled."""
    pressures = []
    for pause in (0.2, 60.0):
        load_shedder = shedder()
        for now in (1.0, 1.1, 1.1 + pause):
            load_shedder.observe_queue_delay(0.05, 0.05, now)
        pressures.append(load_shedder.shed_fraction)
    assert 0 < pressures[0] < 1
    assert pressures[1] == pytest.approx(pressures[0])


def test_one_long_interval_is_not_a_standing_queue():
    load_shedder = shedder()
    for number, standing_delay in enumerate((0.0, 0.1, 0.0)):
        load_shedder.observe_queue_delay(standing_delay, standing_delay, 1.0 + number * 0.06)
        assert load_shedder.shed_fraction == 0


def test_registration_refreshes_are_shed_last():
    """To shed half of the work, all keepalives go first, then other requests by cost."""
    load_shedder = shedder()
    for number in range(200):
        for kind in (*ORDER, REQUEST_KIND_REGISTER_REFRESH):
            load_shedder.decide_admission(kind, 0xFFFFFFFF)
        load_shedder.observe_queue_delay(0.0, 0.0, number * 0.06)
        load_shedder.shed_fraction = 0.5
    load_shedder.observe_queue_delay(0.0, 0.0, 13.0)
    others = (load_shedder.shed_fraction * (1 + 1 + 7 + 3 + 2) - 1) / (1 + 7 + 3)
    assert load_shedder.hash_threshold_for_shedding(REQUEST_KIND_OPTIONS) == 65_536
    assert load_shedder.hash_threshold_for_shedding(REQUEST_KIND_NEW_INVITE) == pytest.approx(65_536 * others, abs=2)
    assert load_shedder.hash_threshold_for_shedding(REQUEST_KIND_REGISTER_REFRESH) == 0


def test_old_traffic_does_not_affect_the_thresholds():
    load_shedder = shedder()
    for _ in range(1_000):
        load_shedder.decide_admission(REQUEST_KIND_OPTIONS, 0xFFFFFFFF)
    for number in range(200):
        load_shedder.decide_admission(REQUEST_KIND_NEW_INVITE, 0xFFFFFFFF)
        load_shedder.observe_queue_delay(0.0, 0.0, number * 0.06)
        load_shedder.shed_fraction = 0.5
    assert abs(load_shedder.hash_threshold_for_shedding(REQUEST_KIND_NEW_INVITE) - 65_536 * 0.46) < 655


def test_new_rules_take_effect_at_once():
    load_shedder = shedder(target_queue_delay_s=0.02)
    other = OverloadRules(1.0, 2.0, 3.0, 4)
    load_shedder.apply_settings(other)
    assert (
        load_shedder.target_queue_delay_s,
        load_shedder.max_message_age_s,
        load_shedder.max_503s_per_s,
        load_shedder.retry_after,
    ) == other
    for number in range(100):
        load_shedder.observe_queue_delay(0.1, 0.1, number * ITERATION_S)
    assert load_shedder.shed_fraction == 0


# -- feedback ------------------------------------------------------------


LOADS = st.floats(0, 1)


def test_ten_percent_overload_adds_2_5_percent_drop_rate_per_second():
    state, rates = PidControllerState(), []
    for _ in range(4):
        rate, state = run_pid_controller_step(PidGains(), 0.5, 0.6, state)
        rates.append(rate)
    assert rates == [250, 500, 750, 1000]


def test_load_below_the_target_drops_nothing_and_causes_no_windup():
    state = PidControllerState(-0.01)  # left from a slight earlier overload
    for _ in range(1000):
        rate, state = run_pid_controller_step(PidGains(), 0.9, 0.1, state)
        assert rate == 0
    assert run_pid_controller_step(PidGains(), 0.5, 1.0, state)[0] == 1250


def test_second_gain_is_proportional_and_third_is_derivative():
    assert run_pid_controller_step(PidGains(0.0, -50.0, 0.0), 0.5, 0.7, PidControllerState(-0.3, -0.1))[0] == 1_000
    gains = PidGains(0.0, 0.0, -100.0)
    rate, state = run_pid_controller_step(gains, 0.5, 0.6, PidControllerState())
    assert (rate, run_pid_controller_step(gains, 0.5, 0.6, state)[0]) == (1_000, 0)


def test_controller_recovers_at_once_from_dropping_everything():
    state = PidControllerState()
    for _ in range(1000):
        rate, state = run_pid_controller_step(PidGains(), 0.1, 1.0, state)
    assert rate == DROP_RATE_100_PERCENT
    assert run_pid_controller_step(PidGains(), 0.5, 0.4, state)[0] < DROP_RATE_100_PERCENT


@given(st.lists(LOADS, max_size=60), LOADS, st.floats(-1e6, 1e6), st.floats(-1e6, 1e6))
def test_drop_rate_stays_in_range_for_any_gains(loads, target, ki, kp):
    state = PidControllerState()
    for load in loads:
        rate, state = run_pid_controller_step(PidGains(ki, kp, 0.0), target, load, state)
        assert 0 <= rate <= DROP_RATE_100_PERCENT


def test_a_controller_settles_where_the_load_is_on_target():
    """The load follows what is admitted; the offered load is twice the target."""
    state, rate = PidControllerState(), 0
    for _ in range(200):
        rate, state = run_pid_controller_step(PidGains(), 0.5, 1.0 - rate / DROP_RATE_100_PERCENT, state)
    assert abs(rate - DROP_RATE_100_PERCENT / 2) < 200


def test_restarted_timekeeper_resumes_the_current_drop_rate():
    gains = PidGains()
    assert run_pid_controller_step(gains, 0.5, 0.5, controller_state_from_drop_rate(gains, 4000))[0] == 4000
    assert (
        controller_state_from_drop_rate(PidGains(0.0), 4000)
        == controller_state_from_drop_rate(PidGains(25.0), 4000)
        == PidControllerState()
    )


# -- rates ------------------------------------------------------------


COUNTS = st.integers(0, 2**32 - 1)


@given(COUNTS, COUNTS, st.integers(1, 10_000), st.data())
def test_previous_interval_is_weighted_by_its_remaining_overlap(previous, current, period, data):
    passed = data.draw(st.integers(0, period - 1))
    exact = previous * (period - passed) / period
    counted = sliding_window_count(previous, current, passed, period) - current
    assert exact - 1 <= counted <= exact
    assert counted < max(previous, 1)


@given(st.integers(0, 2**20), st.integers(0, 1_000), st.integers(1, 1_000))
def test_a_share_is_spread_evenly(first, part, whole):
    """Any run of consecutive numbers admits the given fraction, give or take a few."""
    run = 500
    admitted = sum(is_in_sampled_fraction(number, part, whole) for number in range(first, first + run))
    assert abs(admitted - run * min(part / whole, 1)) <= 4


def test_full_share_admits_all_and_zero_share_none():
    assert all(is_in_sampled_fraction(number, 7, 7) for number in range(1000))
    assert not any(is_in_sampled_fraction(number, 0, 7) for number in range(1000))
    assert is_in_sampled_fraction(2**32 - 1, 2**32 - 1, 2**32 - 1)


def test_algorithm_names_are_case_insensitive_and_accept_the_old_alias():
    assert [rate_limit_algorithm_id(name) for name in ("Feedback", "history")] == [
        ALGORITHM_CPU_FEEDBACK,
        ALGORITHM_SLOT_BASED_TAILDROP,
    ]
    with pytest.raises(ValueError, match=r"unknown algorithm x: use one of TAILDROP, .*, HISTORY"):
        rate_limit_algorithm_id("x")
