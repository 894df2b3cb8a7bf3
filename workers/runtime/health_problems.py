"""Impairments: faults that keep a running node from authenticating, routing or billing.

They are detected by the storage process and by the process that runs the periodic maintenance. The
health check reports them. Cluster nodes compare their severity to decide on a failover.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.node_health import CDR_FILE_ERRNO_KEY, read_health_indicator

# in the storage process's status: the reasons, by name
STATUS_KEY_FOR_HEALTH_PROBLEMS: Final = "impairments"
# in the clusterer's status: a healthier node's ID, or 0
STATUS_KEY_FOR_HEALTHIER_NODE_ID: Final = "hand_over_to"


class HealthProblemSeverity(enum.IntEnum):
    """The severity of a fault that impairs a node's service.

    Cluster nodes send each other these numbers to decide on a failover.
    """

    NONE = 0  # nothing that a failover would improve
    DEGRADED_SERVICE = 1  # calls work, but with outdated data or without CDRs
    NO_SERVICE = 2  # requests are rejected
    STOPPING = 3


# The names are the values of the label `cause` of the metric `sipherd_impaired`.
SEVERITY_BY_HEALTH_PROBLEM: Final = {
    "tables": HealthProblemSeverity.NO_SERVICE,
    "gateways": HealthProblemSeverity.DEGRADED_SERVICE,
    "provisioning": HealthProblemSeverity.DEGRADED_SERVICE,
    "cdr_file": HealthProblemSeverity.DEGRADED_SERVICE,
    # the file has the CDRs, and the tables catch up from it
    "cdr_tables": HealthProblemSeverity.NONE,
}


class NodeHealthProblem(NamedTuple):
    """A fault that impairs this node, with its name and an explanation for the operator."""

    name: str
    reason: str


def list_health_problems(
    storage_status: Mapping[str, Any], conditions: NamedSharedIntegers | None
) -> tuple[NodeHealthProblem, ...]:
    """Return the faults that currently impair this node's service, the most severe first.

    Args:
        storage_status: The storage process's status report, which lists the database faults.
        conditions: The node's health values in shared memory, which show whether the CDR file can
            be written. None skips that check.
    """
    reasons = dict(storage_status.get(STATUS_KEY_FOR_HEALTH_PROBLEMS, {}))
    if conditions is not None and (errno := read_health_indicator(conditions, CDR_FILE_ERRNO_KEY)):
        reasons["cdr_file"] = f"the CDR file cannot be written: {os.strerror(errno)}"
    return tuple(NodeHealthProblem(name, reasons[name]) for name in SEVERITY_BY_HEALTH_PROBLEM if name in reasons)


def worst_severity(health_problems: Iterable[NodeHealthProblem]) -> HealthProblemSeverity:
    """Return the highest severity among a node's faults."""
    return max(
        (SEVERITY_BY_HEALTH_PROBLEM[impairment.name] for impairment in health_problems),
        default=HealthProblemSeverity.NONE,
    )
