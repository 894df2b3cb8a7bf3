"""Statistics under their OpenSIPS names: shared counters and values derived on demand."""

from __future__ import annotations

import ast
import inspect
import os
import resource
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

import orjson

from proxy.limits import counters, measures
from proxy.shm.policy_counters import PolicyCounters
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import get_worker_inbox
from workers.system.kernel_sockets import read_proc_file

_STAT_TYPE_INCREMENTAL: Final = "incremental"
_STAT_TYPE_NON_INCREMENTAL: Final = "non-incremental"
_ALL_STATISTICS_SELECTOR: Final = "all"
PKMEM_GROUP_PREFIX: Final = "pkmem:"
_POLICY_COUNTER_PREFIX: Final = "policy:"  # prefix of the counters that the policy defines
_KIB: Final = 1_024

# Statistics computed on demand from tables and settings, with their descriptions.
COMPUTED_STATISTICS: Final = {
    "core:timestamp": "Seconds since the server started.",
    "core:slow_messages": "Messages that took more than 100 ms from arrival until the resulting messages were sent.",
    "dns:dns_total_queries": "Alias of `sipherd:dns_queries`.",
    "usrloc:registered_users": "Registered AoRs. A sudden drop is worth investigating.",
    "usrloc:location-users": "Alias of `usrloc:registered_users`.",
    "usrloc:location-contacts": "Registered contacts.",
    "registrar:max_expires": "The setting `[registrar] max_expires`.",
    "registrar:max_contacts": "The setting `[registrar] max_contacts`.",
    "registrar:default_expire": "The setting `[registrar] default_expires`.",
    "shmem:total_size": "Size of the location table in bytes.",
    "shmem:used_size": "Bytes in use in the location table.",
    "shmem:real_used_size": "Alias of `shmem:used_size`.",
    "shmem:free_size": "Free bytes in the location table.",
    "load:processes_number": "Number of processes on this node.",
    "sipherd:location_capacity": "Capacity of the location table in AoRs.",
    "dialog:active_dialogs": "Established dialogs.",
    "dialog:early_dialogs": "Dialogs that are being set up.",
    "sipherd:dialog_capacity": "Capacity of the dialog table.",
    "sipherd:subscriptions": "Active BLF and presence subscriptions.",
    "clusterer:clusterer_nodes": "Number of other cluster nodes.",
    "clusterer:clusterer_nodes_up": "Other cluster nodes that are reachable.",
    "clusterer:clusterer_nodes_down": "Other cluster nodes that are unreachable.",
    "sipherd:inbox_used_bytes": "Bytes queued in the inboxes of all workers.",
    "pkmem:N-total_size": "Private memory limit of process N (its ID in `ps`), in bytes.",
    "pkmem:N-real_used_size": "Private memory that process N has allocated.",
    "pkmem:N-max_used_size": "Peak private memory of process N.",
    "pkmem:N-free_size": "Private memory that process N can still allocate.",
    "pkmem:N-used_size": "Private memory that process N has written to (resident or swapped).",
    "pkmem:N-fragments": "Always 0, because there is no memory pool that could fragment.",
}
_COMPUTED_COUNTER_NAMES: Final = {"core:slow_messages", "dns:dns_total_queries"}


@cache
def statistic_descriptions() -> dict[str, str]:
    """Return the description of every statistic, by name."""
    return {**dict(_counter_descriptions()), **COMPUTED_STATISTICS}


def _counter_descriptions() -> Iterator[tuple[str, str]]:
    """Yield each counter's name and docstring, parsed from the counters module's source."""
    body = ast.parse(inspect.getsource(counters)).body
    for node, next_node in zip(body, [*body[1:], None], strict=True):
        if isinstance(node, ast.AnnAssign) and isinstance(node.value, ast.Call):
            call = node.value
            if ast.unparse(call.func) == "declare_counter":
                text = ast.literal_eval(next_node.value) if isinstance(next_node, ast.Expr) else ""
                yield ast.literal_eval(call.args[0]), " ".join(text.split())


