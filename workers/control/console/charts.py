"""The graphs of the console, as the texts and the SVG path data that the templates draw."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from workers.control.operations.carriers import Carrier, Quality
from workers.runtime.metric_samples import (
    DAY_S,
    HOUR_S,
    METRIC_SAMPLE_INTERVAL_S,
    TRAFFIC_SAMPLE_INTERVAL_S,
    MetricSample,
    TrafficSample,
)

_WIDTH, _HEIGHT = 288, 40
_NO_VALUE: Final = "\N{EN DASH}"
# the title and the format of each field of a gateway's quality
_MEASURES: Final = {
    "attempts": ("Attempts", "{:,}"),
    "asr_percent": ("Answered (ASR)", "{:.0f} %"),
    "acd_seconds": ("Duration (ACD)", "{:,.0f} s"),
    "pdd_ms": ("Delay (PDD)", "{:,} ms"),
}
_ANSWER_RATIO_SAMPLES: Final = 60 // TRAFFIC_SAMPLE_INTERVAL_S  # one interval has too few calls for a ratio
Points = Sequence[tuple[int, float]]  # Unix time and value


class Period(NamedTuple):
    """The time axis of a graph. Samples that are more than `max_gap_s` apart are not connected."""

    seconds: int
    max_gap_s: int
    start_label: str


class Chart(NamedTuple):
    """A graph with its caption."""

    title: str
    value: str
    note: str
    path: str
    period: Period
    has_bars: bool = False
    view_box: str = f"0 0 {_WIDTH} {_HEIGHT}"


HOUR: Final = Period(HOUR_S, 3 * TRAFFIC_SAMPLE_INTERVAL_S, "1 h ago")
DAY: Final = Period(DAY_S, 3 * METRIC_SAMPLE_INTERVAL_S, "24 h ago")


def build_hour_charts(samples: Sequence[TrafficSample], now: int, tracks_calls: bool) -> list[Chart]:
    """Return the concurrent calls, calls per second, answer ratio and registrations of the last hour."""
    samples = [each for each in samples if now - HOUR_S <= each.at <= now]
    phones = _build_level("Registered users", [(each.at, each.users) for each in samples], HOUR, now)
    if not tracks_calls:
        return [phones]
    rates = [(each.at, each.attempts / (each.at - old.at)) for old, each in pairwise(samples) if each.at > old.at]
    answered, failed = sum(each.answered for each in samples), sum(each.failed for each in samples)
    ratios = [*_answer_ratios(samples)]
    average = f"{100 * answered / (answered + failed):.0f} % in the hour" if ratios else "no calls"
    return [
        _build_level("Concurrent calls", [(each.at, each.calls) for each in samples], HOUR, now),
        _build_level("Calls per second", rates, HOUR, now, "{:,.1f}"),
        Chart("Answer ratio", _latest(ratios, HOUR, now, "{:.0f} %"), average, svg_path(ratios, 100, HOUR, now), HOUR),
        phones,
    ]


def build_day_charts(samples: Sequence[MetricSample], now: int) -> list[Chart]:
    """Return the concurrent calls, registrations and failures of the last 24 hours; none without samples."""
    recent = [each for each in samples if now - DAY_S <= each[0] <= now]
    if not recent:
        return []
    calls, users, failures = ([(each[0], each[column]) for each in recent] for column in (1, 2, 3))
    counts, peak = [count for _, count in failures], max(count for _, count in calls)
    return [
        Chart("Concurrent calls", f"{peak:,}", "at the peak", svg_path(calls, peak, DAY, now), DAY),
        _build_level("Registered users", users, DAY, now),
        Chart("Failures", f"{sum(counts):,}", "in 24 hours", svg_path(failures, max(counts), DAY, now), DAY),
    ]


def build_quality_charts(carrier: Carrier, now: int) -> list[Chart]:
    """Return a gateway's attempts, ASR, ACD and PDD with one bar for each hour."""
    charts = []
    for field, (title, pattern) in _MEASURES.items():
        points = [(hour.since, value) for hour in carrier.hours if (value := getattr(hour, field)) is not None]
        top = 100 if field == "asr_percent" else max((value for _, value in points), default=0)
        value = format_measure(carrier.quality, field)
        charts.append(Chart(title, value, f"scale to {pattern.format(top)}", _draw_bars(points, top, now), DAY, True))
    return charts


def format_measure(quality: Quality, field: str) -> str:
    """Return a field with its unit, or a dash if it has no value."""
    value = getattr(quality, field)
    return _NO_VALUE if value is None else _MEASURES[field][1].format(value)


def _draw_bars(points: Points, maximum: float, now: int) -> str:
    width, bars = _WIDTH * HOUR_S // DAY_S, []
    for hour, level in points:
        x = _WIDTH - width * (1 + (now - hour) // HOUR_S)
        height = 1 + level * (_HEIGHT - 3) / (maximum or 1)  # so that zero differs from no calls
        bars.append(f"M{x + 1} {_HEIGHT}v-{height:.1f}h{width - 2}V{_HEIGHT}z")
    return "".join(bars)


def svg_path(points: Points, maximum: float, period: Period, now: int) -> str:
    """Return the path data of a line with `maximum` at the top, interrupted where samples are missing."""
    steps, previous_at = [], None
    for at, value in points:
        x = _WIDTH - (now - at) * _WIDTH / period.seconds
        y = _HEIGHT - 1 - value * (_HEIGHT - 3) / (maximum or 1)
        if previous_at is None or at - previous_at > period.max_gap_s:
            steps.append(f"M{max(0, x - 1):.1f} {y:.1f}")
        steps.append(f"L{x:.1f} {y:.1f}")
        previous_at = at
    return "".join(steps)


def _answer_ratios(samples: Sequence[TrafficSample]) -> Iterator[tuple[int, float]]:
    """Yield the answered percentage of the calls that were answered or failed in the minute before each sample."""
    for end, sample in enumerate(samples, 1):
        window = samples[max(0, end - _ANSWER_RATIO_SAMPLES) : end]
        if decided := sum(each.answered + each.failed for each in window):
            yield sample.at, 100 * sum(each.answered for each in window) / decided


def _latest(points: Points, period: Period, now: int, pattern: str) -> str:
    """Format the newest value, or a dash if it is too old to pass for the current one."""
    return pattern.format(points[-1][1]) if points and now - points[-1][0] <= period.max_gap_s else _NO_VALUE


def _build_level(title: str, points: Points, period: Period, now: int, pattern: str = "{:,}") -> Chart:
    peak = max((value for _, value in points), default=0)
    path = svg_path(points, peak, period, now)
    return Chart(title, _latest(points, period, now, pattern), f"peak {pattern.format(peak)}", path, period)
