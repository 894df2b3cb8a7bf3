"""Prometheus metrics, read from shared memory at scrape time at no cost to the workers.

Every statistic of `get_statistics` is exported: `core:rcv_requests` becomes
`sipherd_core_rcv_requests_total`, and gauges have no `_total`. The other metrics are defined in
tables of name, help text and value function.
"""

from __future__ import annotations

import platform
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from typing import Any, Final

import orjson
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from proxy.limits import measures
from proxy.limits.causes import CAUSES
from proxy.shm.gateway_table import (
    CALL_LIMIT_OVERRIDE_FIELD,
    CALLS_ANSWERED_COUNTER,
    CALLS_ATTEMPTED_COUNTER,
    CALLS_RINGING_OR_ANSWERED_COUNTER,
    IS_DOWN_FIELD,
    OTHER_STATUS_FAILURES_COUNTER,
    OVER_CALL_LIMIT_COUNTER,
    OVER_CPS_LIMIT_COUNTER,
    POST_DIAL_DELAY_MS_COUNTER,
    RESPONSE_TIMEOUTS_COUNTER,
)
from proxy.shm.node_health import AWAITS_DATABASE_KEY, read_health_indicator
from proxy.shm.process_table import ProcessTable
from proxy.shm.script_records import SharedKeyValueStore
from workers.control.child_processes import ForkedProcessRunner
from workers.control.health import HealthCheckResult, HealthStatus, collect_health_check_inputs, evaluate_current_health
from workers.control.statistics import (
    NodeStatistics,
    is_monotonic_counter,
    read_private_memory_stats,
    statistic_descriptions,
)
from workers.control.task_metrics import collect_task_metrics
from workers.control.web.endpoint import HttpEndpoint, check_host_header
from workers.control.web.exchange import TEXT_PLAIN, Rejection, WebResponse
from workers.control.web.incoming import IncomingRequest
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import GatewayDefinitionSource, unique_gateway_entries
from workers.runtime.health_problems import SEVERITY_BY_HEALTH_PROBLEM, STATUS_KEY_FOR_HOMES
from workers.runtime.spending import read_spending_alerts
from workers.settings.value_types import Endpoint
from workers.system.kernel_sockets import PROC_NET_UDP_FILES, format_proc_net_address, is_local_address, read_proc_file
from workers.system.version import VERSION

_MetricSampleValue = float | bool | None  # None: no sample at the moment
_StatusRow = dict[str, Any]
_GaugeDefinition = tuple[str, str, Callable[[_StatusRow], _MetricSampleValue]]

_METRIC_NAME_PREFIX: Final = "sipherd"
_INVALID_METRIC_NAME_CHARS: Final = re.compile(r"[^a-zA-Z0-9_]")

# Metrics for one database of `db_status`, one cluster of `cluster_status` and one peer.
_DATABASE_METRICS: Final[tuple[_GaugeDefinition, ...]] = (
    ("up", "1 if the database is reachable.", lambda row: row["state"] == "up"),
    ("in_use", "1 if the database is being written to.", lambda row: row["in_use"]),
    ("current", "1 if all changes have been written to the database.", lambda row: row["current"]),
    ("pending", "Records waiting to be written to the database.", lambda row: row["pending"]),
)
_CLUSTER_METRICS: Final[tuple[_GaugeDefinition, ...]] = (
    ("synced", "1 if this node is synchronised with the cluster.", lambda row: row["synced"]),
    ("records", "Replicated records.", lambda row: row["records"]),
    ("tombstones", "Tombstones: deleted records that are kept for replication.", lambda row: row["tombstones"]),
)
_PEER_METRICS: Final[tuple[_GaugeDefinition, ...]] = (
    ("up", "1 if the peer is reachable, directly or through another node.", lambda row: bool(row["next_hop"])),
    ("lag_seconds", "Time for which the peer has not acknowledged pending changes.", lambda row: row["lag_ms"] / 1_000),
    ("unsent", "Changes that the peer has not acknowledged.", lambda row: row["it_is_behind"]),
    ("unseen", "Changes of the peer that this node has not applied yet.", lambda row: row["behind"]),
    (
        "clock_offset_seconds",
        "The peer's clock minus the local clock.",
        lambda row: _ms_to_seconds(row["clock_offset_ms"]),
    ),
    ("heard_seconds_ago", "Time since the peer's last heartbeat.", lambda row: _ms_to_seconds(row["heard_ms_ago"])),
)


