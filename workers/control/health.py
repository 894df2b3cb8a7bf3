"""The health check: whether the node is serving, free of faults and in sync.

`sipherd health`, `GET /health`, the metrics and `uptime` all use this check. It only reads shared
memory and asks no other process. It is therefore just as fast under overload, and a frozen server
cannot block it.
"""

from __future__ import annotations

import enum
import json
import os
import time
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from proxy.errors import ShmError
from proxy.shm.arena import Arena
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.process_table import ProcessRow, ProcessTable
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.worker_table import WorkerCommand, WorkerPhase, WorkerTable
from workers.control.election import PRIORITY_IF_NOT_SERVING, choose_priority, find_standing
from workers.runtime.health_problems import (
    STATUS_KEY_FOR_COMPARED_ROWS,
    STATUS_KEY_FOR_HEALTH_PROBLEMS,
    STATUS_KEY_FOR_HEALTHIER_NODE_ID,
    STATUS_KEY_FOR_OUTAGES,
    UNCOMPARED_ROWS_TEXT,
    LeaseRank,
    NodeHealthProblem,
    list_health_problems,
)
from workers.system.clocks import monotonic_ms, wall_ms
from workers.system.process_states import RUNNABLE, STOPPED, read_process_state
from workers.tables.runtime_dir import is_runtime_dir_in_use

if TYPE_CHECKING:
    from workers.tables.shared_files import SharedTables

# of the process table, as in workers/runtime/log_levels.py
FIRST_WORKER_PROCESS_TABLE_ROW: Final = 16
_ALL_WORKERS_FROZEN_AFTER_MS: Final = 1_000  # time without a heartbeat from any worker
# shorter limit if the supervisor is silent too; all beat twice a second
_ALL_PROCESSES_FROZEN_AFTER_MS: Final = 700
# time without a heartbeat from one worker while others are alive
_WORKER_HUNG_AFTER_MS: Final = 2_000
# time without a supervisor heartbeat; an upgrade takes seconds to load
SUPERVISOR_HUNG_AFTER_MS: Final = 10_000
_CLUSTER_STATUS_STALE_MS: Final = 5_000  # time without a status update from the clusterer
# a heartbeat age this large means that the peer left cleanly
_MIN_HEARTBEAT_AGE_OF_DEPARTED_PEER_MS: Final = 10**11
# A process that is being replaced or was suspended must reappear within this many checks. The
# checks take longer on a machine that is too busy to schedule this process in time.
_MAX_CHECK_ATTEMPTS: Final = 15
_CHECK_RETRY_DELAY_S: Final = 0.02
_CHECK_TIMEOUT_S: Final = 1.0
_HEALTH_POLL_INTERVAL_S: Final = 0.05  # polling interval when watching for a status change
_FILE_NAMES: Final = ("processes.table", "workers.table", "storage.state", "cluster.status", "runs.state")
_STARTING_REASON: Final = "the server is starting"


class HealthStatus(enum.IntEnum):
    """A node's health, which is also the exit status of `sipherd health`."""

    SERVING = 0
    NOT_SERVING = 1
    # Able to serve, but peers or databases may have data that this node lacks, it is impaired and no
    # peer can take over, or no node serves a virtual IP.
    NOT_SYNCED = 2
    UNKNOWN = 3  # invalid usage, or this user may not read the server's state
    HANDING_OVER = 4  # impaired, and a healthier peer should take over; a restart would not help
    NO_LEASE = 5  # only from `watch_health`: healthy, but it must not have the virtual IP


class HealthCheckResult(NamedTuple):
    """The result of a health check: a status, a one-line reason and the node's current faults."""

    status: HealthStatus
    reason: str
    impairments: tuple[NodeHealthProblem, ...] = ()
    cluster_status: dict[str, Any] | None = None  # the clusterer's report; None if the node has no clusterer
    outages: tuple[str, ...] = ()  # for each virtual IP that no node serves: why, and what to do
    has_own_problem: bool = False  # it is impaired or not synchronised
    priority: int = PRIORITY_IF_NOT_SERVING  # only from `watch_health`: what keepalived adds to the VRRP priority

    @property
    def is_serving(self) -> bool:
        """True if SIP traffic may be sent to this node."""
        return self.status in (HealthStatus.SERVING, HealthStatus.NOT_SYNCED)

    @property
    def is_ready(self) -> bool:
        """True if a load balancer should use this node: it is serving, and none of its required
        database tables is missing or unreadable.
        """
        return self.is_serving and all(impairment.name != "tables" for impairment in self.impairments)


