"""Periodic samples of a server's memory, descriptors and statistics, and their trends."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from loadtests.machine import processes
from loadtests.nodes.servers import Sipherd
from loadtests.results.charts import ChartPanel, draw_panels
from workers.control.client import send_command

MEGABYTE = 1 << 20


@dataclass(frozen=True)
class ResourceSample:
    """A measurement of a server's resource usage at one moment: the anonymous memory and open files
    of each process, and selected statistics.
    """

    elapsed_s: float
    memory_by_process: dict[str, int]
    open_fds_by_process: dict[str, int]
    metrics: dict[str, int]


def take_sample(server: Sipherd, elapsed_s: float, statistic_names: Sequence[str] = ()) -> ResourceSample:
    """Sample all of the server's processes and the named statistics."""
    titles = {pid: processes.process_title(pid) for pid in processes.process_tree_pids(server.pid)}
    server_titles = {pid: title for pid, title in titles.items() if title.startswith("sipherd: ")}
    statistics = read_statistics(server, *statistic_names) if statistic_names else {}
    return ResourceSample(
        elapsed_s,
        {title: processes.private_memory_bytes(pid) for pid, title in server_titles.items()},
        {title: processes.count_open_fds(pid) for pid, title in server_titles.items()},
        statistics,
    )


def read_statistics(server: Sipherd, *names: str) -> dict[str, int]:
    """Return the named statistics, read directly from the control socket rather than by running `sipherd ctl`."""
    response = send_command(server.runtime_dir, "get_statistics", {"statistics": list(names)})
    values: dict[str, int] = response["result"]
    return values


def config_revision_by_pid(server: Sipherd) -> dict[int, int]:
    """Return the configuration revision of each process except the supervisor and replaced workers, by PID."""
    rows = send_command(server.runtime_dir, "ps", {})["result"]["Processes"]
    return {row["PID"]: row["Edition"] for row in rows[1:] if row.get("State", "serving") == "serving"}


def compute_rise_of_trend_line(time_value_pairs: Sequence[tuple[float, float]]) -> float:
    """Fit a least-squares line to (time, value) points, and return how much that line rises from
    the first time to the last.
    """
    mean_x = sum(x for x, _ in time_value_pairs) / max(1, len(time_value_pairs))
    spread = sum((x - mean_x) ** 2 for x, _ in time_value_pairs)
    if not spread:
        return 0.0
    slope = sum((x - mean_x) * y for x, y in time_value_pairs) / spread
    return slope * (time_value_pairs[-1][0] - time_value_pairs[0][0])


def growth_in_second_half_of_run(
    samples: Sequence[ResourceSample], extract_measurements: Callable[[ResourceSample], dict[str, int]]
) -> dict[str, int]:
    """Return how much each measured value, such as a process's memory, grew during the second half
    of a run. `extract_measurements` extracts the values from a sample as a dict. A key that is
    missing from any of those samples is omitted.
    """
    second_half = samples[len(samples) // 2 :]
    names = set.intersection(*(set(extract_measurements(item)) for item in second_half)) if second_half else set()
    return {
        name: round(
            compute_rise_of_trend_line([(item.elapsed_s, extract_measurements(item)[name]) for item in second_half])
        )
        for name in names
    }


def draw_samples(samples: Sequence[ResourceSample], path: Path, title: str, *extra_panels: ChartPanel) -> None:
    """Draw memory, descriptors and statistics over time as a PNG file."""
    times = [sample.elapsed_s for sample in samples]
    names = sorted({name for sample in samples for name in sample.memory_by_process})
    memory = {
        name.removeprefix("sipherd: "): [sample.memory_by_process.get(name, 0) / MEGABYTE for sample in samples]
        for name in names
    }
    files = {"": [float(sum(sample.open_fds_by_process.values())) for sample in samples]}
    series = {
        name: [float(sample.metrics.get(name, 0)) for sample in samples]
        for name in sorted({name for sample in samples for name in sample.metrics})
    }
    panels = [*extra_panels, ChartPanel("MB of memory", memory, times), ChartPanel("open files", files, times)]
    if series:
        panels.append(ChartPanel("in use", series, times, is_logarithmic=True))
    draw_panels(panels, path, title)