GatewayRowPredicate = Callable[[int], bool]

_GATEWAY_COUNTER_DEFINITIONS: Final = {
    "attempts": (CALLS_ATTEMPTED_COUNTER, "Calls sent to the gateway."),
    "answered": (
        CALLS_ANSWERED_COUNTER,
        "Calls that the gateway answered. Divide by attempts for the answer-seizure ratio (ASR).",
    ),
    "rang": (CALLS_RINGING_OR_ANSWERED_COUNTER, "Calls to the gateway that rang or were answered."),
    "unheard": (RESPONSE_TIMEOUTS_COUNTER, "Requests to the gateway that timed out without any response."),
    "refused_full": (
        OVER_CALL_LIMIT_COUNTER,
        "Calls that skipped the gateway because it was at its concurrent call limit.",
    ),
    "refused_too_fast": (OVER_CPS_LIMIT_COUNTER, "Calls that skipped the gateway because it was at its CPS limit."),
}


class _GatewayMetricsCollector:
    """A collector of per-gateway metrics from the shared gateway state table."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._state_table = process_context.tables.gateways
        self._gateway_definitions = GatewayDefinitionSource(
            process_context.config.node.runtime_dir, process_context.tables.gateways
        )

    def collect(self) -> Iterator[Metric]:
        """Yield the gateway metric families, each with one sample per gateway."""
        self._gateway_definitions.reload_if_changed(self._process_context.config.gateways)
        rows = {
            entry.name: row
            for entry in unique_gateway_entries(self._gateway_definitions.gateway_sets)
            if (row := self._state_table.find_row(entry.name.encode())) >= 0
        }
        yield self._build_gateway_gauge(
            "up", "1 if the gateway is responding.", rows, lambda row: not self._is_down(row)
        )
        yield self._build_gateway_gauge(
            "enabled", "1 if the gateway is administratively enabled.", rows, self._is_enabled
        )
        calls = GaugeMetricFamily(
            "sipherd_gateway_calls", "Concurrent calls on the gateway, across all nodes.", labels=["gateway"]
        )
        profiles = self._process_context.tables.dialog_profiles
        for name in rows:
            key = GATEWAY_CALLS_PROFILE + b"\0" + name.encode()
            calls.add_metric([name], 0 if profiles is None else profiles.member_count(key, _unix_time_s()))
        yield calls
        yield self._call_limit_metric(rows)
        for metric_name, (count, help_text) in _GATEWAY_COUNTER_DEFINITIONS.items():
            family = CounterMetricFamily(f"sipherd_gateway_{metric_name}", help_text, labels=["gateway"])
            for name, row in rows.items():
                family.add_metric([name], self._state_table.read_counter(row, count))
            yield family
        yield self._post_dial_delay_metric(rows)
        yield self._failure_counters(rows)

    def _is_down(self, row: int) -> bool:
        return self._state_table.read_u32(row, IS_DOWN_FIELD) != 0

    def _is_enabled(self, row: int) -> bool:
        return not self._state_table.is_disabled(row)

    def _build_gateway_gauge(
        self, metric_name: str, help_text: str, rows: dict[str, int], value: GatewayRowPredicate
    ) -> Metric:
        family = GaugeMetricFamily(f"sipherd_gateway_{metric_name}", help_text, labels=["gateway"])
        for name, row in rows.items():
            family.add_metric([name], float(value(row)))
        return family

    def _call_limit_metric(self, rows: dict[str, int]) -> Metric:
        """Return the gauge of concurrent call limits, with a sample for each gateway that has a limit.

        A limit set with `lb_resize` overrides the configured one. `rows` maps gateway names to
        their rows in the shared gateway state table.
        """
        family = GaugeMetricFamily(
            "sipherd_gateway_capacity", "Concurrent call limit of the gateway.", labels=["gateway"]
        )
        for entry in unique_gateway_entries(self._gateway_definitions.gateway_sets):
            if entry.calls and entry.name in rows:
                override = self._state_table.read_u32(rows[entry.name], CALL_LIMIT_OVERRIDE_FIELD)
                family.add_metric([entry.name], override - 1 if override else entry.calls)
        return family

    def _post_dial_delay_metric(self, rows: dict[str, int]) -> Metric:
        family = CounterMetricFamily(
            "sipherd_gateway_post_dial_delay_seconds",
            "Total time from INVITE to first ringing. Divide by sipherd_gateway_rang_total for the average.",
            labels=["gateway"],
        )
        for name, row in rows.items():
            family.add_metric([name], self._state_table.read_counter(row, POST_DIAL_DELAY_MS_COUNTER) / 1_000)
        return family

    def _failure_counters(self, rows: dict[str, int]) -> Metric:
        family = CounterMetricFamily(
            "sipherd_gateway_failures", "Failed calls to the gateway, by status code.", labels=["gateway", "code"]
        )
        for name, row in rows.items():
            for code, count in sorted(self._state_table.failures_by_code(row).items()):
                family.add_metric([name, str(code)], count)
            if other_failures := self._state_table.read_counter(row, OTHER_STATUS_FAILURES_COUNTER):
                family.add_metric([name, "other"], other_failures)
        return family


def _unix_time_s() -> int:
    return int(time.time())


_MICROSECONDS_PER_SECOND: Final = 1_000_000


def _failures_by_cause(process_table: ProcessTable) -> Metric:
    family = CounterMetricFamily("sipherd_failures", "Failed calls and registrations, by cause.", labels=["cause"])
    for name, cause in CAUSES.items():
        family.add_metric(
            [name.decode()], process_table.counter_total(measures.BASE_COLUMN_OF_FAILURE_CAUSES + cause.position)
        )
    return family


def _message_counters(process_table: ProcessTable) -> Iterator[Metric]:
    """Yield counters of received and sent messages, by method and by status code."""
    for direction, by_method, by_code in (
        ("received", measures.BASE_COLUMN_OF_REQUESTS_RECEIVED, measures.BASE_COLUMN_OF_RESPONSES_RECEIVED),
        ("sent", measures.BASE_COLUMN_OF_REQUESTS_SENT, measures.BASE_COLUMN_OF_RESPONSES_SENT),
    ):
        requests = CounterMetricFamily(
            f"sipherd_requests_{direction}",
            f"Requests {direction}, by method, including retransmissions.",
            labels=["method"],
        )
        for index, method in enumerate(measures.COUNTED_SIP_METHODS):
            requests.add_metric([method], process_table.counter_total(by_method + index))
        yield requests
        responses = CounterMetricFamily(
            f"sipherd_responses_{direction}",
            f"Responses {direction}, by status code, including retransmissions.",
            labels=["code"],
        )
        for index in range(measures.STATUS_CODE_COUNT):
            count = process_table.counter_total(by_code + index)
            if count:
                responses.add_metric([str(measures.LOWEST_SIP_STATUS_CODE + index)], count)
        yield responses


def _latency_histograms(process_table: ProcessTable) -> Iterator[Metric]:
    """Yield the Prometheus histograms of SIP message latency.

    Both start when the kernel receives a message. The queue delay ends when a worker reads the
    message, and the processing time ends when the worker sends the resulting messages.
    """
    queue_delay = HistogramMetricFamily(
        "sipherd_queue_delay_seconds", "Time from the kernel receiving a message to a worker reading it."
    )
    queue_delay.add_metric([], *_read_histogram(process_table, measures.BASE_COLUMN_OF_QUEUE_TIMES))
    yield queue_delay
    processing_time = HistogramMetricFamily(
        "sipherd_message_seconds",
        "Time from the kernel receiving a message to the worker sending the resulting messages.",
        labels=["kind"],
    )
    for class_index, kind in enumerate(measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM):
        processing_time.add_metric(
            [kind],
            *_read_histogram(
                process_table,
                measures.BASE_COLUMN_OF_PROCESSING_TIMES + class_index * measures.SHM_COLUMNS_PER_HISTOGRAM,
            ),
        )
    yield processing_time


def _read_histogram(process_table: ProcessTable, first_counter: int) -> tuple[list[tuple[str, float]], float]:
    """Read a latency histogram from shared memory and return it as (cumulative buckets, sum in
    seconds) for prometheus_client.

    The histogram is stored in consecutive counters of the process table, starting at index
    `first_counter`.
    """
    buckets: list[tuple[str, float]] = []
    total = 0
    for bucket, upper_bound in enumerate(
        (*(bound_us / _MICROSECONDS_PER_SECOND for bound_us in measures.HISTOGRAM_BUCKET_BOUNDS_US), "+Inf")
    ):
        total += process_table.counter_total(first_counter + bucket)
        buckets.append((str(upper_bound), total))
    return buckets, process_table.counter_total(
        first_counter + measures.HISTOGRAM_BUCKET_COUNT
    ) / _MICROSECONDS_PER_SECOND


def collect_kernel_drops(listeners: Iterable[Endpoint]) -> Metric:
    """Return the Prometheus counter of UDP datagrams that the kernel dropped, per listening address.

    The numbers come from /proc/net. They include both receive buffer overflows and datagrams that
    the kernel discarded deliberately at a worker's request.
    """
    names = {format_proc_net_address(listener): str(listener) for listener in listeners}
    dropped = dict.fromkeys(names.values(), 0)
    for path in PROC_NET_UDP_FILES:
        for name, count in _parse_udp_drops(read_proc_file(path)):
            if name in names:
                dropped[names[name]] += count
    family = CounterMetricFamily(
        "sipherd_listener_drops", "Datagrams dropped by the kernel, by listening address.", labels=["listener"]
    )
    for listener, count in dropped.items():
        family.add_metric([listener], count)
    return family


def _parse_udp_drops(text: str) -> list[tuple[str, int]]:
    """Parse /proc/net/udp into (local address, drops) for each socket."""
    rows = (line.split() for line in text.splitlines()[1:])
    return [(fields[1], int(fields[-1])) for fields in rows if len(fields) > 12]


def to_prometheus_name(statistic: str) -> str:
    """Convert a statistic's name to a Prometheus metric name, without the `_total` suffix."""
    group, _, name = statistic.partition(":")
    words = (_METRIC_NAME_PREFIX, name) if group == _METRIC_NAME_PREFIX else (_METRIC_NAME_PREFIX, group, name)
    return _INVALID_METRIC_NAME_CHARS.sub("_", "_".join(words))