class HealthCheckInputs(NamedTuple):
    """The inputs of the health check, all in shared memory: process heartbeats, worker states, the
    storage and cluster status reports, and recorded faults.
    """

    process_table: ProcessTable
    worker_table: WorkerTable
    storage_status: SharedByteString
    cluster_status: SharedByteString | None  # None if the node is not in a cluster
    fault_conditions: NamedSharedIntegers | None  # None if the server's version has no such file


_OpenFiles = dict[tuple[int, ...], HealthCheckInputs]  # by the inodes of `_FILE_NAMES`, which a restart replaces


def collect_health_check_inputs(tables: SharedTables) -> HealthCheckInputs:
    """Collect the inputs of the health check from the shared-memory tables that this process already has open.

    This is for health checks that run inside one of the server's processes.
    """
    return HealthCheckInputs(
        tables.process_table,
        tables.worker_table,
        tables.storage_status,
        tables.cluster_status,
        tables.periodic_task_runs,
    )


def evaluate_health(sources: HealthCheckInputs, now_ms: int, wall_ms: int) -> HealthCheckResult:
    """Evaluate a server's health from its shared memory.

    `now_ms` is the current monotonic time and `wall_ms` the current Unix time, both in
    milliseconds.
    """
    if reasons := _not_serving_reason(sources, now_ms):
        return HealthCheckResult(HealthStatus.NOT_SERVING, f"not serving: {reasons}")
    storage = _read_json_from_shared_memory(sources.storage_status) if _has_process(sources, "storage") else {}
    cluster = None if sources.cluster_status is None else _read_json_from_shared_memory(sources.cluster_status)
    impairments = list_health_problems(storage, sources.fault_conditions)
    reasons = "; ".join(impairment.reason for impairment in impairments)
    if cluster and cluster.get(STATUS_KEY_FOR_HEALTHIER_NODE_ID) and not _is_cluster_status_stale(cluster, wall_ms):
        reasons = reasons or _not_synced_reason(storage, cluster, wall_ms)
        if reasons:  # otherwise the fault has just ended
            target_node = cluster[STATUS_KEY_FOR_HEALTHIER_NODE_ID]
            reason = f"impaired, handing over to node {target_node}: {reasons}"
            return HealthCheckResult(HealthStatus.HANDING_OVER, reason, impairments)
    is_current = cluster and not _is_cluster_status_stale(cluster, wall_ms)
    outages = tuple(cluster.get(STATUS_KEY_FOR_OUTAGES, ())) if cluster and is_current else ()
    if reasons:
        reason = f"impaired: {reasons}"
    elif reasons := _not_synced_reason(storage, cluster, wall_ms):
        reason = f"{'not' if outages else 'serving, but not'} synchronised: {reasons}"
    else:
        reason = "" if outages else "serving"
    status = HealthStatus.NOT_SYNCED if reasons or outages else HealthStatus.SERVING
    return HealthCheckResult(
        status, "; ".join(filter(None, (*outages, reason))), impairments, cluster, outages, bool(reasons)
    )


def evaluate_current_health(health_inputs: HealthCheckInputs) -> HealthCheckResult:
    """Evaluate the server's health now, from its shared memory."""
    return evaluate_health(health_inputs, monotonic_ms(), wall_ms())