class NodeStatistics:
    """Reads, lists and resets the node's statistics."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._process_table = process_context.tables.process_table

    def select_values(self, selectors: list[str]) -> dict[str, int]:
        """Return the statistics that match `selectors`: "all", "group:", "group:name" or "name"."""
        all_values = {**self.read_node_wide_statistics(), **self._read_pkmem_statistics(selectors)}
        return {name: value for name, value in all_values.items() if _matches_selector(name, selectors)}

    def metric_type_by_statistic(self, selectors: list[str]) -> dict[str, str]:
        """Return the OpenSIPS type of each selected statistic: "incremental" for a counter and
        "non-incremental" for a gauge.

        Each selector is "all", "group:", "group:name" or "name".
        """
        return {
            name: _STAT_TYPE_INCREMENTAL if is_monotonic_counter(name) else _STAT_TYPE_NON_INCREMENTAL
            for name in self.select_values(selectors)
        }

    def reset(self, selectors: list[str]) -> bool:
        """Reset the matching counters to zero. Return False if no statistic matches."""
        columns = [
            column for name, column in counters.SHM_COLUMN_BY_COUNTER_NAME.items() if _matches_selector(name, selectors)
        ]
        for column in columns:
            if column not in counters.SHM_COLUMNS_OF_GAUGES:
                self._process_table.reset_counter(column)
        policy_counters = self._policy_counters()
        for name in policy_counters.values():
            if _matches_selector(f"{_POLICY_COUNTER_PREFIX}{name}", selectors):
                policy_counters.reset(name)
        return bool(columns or self.select_values(selectors))

    def read_node_wide_statistics(self) -> dict[str, int]:
        """Return all node-wide statistics, which excludes per-process memory."""
        counter_values = {
            name: self._process_table.counter_total(column)
            for name, column in counters.SHM_COLUMN_BY_COUNTER_NAME.items()
        }
        policy_values = {
            f"{_POLICY_COUNTER_PREFIX}{name}": value for name, value in self._policy_counters().values().items()
        }
        values = {**counter_values, **self._computed_statistic_values(), **policy_values}
        group_order = list(dict.fromkeys(name.partition(":")[0] for name in values))
        return dict(sorted(values.items(), key=lambda item: group_order.index(item[0].partition(":")[0])))

    def _policy_counters(self) -> PolicyCounters:
        """Return the custom statistics counters that the routing policy increments."""
        return PolicyCounters(
            self._process_context.tables.policy_counters, self._process_context.config.metrics.counters
        )

    def _computed_statistic_values(self) -> dict[str, int]:
        location = self._process_context.tables.location
        registrar = self._process_context.config.registrar
        users, contacts = location.count_aors_and_bindings()
        return {
            "core:timestamp": int(time.time()) - self._process_table.read_row(0).started_at,
            "core:slow_messages": self._slow_message_count(),
            "dns:dns_total_queries": self._process_table.counter_total(counters.DNS_QUERIES),
            "usrloc:registered_users": users,
            "usrloc:location-users": users,
            "usrloc:location-contacts": contacts,
            "registrar:max_expires": registrar.max_expires,
            "registrar:max_contacts": registrar.max_contacts,
            "registrar:default_expire": registrar.default_expires,
            "shmem:total_size": location.file_size_bytes,
            "shmem:used_size": location.used_bytes,
            "shmem:real_used_size": location.used_bytes,
            "shmem:free_size": location.file_size_bytes - location.used_bytes,
            "load:processes_number": len(self._process_table.occupied_rows()),
            "sipherd:location_capacity": location.capacity,
            **self._dialog_gauges(),
            **self._peer_node_counts(),
            "sipherd:inbox_used_bytes": self._queued_bytes_in_worker_inboxes(),
        }

    def _slow_message_count(self) -> int:
        """Return the number of SIP messages that took more than 100 ms to process.

        It is the sum of the latency histogram buckets above that threshold.
        """
        first_bucket = measures.HISTOGRAM_BUCKET_BOUNDS_US.index(measures.SLOW_OPERATION_THRESHOLD_US) + 1
        return sum(
            self._process_table.counter_total(
                measures.BASE_COLUMN_OF_PROCESSING_TIMES + kind * measures.SHM_COLUMNS_PER_HISTOGRAM + bucket
            )
            for kind in range(measures.PROCESSING_TIME_HISTOGRAM_COUNT)
            for bucket in range(first_bucket, measures.HISTOGRAM_BUCKET_COUNT)
        )

    def _read_pkmem_statistics(self, selectors: list[str]) -> dict[str, int]:
        """Return the `pkmem:` memory statistics of each process.

        Return {} without reading them if none of the requested statistic names in `selectors` could
        match.
        """
        prefixes = (_ALL_STATISTICS_SELECTOR, PKMEM_GROUP_PREFIX, *"0123456789")
        if not any(selector.startswith(prefixes) for selector in selectors):
            return {}
        return {
            f"{PKMEM_GROUP_PREFIX}{row.row_index}-{name}": value
            for row in self._process_table.occupied_rows()
            for name, value in read_private_memory_stats(row.pid).items()
        }

    def _queued_bytes_in_worker_inboxes(self) -> int:
        """Return the total size in bytes of the messages that other processes have queued for the
        SIP workers and that have not been read yet.
        """
        process_context = self._process_context
        active_slots = process_context.tables.worker_table.active_slots()
        return sum(get_worker_inbox(process_context, worker_index).used_bytes for worker_index in active_slots)

    def _dialog_gauges(self) -> dict[str, int]:
        """Return the current numbers of dialogs and subscriptions, and the dialog table's capacity.

        They are read from the shared tables themselves, so that a process crash cannot leave them
        wrong.
        """
        table = self._process_context.tables.dialogs
        subscriptions = self._process_context.tables.subscriptions
        if table is None or subscriptions is None:
            return {}
        early, active = table.count_early_and_active()
        return {
            "dialog:active_dialogs": active,
            "dialog:early_dialogs": early,
            "sipherd:dialog_capacity": table.capacity,
            "sipherd:subscriptions": subscriptions.count_aors_and_bindings()[1],
        }

    def _peer_node_counts(self) -> dict[str, int]:
        """Count the peer nodes of all clusters: total, up and down."""
        page = self._process_context.tables.cluster_status
        if page is None:
            return {}
        status = orjson.loads(page.read() or b'{"clusters": []}')
        nodes = [node for item in status["clusters"] for node in item["list"]["Nodes"]]
        up_count = sum(node["link_state"] == "Up" for node in nodes)
        return {
            "clusterer:clusterer_nodes": len(nodes),
            "clusterer:clusterer_nodes_up": up_count,
            "clusterer:clusterer_nodes_down": len(nodes) - up_count,
        }


def _matches_selector(name: str, selectors: list[str]) -> bool:
    group, _, rest = name.partition(":")
    return any(selector in {_ALL_STATISTICS_SELECTOR, f"{group}:", name, rest} for selector in selectors)


def is_monotonic_counter(name: str) -> bool:
    """Return True if a statistic is a monotonic counter rather than a gauge."""
    column = counters.SHM_COLUMN_BY_COUNTER_NAME.get(name)
    if column is None:
        return name in _COMPUTED_COUNTER_NAMES or name.startswith(_POLICY_COUNTER_PREFIX)
    return column not in counters.SHM_COLUMNS_OF_GAUGES


def read_private_memory_stats(pid: int) -> dict[str, int]:
    """Return a process's memory use under the OpenSIPS pkmem names, or {} if it has exited."""
    lines = (line.partition(":") for line in read_proc_file(Path(f"/proc/{pid}/status")).splitlines())
    sizes = {name: int(size.split()[0]) * _KIB for name, _, size in lines if name.startswith(("Vm", "Rss"))}
    if "VmData" not in sizes:  # a zombie keeps its PID until the supervisor reaps it
        return {}
    try:
        limit, _ = resource.prlimit(pid, resource.RLIMIT_DATA)
    except OSError:
        return {}
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    if limit != resource.RLIM_INFINITY:
        total = min(limit, total)
    reserved = sizes["VmData"]
    return {
        "total_size": total,
        "used_size": sizes["RssAnon"] + sizes["VmSwap"],
        "real_used_size": reserved,
        # The kernel tracks only the peak of total memory; the shared part never shrinks.
        "max_used_size": reserved + sizes["VmPeak"] - sizes["VmSize"],
        "free_size": max(0, total - reserved),
        "fragments": 0,
    }
