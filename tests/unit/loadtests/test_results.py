"""Load test results: the per-second timeline and the growth of sampled values."""

from __future__ import annotations

from importlib.util import find_spec

import pytest

from loadtests.results.charts import PerSecondStats, Timeline, draw_timeline, percentile
from loadtests.results.medians import combine
from loadtests.results.resource_samples import ResourceSample, compute_rise_of_trend_line, growth_in_second_half_of_run


def run() -> Timeline:
    timeline = Timeline()
    for number in range(100):
        timeline.record_operation(0.2, float(number), failed=number == 7)
    timeline.record_operation(3.9, 5.0, failed=True)
    timeline.record_operation(3.2, 7.0, failed=False)  # an earlier timestamp from another greenlet
    timeline.finish_current_second()
    return timeline


def test_results_are_grouped_by_second():
    busy, quiet = run().stats_per_second
    assert busy == PerSecondStats(0, 100, 1, (50.0, 95.0, 99.0))
    assert quiet == PerSecondStats(3, 2, 1, (7.0, 7.0, 7.0))
    assert percentile([], 0.5) == 0.0


@pytest.mark.skipif(find_spec("matplotlib") is None, reason="needs matplotlib, of the extra `load`")
def test_chart_is_a_png(tmp_path):
    timeline = run()
    draw_timeline(timeline, tmp_path / "run.png", "a run")
    plain = (tmp_path / "run.png").read_bytes()
    assert plain.startswith(b"\x89PNG")
    timeline.stats_per_second.append(PerSecondStats(4, 1, 0, (1.0, 1.0, 1.0), {"resent": 7}))
    draw_timeline(timeline, tmp_path / "run.png", "a run")
    assert len((tmp_path / "run.png").read_bytes()) > len(plain), "the chart has an extra panel for events"


# -- Growth of sampled values ---------------------------------------------------------------------


def sample(at: float, **memory: int) -> ResourceSample:
    return ResourceSample(at, memory, dict.fromkeys(memory, 3), {})


def test_growth_of_a_straight_line():
    points = [(float(at), 100.0 + 2 * at) for at in range(50)]
    assert compute_rise_of_trend_line(points) == pytest.approx(98)
    assert compute_rise_of_trend_line([(at, -value) for at, value in points]) == pytest.approx(-98)


def test_noise_around_a_constant_is_not_growth():
    points = [(float(at), 100.0 + (-1) ** at) for at in range(100)]
    assert abs(compute_rise_of_trend_line(points)) < 0.5


def test_growth_is_zero_with_too_few_points():
    assert compute_rise_of_trend_line([]) == 0
    assert compute_rise_of_trend_line([(1.0, 5.0)]) == 0


def test_growth_uses_the_second_half_and_only_continuous_processes():
    samples = [sample(float(at), worker=1_000 * at) for at in range(10)]
    later = [sample(float(at), worker=10_000, other=7) for at in range(10, 19)]
    assert growth_in_second_half_of_run(
        [*samples, *later, sample(19.0, worker=10_000)], lambda s: s.memory_by_process
    ) == {"worker": 0}
    assert growth_in_second_half_of_run(later, lambda s: s.open_fds_by_process) == {"worker": 0, "other": 0}
    assert growth_in_second_half_of_run([], lambda s: s.memory_by_process) == {}


def test_reports_are_combined_into_medians_without_hiding_a_failed_run():
    reports = [
        {"rows": [{"name": "call", "us": us}], "ok": not problems, "problems": problems}
        for us, problems in ((90, []), (300.0, ["lost"]), (100, []))
    ]
    assert combine(reports) == {
        "rows": [{"name": "call", "us": 100}],
        "ok": {"runs": [True, False, True]},
        "problems": {"runs": [[], ["lost"], []]},
    }