def check_health(directory: Path, open_files: _OpenFiles | None = None) -> HealthCheckResult:
    """Check the health of the server that uses this runtime directory, retrying briefly on failure.

    A caller that repeats the check passes the same `open_files`, because mapping the files costs more than the check.
    """
    deadline = time.monotonic() + _CHECK_TIMEOUT_S
    try:
        if not is_runtime_dir_in_use(directory):
            return HealthCheckResult(HealthStatus.NOT_SERVING, f"not serving: no server is running in {directory}")
        for _ in range(_MAX_CHECK_ATTEMPTS):
            health = _check_health_once(directory, {} if open_files is None else open_files)
            if health.status is not HealthStatus.NOT_SERVING or time.monotonic() >= deadline:
                break
            time.sleep(_CHECK_RETRY_DELAY_S)
        return health
    except PermissionError:
        reason = f"{directory} belongs to another user: run this command as root or as the server's user"
        return HealthCheckResult(HealthStatus.UNKNOWN, reason)


def watch_health(directory: Path, tag: str | None = None, uses_priority: bool = False) -> Iterator[HealthCheckResult]:
    """Yield the server's current health, and then again each time its status changes.

    The status is `NO_LEASE` while a serving node may have no virtual IP, or not that of the sharing tag `tag`.
    With `uses_priority`, a change of the priority counts too, and the node may take the address for a trial.
    """
    reported, open_files = None, _OpenFiles()
    while True:
        health = apply_lease(check_health(directory, open_files), tag, uses_priority)
        if (state := (health.status, health.priority if uses_priority else 0)) != reported:
            reported = state
            yield health
        time.sleep(_CHECK_RETRY_DELAY_S if health.status is HealthStatus.NOT_SERVING else _HEALTH_POLL_INTERVAL_S)


def apply_lease(health: HealthCheckResult, tag: str | None, may_try: bool) -> HealthCheckResult:
    """Return the health with the VRRP priority, and as `NO_LEASE` if the node must not have the virtual IP."""
    if not health.is_serving:
        return health
    rank, reason = find_standing(health.cluster_status, tag)
    health = health._replace(priority=choose_priority(rank, is_synced=not health.has_own_problem))
    if rank >= (LeaseRank.TRYING if may_try else LeaseRank.ELIGIBLE):
        return health
    return health._replace(status=HealthStatus.NO_LEASE, reason=f"{health.reason}; no lease: {reason}")


def _check_health_once(directory: Path, open_files: _OpenFiles) -> HealthCheckResult:
    try:
        inodes = tuple(_read_inode(f"{directory}/{name}") for name in _FILE_NAMES)
        if inodes not in open_files:
            open_files.clear()
            open_files[inodes] = _open_health_sources(directory)
        return evaluate_current_health(open_files[inodes])
    except PermissionError:
        raise
    except (ShmError, OSError):  # the shared files do not exist yet
        return HealthCheckResult(HealthStatus.NOT_SERVING, f"not serving: {_STARTING_REASON}")


def _read_inode(path: str) -> int:
    try:
        return os.stat(path).st_ino
    except FileNotFoundError:
        return 0


def is_server_frozen(directory: Path) -> bool:
    """Return True if the server with this runtime directory hangs and cannot recover by itself.

    Missing worker heartbeats alone prove nothing: workers may have just crashed or be running a
    slow policy, and the supervisor would restart them. The supervisor must therefore also be
    suspended, or have stopped sending heartbeats. A supervisor that is only waiting for a CPU on a
    busy machine does not count as hanging.
    """
    try:
        sources = _open_health_sources(directory)
    except (ShmError, OSError):
        return False
    now_ms, supervisor = monotonic_ms(), sources.process_table.read_row(0)
    if not _workers_frozen_for_ms(sources, _heartbeat_ages_ms(sources, now_ms), now_ms):
        return False
    return read_process_state(supervisor.pid) == STOPPED or _is_supervisor_hung(supervisor, now_ms)


def _is_supervisor_hung(supervisor: ProcessRow, now_ms: int) -> bool:
    """Return True if the supervisor is silent and not runnable. On a busy machine, an upgrade takes long to load."""
    is_silent = _has_heartbeat(supervisor) and now_ms - supervisor.last_heartbeat_at >= SUPERVISOR_HUNG_AFTER_MS
    return is_silent and read_process_state(supervisor.pid) != RUNNABLE


def is_server_stopping(directory: Path) -> bool:
    """Return True if the server in a runtime directory has been told to stop."""
    try:
        return _open_health_sources(directory).worker_table.is_stopping
    except (ShmError, OSError):
        return False


