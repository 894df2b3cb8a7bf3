"""The status page's tables and graphs of gateway quality. Their rows are those of the command `gateway_quality`."""

from __future__ import annotations

from typing import Any, Final

from workers.control.charts import render_hourly_bars
from workers.control.event_text import format_clock_time
from workers.control.markup import escape_html, render_search_link, render_table

_MAX_GATEWAYS_WITH_GRAPHS: Final = 20
# the title and format of each field
_MEASURES: Final = {
    "attempts": ("Attempts", "{:,}"),
    "asr_percent": ("ASR", "{:.0f} %"),
    "acd_seconds": ("ACD", "{:,.0f} s"),
    "pdd_ms": ("PDD", "{:,} ms"),
}
_COLUMNS: Final = (*(title for title, _ in _MEASURES.values()), "Failures")


def format_measure(row: dict[str, Any], field: str) -> str:
    """Format a field with its unit; "" if it has no value."""
    return "" if row.get(field) is None else _MEASURES[field][1].format(row[field])


def render_gateway_comparison(report: dict[str, Any], now: int) -> str:
    """Render a table of all gateways, and the graphs of the busiest."""
    gateways = sorted(report.get("Gateways", ()), key=lambda row: -row["attempts"])
    if not gateways:
        return "<p>No call was sent to a gateway in the last 24 hours.</p>"
    rows = [(render_search_link(row["name"]), *_cells(row)) for row in gateways]
    return render_table("Gateways in the last 24 hours, all nodes", ("Name", *_COLUMNS), rows) + "".join(
        f"<h2>{render_search_link(row['name'])}</h2>{_render_graphs(row, report['Hours'], now)}"
        for row in gateways[:_MAX_GATEWAYS_WITH_GRAPHS]
    )


def render_gateway_hours(report: dict[str, Any], now: int) -> str:
    """Render the graphs and the hours of one gateway; "" if it has had no calls."""
    if not report.get("Hours"):
        return ""
    rows = [(format_clock_time(row["since"]), *_cells(row)) for row in report["Hours"]]
    graphs = _render_graphs(report["Gateways"][0], report["Hours"], now)
    return f"<h2>Last 24 hours, all nodes</h2>{graphs}{render_table('By hour', ('Hour', *_COLUMNS), rows)}"


def _cells(row: dict[str, Any]) -> list[str]:
    return [*(format_measure(row, field) for field in _MEASURES), escape_html(row["failures"])]


def _render_graphs(gateway: dict[str, Any], hours: list[dict[str, Any]], now: int) -> str:
    """Render a gateway's graphs, on a scale that all gateways in `hours` share."""
    figures = []
    for field, (title, pattern) in _MEASURES.items():
        known = [row for row in hours if row[field] is not None]
        top = 100 if field == "asr_percent" else max((row[field] for row in known), default=0)
        points = [(row["since"], row[field]) for row in known if row["name"] == gateway["name"]]
        value = format_measure(gateway, field) or "&ndash;"
        figures.append(render_hourly_bars(title, value, f"scale to {pattern.format(top)}", points, top, now))
    return f"<div class='charts bars'>{''.join(figures)}</div>"
