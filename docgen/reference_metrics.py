"""Generator for the reference of statistics and Prometheus metrics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from unittest.mock import MagicMock, patch

from prometheus_client.metrics_core import Metric

from docgen.reference_markdown import code_list, page, table
from proxy.limits.causes import CAUSES
from proxy.shm.task_statistics import TaskStatistics
from workers.control import metrics, statistics

INTRODUCTION = """\
This page lists every statistic and every Prometheus metric. Statistics have OpenSIPS names, and
`sipherd ctl get_statistics all` prints them. The `/metrics` endpoint exports the node-wide
statistics, and also the metrics in [a later section](#other-prometheus-metrics).

Each row shows the name of a statistic and then its Prometheus name. Counters that a policy defines
are in the group `policy`."""
CAUSES_INTRODUCTION = "These are the values of `cause` in the history, the log, CDRs and `sipherd_failures_total`."


def render_metrics() -> str:
    """Render docs/reference/metrics.md."""
    groups: dict[str, list[tuple[str, str, str]]] = defaultdict(list)
    for name, text in statistics.statistic_descriptions().items():
        groups[name.partition(":")[0]].append(_statistic(name, text))
    blocks = [INTRODUCTION, "## Statistics"]
    for group, rows in sorted(groups.items()):
        blocks += [f"### `{group}`", table(("Statistic and metric", "Type", "Meaning"), rows)]
    blocks.append("## Other Prometheus metrics")
    blocks.append(table(("Metric", "Type", "Labels", "Meaning"), map(_metric, _collect())))
    causes = [(f"`{name.decode()}`", cause.text, cause.remedy) for name, cause in CAUSES.items()]
    blocks += ["## Failure causes", CAUSES_INTRODUCTION, table(("Cause", "Meaning", "Likely remedy"), causes)]
    return page("Statistics and metrics reference", blocks)


def _statistic(name: str, text: str) -> tuple[str, str, str]:
    """Return the table row of a statistic."""
    kind = "counter" if statistics.is_monotonic_counter(name) else "gauge"
    if name.startswith(statistics.PKMEM_GROUP_PREFIX):  # per process, so not exported under this name
        return f"`{name}`", kind, text
    return code_list((name, _exposed_name(metrics.to_prometheus_name(name), kind))), kind, text


def _exposed_name(name: str, kind: str) -> str:
    return f"{name.removesuffix('_total')}_total" if kind == "counter" else name


def _metric(family: Metric) -> tuple[str, str, str, str]:
    """Return the table row of a metric family."""
    assert family.samples, f"{family.name} needs a sample to show its labels"
    labels = code_list(name for name in family.samples[0].labels if name != "le")
    return f"`{_exposed_name(family.name, family.type)}`", family.type, labels, family.documentation


def _collect() -> Iterator[Metric]:
    """Run the real collector on a mock node that has one process, gateway, database and peer."""
    child = MagicMock()
    child.config.listen.udp = ["listener"]
    child.config.dialog.profiles = ["profile"]
    child.tables.process_table.occupied_rows.return_value = [MagicMock()]
    child.tables.process_table.counter_total.return_value = 1
    child.tables.worker_table.active_slots.return_value = [0]
    child.tables.hash_tables = {"location": MagicMock()}
    child.tables.gateways.find_row.return_value = 0
    child.tables.gateways.failures_by_code.return_value = {503: 1}
    child.tables.task_statistics = TaskStatistics.create(None, 1)
    child.tables.task_statistics.claim_row("task")
    row: dict[str, object] = defaultdict(int)
    row.update(databases=[row], clusters=[row], status=row, peers=[row], failover=row)
    gateway = MagicMock()
    gateway.name = "gateway"
    with patch.multiple(
        metrics,
        GatewayDefinitionSource=MagicMock(),
        NodeStatistics=MagicMock(),
        evaluate_current_health=MagicMock(),
        format_proc_net_address=str,
        collect_health_check_inputs=MagicMock(),
        orjson=MagicMock(loads=lambda _: row),
        read_private_memory_stats=lambda _: row,
        read_spending_alerts=lambda _: [MagicMock()],
        unique_gateway_entries=lambda _: [gateway],
    ):
        yield from metrics.NodePrometheusCollector(child).collect()
