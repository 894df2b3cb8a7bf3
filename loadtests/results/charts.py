"""Per-second statistics of a run, and PNG charts of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

_QUANTILES = (0.5, 0.95, 0.99)


def percentile(sorted_values: list[float], quantile: float) -> float:
    """Return the given quantile of a sorted list, or 0 if the list is empty."""
    if not sorted_values:
        return 0.0
    return sorted_values[min(len(sorted_values) - 1, int(quantile * len(sorted_values)))]


@dataclass(frozen=True)
class PerSecondStats:
    """The statistics of one second of a load test: the numbers of operations, failures and other
    events, and the latency percentiles in ms.
    """

    elapsed_s: int
    operation_count: int
    failure_count: int
    latency_percentiles_ms: tuple[float, ...]
    count_by_event_name: Mapping[str, int] = field(default_factory=dict)


@dataclass
class Timeline:
    """The per-second statistics of a run. Raw samples are kept only for the current second."""

    stats_per_second: list[PerSecondStats] = field(default_factory=list)
    _current_second: int = -1
    _latencies_ms: list[float] = field(default_factory=list)
    _failure_count: int = 0

    def record_operation(self, elapsed_s: float, latency_ms: float, failed: bool) -> None:
        """Record an operation that finished `elapsed_s` seconds into the run."""
        if int(elapsed_s) > self._current_second:
            self.finish_current_second()
            self._current_second = int(elapsed_s)
        self._latencies_ms.append(latency_ms)
        self._failure_count += failed

    def finish_current_second(self) -> None:
        """Summarise the current second and append it to `stats_per_second`."""
        if self._latencies_ms:
            ordered = sorted(self._latencies_ms)
            percentiles = tuple(percentile(ordered, quantile) for quantile in _QUANTILES)
            self.stats_per_second.append(
                PerSecondStats(self._current_second, len(ordered), self._failure_count, percentiles)
            )
        self._latencies_ms, self._failure_count = [], 0


@dataclass(frozen=True)
class ChartPanel:
    """One panel of a chart: curves or bars over a shared time axis."""

    label: str
    curves: Mapping[str, Sequence[float]]
    x_values: Sequence[float]
    is_logarithmic: bool = False
    is_bar_chart: bool = False


def draw_timeline(timeline: Timeline, path: Path, title: str) -> None:
    """Draw rate, latency, failures and other events over time as a PNG file."""
    times = [second.elapsed_s for second in timeline.stats_per_second]
    latencies = {
        f"p{quantile * 100:.0f}": [second.latency_percentiles_ms[index] for second in timeline.stats_per_second]
        for index, quantile in enumerate(_QUANTILES)
    }
    panels = [
        ChartPanel("operations / s", {"": [second.operation_count for second in timeline.stats_per_second]}, times),
        ChartPanel("ms", latencies, times, is_logarithmic=True),
        ChartPanel(
            "failures / s",
            {"": [second.failure_count for second in timeline.stats_per_second]},
            times,
            is_bar_chart=True,
        ),
    ]
    names = sorted({name for second in timeline.stats_per_second for name in second.count_by_event_name})
    if names:
        events = {
            name: [second.count_by_event_name.get(name, 0) for second in timeline.stats_per_second] for name in names
        }
        panels.insert(2, ChartPanel("events / s", events, times, is_logarithmic=True))
    draw_panels(panels, path, title)


def draw_panels(panels: Sequence[ChartPanel], path: Path, title: str) -> None:
    """Draw stacked panels with a shared time axis as a PNG file."""
    from matplotlib.figure import Figure  # from the `load` extra; needed only here

    figure = Figure(figsize=(10, 2.6 * len(panels)), layout="constrained")
    figure.suptitle(title)
    rows = figure.subplots(len(panels), 1, sharex=True, squeeze=False)[:, 0]
    for axes, panel in zip(rows, panels, strict=True):
        for name, values in panel.curves.items():
            if panel.is_bar_chart:
                axes.bar(panel.x_values, values, width=1.0, color="tab:red")
            else:
                axes.plot(panel.x_values, values, label=name or None)
        axes.set_ylabel(panel.label)
        if panel.is_logarithmic:
            axes.set_yscale("symlog", linthresh=1)
        if len(panel.curves) > 1:
            axes.legend(loc="upper right", fontsize="small")
        axes.set_ylim(bottom=0)
        axes.grid(alpha=0.3)
    rows[-1].set_xlabel("seconds")
    figure.savefig(path, dpi=100)
