"""The overview, and the list of all phones."""

from __future__ import annotations

from typing import Final

from workers.control.console.charts import build_day_charts, build_hour_charts
from workers.control.console.rendering import build_url
from workers.control.console.visit import Redirect, View, Visit, page
from workers.control.operations.overview import get_overview
from workers.control.operations.phones import list_phones
from workers.runtime.metric_samples import load_metric_samples, load_traffic_samples
from workers.system.clocks import wall_ms
from workers.tables.runtime_dir import DAILY_STATS_FILE, HOURLY_STATS_FILE

MAX_PHONES_SHOWN: Final = 200


@page("/")
def show_overview(visit: Visit) -> View | Redirect:
    """Show what needs attention. An account with a tenant starts at that tenant's page."""
    context = visit.context
    if text := visit.parameter("q"):
        return Redirect(build_url("search", q=text))
    if context.operator.tenant:
        return Redirect(build_url("tenants", context.operator.tenant))
    directory, now = context.config.node.runtime_dir, wall_ms() // 1_000
    hour = load_traffic_samples(directory / HOURLY_STATS_FILE)
    variables = {
        "overview": get_overview(context),
        "hour_charts": build_hour_charts(hour, now, context.config.dialog.enabled),
        "day_charts": build_day_charts(load_metric_samples(directory / DAILY_STATS_FILE), now),
        "uptime_s": now - context.process.tables.process_table.read_row(0).started_at,
    }
    return View("overview.html", variables)


@page("/phones")
def show_phones(visit: Visit) -> View:
    """Show the phones of all tenants."""
    text = visit.parameter("name")
    return View("phones.html", {"phones": list_phones(visit.context, text, MAX_PHONES_SHOWN), "text": text})