class NodePrometheusCollector(Collector):
    """The Prometheus collector for all of this node's metrics."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._statistics = NodeStatistics(process_context)
        self._gateway_collector = _GatewayMetricsCollector(process_context)
        self._registry = CollectorRegistry()
        self._registry.register(self)

    def render_text(self) -> bytes:
        """Render all metrics in the Prometheus text format."""
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        """Read and yield all metric families."""
        yield from self._metrics_from_node_statistics()
        yield from _message_counters(self._process_context.tables.process_table)
        yield _failures_by_cause(self._process_context.tables.process_table)
        yield from _latency_histograms(self._process_context.tables.process_table)
        yield collect_kernel_drops(self._process_context.config.listen.udp)
        yield from self._health_metrics()
        yield _build_gauge(
            "spending_alert",
            "1 for each account that has reached its spending cap or differs from its own past, for a day.",
            [({"account": x.account, "source": x.source}, 1) for x in read_spending_alerts(self._process_context)],
        )
        yield from self._process_metrics()
        yield from self._table_metrics()
        yield from self._worker_metrics()
        yield from self._dialog_profile_metrics()
        yield from self._gateway_collector.collect()
        yield from collect_task_metrics(self._process_context.tables.task_statistics)
        yield from self._database_metrics()
        yield from self._cluster_metrics()
        build_info = {"version": VERSION, "python": platform.python_version()}
        yield _build_gauge("build_info", "Versions of sipherd and Python.", [(build_info, 1)])

    def describe(self) -> Iterable[Metric]:
        """Return no metric descriptions to prometheus_client, which calls this on registration.

        Without this method, registering the collector would collect all metrics once.
        """
        return []

    def _metrics_from_node_statistics(self) -> Iterator[Metric]:
        for name, value in self._statistics.read_node_wide_statistics().items():
            family = CounterMetricFamily if is_monotonic_counter(name) else GaugeMetricFamily
            help_text = statistic_descriptions().get(name, f"The statistic {name}.")
            yield family(to_prometheus_name(name), help_text, value=value)

    def _health_metrics(self) -> Iterator[Metric]:
        """Yield the result of `sipherd health` as gauges."""
        health = evaluate_current_health(collect_health_check_inputs(self._process_context.tables))
        yield _build_gauge("serving", "1 if this node is ready for SIP traffic.", [({}, health.is_ready)])
        yield _build_gauge(
            "virtual_ips_unserved",
            "Virtual IPs that, as far as this node can tell, no node has served for five seconds.",
            [({}, len(health.outages))],
        )
        causes = {impairment.name for impairment in health.impairments}
        yield _build_gauge(
            "impaired",
            "1 if this cause keeps the node from authenticating, routing or billing properly.",
            [({"cause": name}, name in causes) for name in SEVERITY_BY_HEALTH_PROBLEM],
        )
        yield _build_gauge(
            "handing_over",
            "1 if this node is leaving its traffic to a healthier peer.",
            [({}, health.status is HealthStatus.HANDING_OVER)],
        )
        is_synced = health.is_serving and not health.has_own_problem
        yield _build_gauge(
            "synchronised",
            "1 if this node is serving, unimpaired and synchronised with its databases and peers.",
            [({}, is_synced)],
        )

    def _process_metrics(self) -> Iterator[Metric]:
        reload_state = self._process_context.config_reload_state
        rows = [({"process": row.role}, row) for row in self._process_context.tables.process_table.occupied_rows()]
        yield _build_gauge(
            "process_starts",
            "Number of starts of the process; above 1, it has been restarted or replaced.",
            [(label, row.start_count) for label, row in rows],
        )
        yield _build_gauge(
            "process_started_at_seconds",
            "Start time of the process, in Unix time.",
            [(label, row.started_at) for label, row in rows],
        )
        memory = [(label, read_private_memory_stats(row.pid)) for label, row in rows]
        for name, description, size in (
            ("memory_bytes", "Private memory of the process.", "real_used_size"),
            ("memory_capacity_bytes", "Private memory limit of the process.", "total_size"),
        ):
            samples = [(label, sizes[size]) for label, sizes in memory if sizes]
            yield _build_gauge(f"process_{name}", description, samples)
        yield _build_gauge(
            "process_edition",
            "Configuration revision that the process is using.",
            [(label, reload_state.get_active_revision(row.row_index)) for label, row in rows],
        )
        committed_revision_number = reload_state.committed_revision_number
        yield _build_gauge(
            "configuration_edition", "Current configuration revision.", [({}, committed_revision_number)]
        )

    def _table_metrics(self) -> Iterator[Metric]:
        tables = self._process_context.tables.hash_tables
        yield _build_gauge(
            "table_fill_ratio",
            "Used fraction of a shared table's records or of its bytes, whichever is higher.",
            [({"table": name}, table.fill_level) for name, table in tables.items()],
        )
        rejected = CounterMetricFamily(
            "sipherd_table_rejected_records", "Records that did not fit into a shared table.", labels=["table"]
        )
        for name, table in tables.items():
            if not isinstance(table, SharedKeyValueStore):  # it evicts instead
                rejected.add_metric([name], table.rejected_write_count)
        yield rejected

    def _worker_metrics(self) -> Iterator[Metric]:
        """Yield gauges of the active workers and of the calls that draining workers still handle.

        Both are labelled by worker generation, which distinguishes old workers from their
        replacements.
        """
        worker_table = self._process_context.tables.worker_table
        generations = Counter(worker_table.generation(slot) for slot in worker_table.active_slots())
        calls = Counter(dict.fromkeys(generations, 0))
        for slot in worker_table.active_slots():
            calls[worker_table.generation(slot)] += worker_table.active_calls(slot)
        for name, description, counts in (
            ("workers", "Active workers, by generation.", generations),
            ("draining_calls", "Calls still in progress on draining workers, by generation.", calls),
        ):
            yield _build_gauge(
                name, description, [({"generation": str(item)}, value) for item, value in counts.items()]
            )

    def _dialog_profile_metrics(self) -> Iterator[Metric]:
        table, settings = (self._process_context.tables.dialog_profiles, self._process_context.config.dialog)
        if table is None:
            return
        sizes = {name.encode(): 0 for name in (*settings.profiles, *settings.profiles_no_value)}
        # a single scan covers all profiles
        for key, local_count, peer_count in table.dialog_counts_by_key_prefix(b"", int(time.time())):
            name = key.partition(b"\0")[0]
            sizes[name] = sizes.get(name, 0) + local_count + peer_count
        samples = [({"profile": name.decode()}, size) for name, size in sizes.items()]
        yield _build_gauge("profile_dialogs", "Dialogs in the profile, across all values.", samples)

    def _database_metrics(self) -> Iterator[Metric]:
        text = self._process_context.tables.storage_status.read()
        if not self._process_context.config.needs_storage_process or not text:
            return
        rows = [({"database": row["url"]}, row) for row in orjson.loads(text)["databases"]]
        yield from _build_gauge_families("database", _DATABASE_METRICS, rows)

    def _cluster_metrics(self) -> Iterator[Metric]:
        page = self._process_context.tables.cluster_status
        text = page.read() if page is not None else b""
        if not text:
            return
        status = orjson.loads(text)
        age_s = max(0.0, time.time() - status["at"] / 1_000)
        yield _build_gauge(
            "cluster_report_age_seconds", "Time since the clusterer process last updated its status.", [({}, age_s)]
        )
        readiness: list[tuple[dict[str, str], float]] = (
            [({}, status["failover"]["ready"])] if status.get("failover") else []
        )
        yield _build_gauge("failover_ready", "1 if no problem would prevent or endanger a failover.", readiness)
        rows = [({"cluster": str(item["status"]["cluster_id"])}, item["status"]) for item in status["clusters"]]
        yield from _build_gauge_families("cluster", _CLUSTER_METRICS, rows)
        peers = [({**label, "node": str(peer["node_id"])}, peer) for label, row in rows for peer in row["peers"]]
        yield from _build_gauge_families("peer", _PEER_METRICS, peers)


def _build_gauge_families(
    group: str, definitions: tuple[_GaugeDefinition, ...], rows: list[tuple[dict[str, str], _StatusRow]]
) -> Iterator[Metric]:
    for name, help_text, value_of in definitions:
        yield _build_gauge(f"{group}_{name}", help_text, [(label, value_of(row)) for label, row in rows])


def _build_gauge(name: str, help_text: str, samples: Iterable[tuple[dict[str, str], _MetricSampleValue]]) -> Metric:
    family = Metric(f"{_METRIC_NAME_PREFIX}_{name}", help_text, "gauge")
    for labels, value in samples:
        if value is not None:
            family.add_sample(family.name, labels, float(value))
    return family


def _ms_to_seconds(milliseconds: float | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1_000


METRICS_CACHE_TTL_S: Final = 1.0
_METRICS_PATH: Final = "/metrics"
_HEALTH_PATH: Final = "/health"
_LIVENESS_PATH: Final = "/live"  # fails only if a restart could help
_READINESS_PATH: Final = "/ready"  # unlike /health, also fails until the node has joined its cluster
_ALLOWED_HTTP_METHODS_BY_PATH: Final = {
    _METRICS_PATH: ("GET", "HEAD"),
    _HEALTH_PATH: ("GET", "HEAD", "OPTIONS"),
    _LIVENESS_PATH: ("GET", "HEAD"),
    _READINESS_PATH: ("GET", "HEAD"),
    "/": ("OPTIONS",),  # the default request of HAProxy's `option httpchk`
}
CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class MetricsEndpoint(HttpEndpoint):
    """The HTTP endpoint for `/metrics`, `/health`, `/ready` and `/live`.

    Clients that are slow, send too much or open too many connections are disconnected. Rendered
    metrics are cached for one second, measured by `clock`, so frequent scrapes are cheap.
    """

    log_messages_for_bind_result = ("metrics endpoint listening", "metrics endpoint cannot listen")
    max_connections = 16
    response_timeout_s = 5.0
    is_proxy_header_optional = True  # a load balancer may check the health without one

    def __init__(
        self,
        process_context: ChildProcessContext,
        address: Endpoint,
        forks: ForkedProcessRunner,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(process_context, address, forks)
        self._run_in_child_process = forks.run_in_child_process
        self._collector = NodePrometheusCollector(process_context)
        self._health_check_inputs = collect_health_check_inputs(process_context.tables)
        self._clock = clock
        self._cached_metrics = b""
        self._rendered_at = float("-inf")

    async def respond(self, request: IncomingRequest) -> WebResponse:
        """Check a request's path, method and Host header, and return the response."""
        if request.method not in _ALLOWED_HTTP_METHODS_BY_PATH.get(request.path, ()):
            raise Rejection(HTTPStatus.NOT_FOUND, "Only GET /metrics, /health, /ready and /live are available.")
        if request.path == _METRICS_PATH:
            check_host_header(request, self._process_context.config)
        await request.read_body()
        return await self.handle_request(request.path)

    async def handle_request(self, path: str) -> WebResponse:
        """Respond to a request for the metrics or to a health probe."""
        if path != _METRICS_PATH:
            is_ok, reason = self._evaluate_probe(path)
            status = HTTPStatus.OK if is_ok else HTTPStatus.SERVICE_UNAVAILABLE
            return WebResponse(status, f"{reason}\n".encode(), TEXT_PLAIN)
        now = self._clock()
        if now - self._rendered_at >= METRICS_CACHE_TTL_S:
            try:
                self._cached_metrics = bytes(await self._run_in_child_process(self._collector.render_text))
            except (OSError, TimeoutError) as error:
                self._log.error("metrics failed", error=repr(error))
                return WebResponse(HTTPStatus.INTERNAL_SERVER_ERROR, b"Internal error: see the log.\n", TEXT_PLAIN)
            self._rendered_at = self._clock()
        return WebResponse(HTTPStatus.OK, self._cached_metrics, CONTENT_TYPE)

    def _evaluate_probe(self, path: str) -> tuple[bool, str]:
        """Return whether the node passes the probe at `path`, and the reason."""
        health = evaluate_current_health(self._health_check_inputs)
        if path == _LIVENESS_PATH:
            return health.status is not HealthStatus.NOT_SERVING, health.reason
        if path == _READINESS_PATH and (obstacle := next(self._find_obstacles_to_readiness(health), "")):
            return False, obstacle
        return health.is_ready, health.reason

    def _find_obstacles_to_readiness(self, health: HealthCheckResult) -> Iterator[str]:
        config = self._process_context.config
        # A standby that was not ready would block every rollout and drain.
        virtual_ips = {str(address) for address in config.cluster.virtual_ips.values()}
        for host in config.listen.hosts:
            if host not in virtual_ips and not is_local_address(host):
                yield f"the address {host} is not assigned to this host"
        if read_health_indicator(self._process_context.tables.periodic_task_runs, AWAITS_DATABASE_KEY):
            yield "the database has not been reached since the start"
        yield from (health.cluster_status or {}).get(STATUS_KEY_FOR_HOMES, {}).get("not_ready", ())