def _open_health_sources(directory: Path) -> HealthCheckInputs:
    def open_arena(name: str) -> Arena:
        path = directory / name
        path.stat()  # since Python 3.14, `exists` hides a PermissionError
        if not os.access(path, os.R_OK | os.W_OK):
            raise PermissionError(path)  # `Arena` reports this like a file that does not exist yet
        return Arena.open_shared(str(path))

    has_cluster = (directory / "cluster.status").exists()
    has_conditions = (directory / "runs.state").exists()
    return HealthCheckInputs(
        ProcessTable.from_shared_memory(open_arena("processes.table")),
        WorkerTable.from_shared_memory(open_arena("workers.table")),
        SharedByteString.from_shared_memory(open_arena("storage.state")),
        SharedByteString.from_shared_memory(open_arena("cluster.status")) if has_cluster else None,
        NamedSharedIntegers.from_shared_memory(open_arena("runs.state")) if has_conditions else None,
    )


# -- Serving checks --------------------------------------------------------------------------------


def _not_serving_reason(sources: HealthCheckInputs, now_ms: int) -> str:
    """Return the reason why the node cannot serve SIP traffic, or "" if it can."""
    if sources.worker_table.is_stopping:
        return "the server is stopping"
    heartbeat_ages = _heartbeat_ages_ms(sources, now_ms)
    if not heartbeat_ages:
        return _STARTING_REASON
    if frozen_ms := _workers_frozen_for_ms(sources, heartbeat_ages, now_ms):
        return f"no heartbeat from any process for {frozen_ms / 1_000:.1f} s"
    worker_slot, longest_age_ms = max(heartbeat_ages.items(), key=lambda item: item[1])
    if longest_age_ms >= _WORKER_HUNG_AFTER_MS:
        role = sources.process_table.read_row(FIRST_WORKER_PROCESS_TABLE_ROW + worker_slot).role
        return f"no heartbeat from {role} for {longest_age_ms / 1_000:.1f} s"
    if _is_supervisor_hung(sources.process_table.read_row(0), now_ms):
        return "the supervisor is frozen, so crashed processes are not restarted"
    return database_not_loaded_reason(sources)


def database_not_loaded_reason(sources: HealthCheckInputs) -> str:
    """Return a message if the node is still loading its data from the database after a start, otherwise "".

    The result is also "" if the node has no storage process or all its databases are down, because
    the node then does not wait for the data.
    """
    if not _has_process(sources, "storage"):
        return ""
    storage = _read_json_from_shared_memory(sources.storage_status)
    is_database_down = storage and all(item["state"] == "down" for item in storage["databases"])
    return "" if is_database_down or storage.get("loaded") else "the data has not been loaded from the database yet"


def _workers_frozen_for_ms(sources: HealthCheckInputs, heartbeat_ages: dict[int, int], now_ms: int) -> int:
    """Return the milliseconds since the last heartbeat of any SIP worker if all workers hang, otherwise 0.

    The workers count as hanging once that time exceeds a threshold. The threshold is higher while
    the supervisor still sends heartbeats, because all workers may just be running a slow policy at
    once.
    """
    workers_ms = min(heartbeat_ages.values(), default=0)
    supervisor = sources.process_table.read_row(0)
    is_quiet = _has_heartbeat(supervisor) and now_ms - supervisor.last_heartbeat_at >= _ALL_PROCESSES_FROZEN_AFTER_MS
    return (
        workers_ms
        if workers_ms >= (_ALL_PROCESSES_FROZEN_AFTER_MS if is_quiet else _ALL_WORKERS_FROZEN_AFTER_MS)
        else 0
    )


def _heartbeat_ages_ms(sources: HealthCheckInputs, now_ms: int) -> dict[int, int]:
    """Return the heartbeat age in milliseconds of each serving worker, by worker slot.

    In the moment of a hand-over, those are the new workers that are about to serve.
    """
    states = sources.worker_table.list_states()
    wanted = {(WorkerCommand.SERVE, WorkerPhase.SERVING)}
    if wanted.isdisjoint(states.values()) and any(command is WorkerCommand.DRAIN for command, _ in states.values()):
        wanted = {(WorkerCommand.INITIALIZE, WorkerPhase.READY), (WorkerCommand.SERVE, WorkerPhase.READY)}
    rows = {
        index: sources.process_table.read_row(FIRST_WORKER_PROCESS_TABLE_ROW + index)
        for index, state in states.items()
        if state in wanted
    }
    return {index: max(0, now_ms - row.last_heartbeat_at) for index, row in rows.items() if _has_heartbeat(row)}


