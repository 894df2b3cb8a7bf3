"""Access to the spending totals and alerts, for the processes that run no policy."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from proxy.features.spending.alerts import Alert, list_alerts
from proxy.features.spending.totals import SPENDING_TABLE
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.versions.hlc import HybridClock
from workers.system.clocks import wall_ms

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext


def open_spending_table(context: ChildProcessContext, now_ms: Callable[[], int]) -> ScriptTable | None:
    """Return the table `spent`; None if the configuration has none."""
    settings = context.config.tables.get(SPENDING_TABLE)
    if settings is None:
        return None
    counters = context.tables.process_table.counters(context.process_table_row)
    writer = KeyValueTableContext(context.config.node.id, HybridClock(), now_ms, counters)
    return ScriptTable(SPENDING_TABLE, context.tables.script_tables[SPENDING_TABLE], settings.seconds, writer, False)


def read_spending_alerts(context: ChildProcessContext) -> list[Alert]:
    """Return the cluster's current spending alerts."""
    table = open_spending_table(context, wall_ms)
    return [] if table is None else list_alerts(table)
