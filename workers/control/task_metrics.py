"""The Prometheus metrics of each task."""

from __future__ import annotations

from itertools import accumulate

from prometheus_client.metrics_core import CounterMetricFamily, HistogramMetricFamily, Metric

from proxy.shm.task_statistics import BUCKET_BOUNDS_S, TaskStatistics


def collect_task_metrics(statistics: TaskStatistics) -> list[Metric]:
    """Return the latency, the failures and the restarts, by task."""
    latency = HistogramMetricFamily(
        "sipherd_task_seconds", "Time from the call of a task to its result or failure.", labels=["task"]
    )
    failures = CounterMetricFamily(
        "sipherd_task_failures", "Failed calls of a task, by the reason in its TaskError.", labels=["task", "reason"]
    )
    restarts = CounterMetricFamily(
        "sipherd_task_restarts", "Processes of a task that crashed, hung or leaked, and were replaced.", labels=["task"]
    )
    bounds = [*map(str, BUCKET_BOUNDS_S), "+Inf"]
    for name, row in statistics.rows().items():
        latency.add_metric([name], list(zip(bounds, accumulate(row.buckets), strict=True)), row.total_seconds)
        restarts.add_metric([name], row.restarts)
        for reason, count in row.failures.items():
            failures.add_metric([name, reason], count)
    return [latency, failures, restarts]
