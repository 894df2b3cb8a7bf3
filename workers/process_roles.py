"""The table of child process roles; a new kind of process is one entry here."""

from __future__ import annotations

from workers import clusterer, storage
from workers.runtime.child import ChildProcessSpec
from workers.settings.sections import Config
from workers.system.stream_listeners import stream_endpoints
from workers.tables.streams import STREAMS_PROCESS_ROLE_NAME

_STORAGE_SHUTDOWN_GRACE_S = 10.0  # the last changes have to be written

_CLUSTERER_SHUTDOWN_GRACE_S = 4.0  # the last changes must be replicated to other nodes

_MAX_COMMAND_DURATION_S = 30.0  # ds_reload waits for a read that began after it


def build_child_process_specs(config: Config) -> list[ChildProcessSpec]:
    """Return the specifications of all child processes that the supervisor starts on this node.

    The SIP workers come last, so that more of them can be added without changing the position of
    the other processes.
    """
    grace_s = config.workers.grace_seconds
    optional_specs = []
    if config.needs_lookup_process:
        optional_specs.append(ChildProcessSpec("lookups", "workers.lookups.process", shutdown_grace_s=grace_s))
    if config.needs_storage_process:
        storage_grace_s = grace_s + _STORAGE_SHUTDOWN_GRACE_S
        optional_specs.append(
            ChildProcessSpec(
                "storage",
                storage.run,
                shutdown_grace_s=storage_grace_s,
                starts_before_workers=True,
                shared_imports=("asyncio", "workers.runtime.recurrence"),
            )
        )
    if config.dialog.enabled:
        optional_specs.append(ChildProcessSpec("notifier", "workers.notifier.process", shutdown_grace_s=grace_s))
    if config.cluster.is_clustering_enabled:
        optional_specs.append(
            ChildProcessSpec(
                "clusterer",
                clusterer.run,
                shutdown_grace_s=grace_s + _CLUSTERER_SHUTDOWN_GRACE_S,
                shared_imports=("asyncio",),
            )
        )
    if config.keeps_cdr_copies:
        optional_specs.append(ChildProcessSpec("archiver", "workers.archiver.process", shutdown_grace_s=grace_s))
    if stream_endpoints(config):
        optional_specs.append(
            ChildProcessSpec(
                STREAMS_PROCESS_ROLE_NAME,
                "workers.streams.process",
                process_count=config.streams.processes,
                shutdown_grace_s=grace_s,
            )
        )
    return [
        *optional_specs,
        ChildProcessSpec("timekeeper", "workers.timekeeper.process", shutdown_grace_s=grace_s),
        ChildProcessSpec("tracer", "workers.tracer.process", shutdown_grace_s=grace_s),
        ChildProcessSpec(
            "control", "workers.control.process", shutdown_grace_s=grace_s, upgrade_grace_s=_MAX_COMMAND_DURATION_S
        ),
        ChildProcessSpec(
            "udp worker",
            "workers.udp.process",
            process_count=config.workers.udp,
            reads_sip_udp_sockets=True,
            shutdown_grace_s=grace_s,
        ),
    ]