def _has_heartbeat(row: ProcessRow) -> bool:
    """Return True if the process in this row of the process table has sent a heartbeat.

    Before the first heartbeat, `last_heartbeat_at` holds the start time. That comes from a
    different clock and cannot be compared with heartbeat times.
    """
    return row.pid != 0 and row.last_heartbeat_at != row.started_at


# -- Synchronization checks ------------------------------------------------------------------------


def _is_cluster_status_stale(cluster_status: dict[str, Any], wall_ms: int) -> bool:
    return bool(wall_ms - cluster_status["at"] > _CLUSTER_STATUS_STALE_MS)


def _not_synced_reason(storage_status: dict[str, Any], cluster_status: dict[str, Any] | None, wall_ms: int) -> str:
    """Return the reason why this node may be missing data, or "" if it is in sync.

    `storage_status` and `cluster_status` are the status reports that the storage process and the
    clusterer have published. `cluster_status` is None if the node has no clusterer.
    """
    if storage_status.get("away"):
        cause = storage_status.get(STATUS_KEY_FOR_HEALTH_PROBLEMS, {}).get("tables")
        return f"no database is reachable: {cause}" if cause else "no database is reachable"
    if cluster_status is None:
        return ""
    if not cluster_status:
        return "the other nodes have not been contacted yet"
    if _is_cluster_status_stale(cluster_status, wall_ms):
        return f"no cluster status update for {(wall_ms - cluster_status['at']) / 1_000:.0f} s"
    leases = cluster_status.get("failover", {}).get("leases", ())
    witnessed = {lease["tag"] for lease in leases if lease["guarantee"] == "witness"}
    reasons = (
        _cluster_unsynced_reason(item["status"], [tag for tag in item.get("tags", ()) if tag["Tag"] not in witnessed])
        for item in cluster_status["clusters"]
    )
    has_peer = any(peer["next_hop"] for item in cluster_status["clusters"] for peer in item["status"]["peers"])
    lacks_rows = has_peer and storage_status.get(STATUS_KEY_FOR_COMPARED_ROWS) is False
    return next(filter(None, reasons), UNCOMPARED_ROWS_TEXT if lacks_rows else "")


def _cluster_unsynced_reason(cluster: dict[str, Any], tags: Iterable[dict[str, Any]]) -> str:
    if not cluster["enabled"]:
        return "an operator has disabled this node in the cluster"
    if not cluster["synced"]:
        return str(cluster["why"]).removeprefix("not synced: ")
    for peer in cluster["peers"]:
        last_heard_ms = peer["heard_ms_ago"]
        if not peer["next_hop"] and (last_heard_ms is None or last_heard_ms < _MIN_HEARTBEAT_AGE_OF_DEPARTED_PEER_MS):
            duration = "" if last_heard_ms is None else f" for {last_heard_ms / 1_000:.0f} s"
            active_tags = ", ".join(tag["Tag"] for tag in tags if tag["State"] == "active")
            split_brain_note = f", and {active_tags} may be active on both nodes (split brain)" if active_tags else ""
            fault = peer.get("link_fault", f"is unreachable{duration}")
            return f"node {peer['node_id']} {fault}{split_brain_note}"
    return ""


def _has_process(sources: HealthCheckInputs, role: str) -> bool:
    return any(sources.process_table.read_role(row) == role for row in range(1, FIRST_WORKER_PROCESS_TABLE_ROW))


def _read_json_from_shared_memory(page: SharedByteString) -> dict[str, Any]:
    return _decode_status(page.read())


@lru_cache(maxsize=2)
def _decode_status(text: bytes) -> dict[str, Any]:
    """Return a status report. The result is shared, so it must not be changed."""
    content: dict[str, Any] = json.loads(text or b"{}")
    return content
