"""Formats the results of the comparison as Markdown tables and as a chart."""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from datetime import date
from pathlib import Path
from typing import Any

ComparisonResult = dict[str, Any]


def format_cpu_time_table(results: Sequence[ComparisonResult]) -> str:
    """Return a table of CPU time per operation. Each value is the median of several test rounds,
    with the minimum and maximum in brackets.
    """
    names = [f"{server['server']}, µs" for server in results[0]["servers"]]
    lines = [["Set-up", *names, "Ratio", "Goal", "Failed operations"]]
    for result in results:
        servers = result["servers"]
        lines.append(
            [
                result["title"],
                *(format_with_range(item["us"], item["us_range"], "{:,.0f}") for item in servers),
                format_with_range(result["ratio"], result["ratio_range"], "{:.2f}"),
                f"{result['goal']}" + ("" if result["met"] else ", missed"),
                "; ".join(str(item["failed"]) for item in servers),
            ]
        )
    return format_table(lines)


def format_latencies(results: Sequence[ComparisonResult]) -> str:
    """Return a table of the highest request rate that each server handled, and of its latency at a
    lower rate that is the same for both servers.
    """
    lines = [["Set-up", "Server", "Highest rate, per s", "At", "Median, ms", "p99, ms", "Failed"]]
    lines += [
        [
            *(result["title"], item["server"], f"{item['highest_rate']:,}", f"{item['rate']:,}"),
            *(f"{item['p50_ms']:.2f}", f"{item['p99_ms']:.2f}", str(item["failed"])),
        ]
        for result in results
        for item in result["servers"]
    ]
    return format_table(lines)


def format_with_range(value: float, extremes: Sequence[float], format_spec: str) -> str:
    """Return a value, followed by its minimum and maximum in brackets."""
    return f"{format_spec} ({format_spec}-{format_spec})".format(value, *extremes)


def format_table(lines: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table whose header is the first line."""
    header, *body = (f"| {' | '.join(cells)} |" for cells in lines)
    return "\n".join([header, "|---" * len(lines[0]) + "|", *body])


def draw_chart(results: Sequence[ComparisonResult], path: Path) -> None:
    """Draw a PNG bar chart of both servers' CPU time per operation."""
    from matplotlib.figure import Figure  # from the `load` extra; needed only here

    figure = Figure(figsize=(10, 1.5 + 0.5 * len(results)), layout="constrained")
    axes = figure.subplots()
    for index, shift in enumerate((-0.2, 0.2)):
        servers = [result["servers"][index] for result in results]
        positions = [number + shift for number in range(len(results))]
        costs = [server["us"] for server in servers]
        bars = axes.barh(positions, costs, height=0.4, label=servers[0]["server"])
        axes.bar_label(bars, fmt="%.0f", fontsize=8)
    axes.set_yticks(range(len(results)), [result["title"] for result in results])
    axes.invert_yaxis()
    axes.set_xlabel("CPU time, µs per operation")
    axes.legend()
    figure.suptitle(f"{platform.system()}, {os.cpu_count()} cores, {date.today()}")
    figure.savefig(path, dpi=100)
