"""Impairments: faults that keep a running node from authenticating, routing or billing.

They are detected by the storage process and by the process that runs the periodic maintenance. The
health check reports them. Cluster nodes compare their severity to decide on a failover.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.node_health import (
    CDR_FILE_ERRNO_KEY,
    FULL_TABLES_KEY,
    NO_MEDIA_RELAY_KEY,
    NO_ROUTER_KEY,
    RELAY_REJECTS_SESSIONS_KEY,
    RELAY_UNTRIED_KEY,
    publish_health_value,
    read_health_indicator,
)

if TYPE_CHECKING:
    from proxy.shm.table import SharedHashTable

# in the storage process's status: the reasons, by name
STATUS_KEY_FOR_HEALTH_PROBLEMS: Final = "impairments"
# in the storage process's status: False until this node has been seen to have all provisioned rows of a peer
STATUS_KEY_FOR_COMPARED_ROWS: Final = "rows_compared"
# in the storage process's status: True if only a peer's `[cluster] provisioned` keeps rows from being replicated
STATUS_KEY_FOR_DIFFERENT_TABLE_LIST: Final = "table_list_differs"
# in the storage process's status: what the policy needs and the database lacks; it affects only failover readiness
STATUS_KEY_FOR_POLICY_TABLES: Final = "policy_tables"
UNCOMPARED_ROWS_TEXT: Final = "the provisioned rows have not been compared with a peer's yet"
# in the clusterer's status: a healthier node's ID, or 0
STATUS_KEY_FOR_HEALTHIER_NODE_ID: Final = "hand_over_to"
# in the clusterer's status, by sharing tag: why this node must not have the tag's virtual IP, or ""
STATUS_KEY_FOR_ADDRESS_OBSTACLES: Final = "address_obstacles"
# in the clusterer's status, by sharing tag: its `LeaseRank`
STATUS_KEY_FOR_LEASE_RANKS: Final = "lease_ranks"
# in the clusterer's status: for each virtual IP that no node seems to serve, why that is and what to do
STATUS_KEY_FOR_OUTAGES: Final = "outages"
# in the clusterer's status: the nodes' SIP addresses and their problems, as `HomeDirectory.update` returns them
STATUS_KEY_FOR_HOMES: Final = "homes"


class LeaseRank(enum.IntEnum):
    """A node's standing in the election for a virtual IP. The numbers are in the clusterer's status."""

    LEAVING = 0  # it must give the address up, and with it those that move together with it
    DENIED = 1
    TRYING = 2  # it may have the address only if no other node wants it
    ELIGIBLE = 3
    SOLE = 4  # it serves the phones, and has had no contact with its peers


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
    "media_relay": HealthProblemSeverity.NO_SERVICE,
    "router": HealthProblemSeverity.NO_SERVICE,
    "gateways": HealthProblemSeverity.DEGRADED_SERVICE,
    "provisioning": HealthProblemSeverity.DEGRADED_SERVICE,
    "database_lock": HealthProblemSeverity.DEGRADED_SERVICE,
    "cdr_file": HealthProblemSeverity.DEGRADED_SERVICE,
    # the file has the CDRs, and the tables catch up from it
    "cdr_tables": HealthProblemSeverity.NONE,
    "relay_sessions": HealthProblemSeverity.NONE,  # a relay that is merely full would be so on the peer too
    "capacity": HealthProblemSeverity.NONE,  # a peer has the same records
}
_NEARLY_FULL_LEVEL: Final = 0.9
# The shared tables that reject requests when they are full, in the order of their bits.
_CAPACITY_SETTING_BY_TABLE: Final = {
    "location": "[location] capacity",
    "dialogs": "[dialog] capacity",
    "subscriptions": "[dialog] capacity",
    "waking": "[push] calls",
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
        conditions: The node's health values in shared memory, which show whether a media relay responds,
            whether the router can be reached, whether the CDR file can be written and which tables are nearly
            full. None skips those checks.
    """
    reasons = dict(storage_status.get(STATUS_KEY_FOR_HEALTH_PROBLEMS, {}))
    if conditions is not None and read_health_indicator(conditions, NO_MEDIA_RELAY_KEY):
        reasons["media_relay"] = "no media relay responds"
    if conditions is not None and read_health_indicator(conditions, RELAY_REJECTS_SESSIONS_KEY):
        reasons["relay_sessions"] = "the local rtpengine opens no session: see its log, and run `sipherd setup relay`"
    if conditions is not None and read_health_indicator(conditions, NO_ROUTER_KEY):
        reasons["router"] = "the interface of the virtual IP has lost its router: see `ip route` and `ip neigh`"
    if conditions is not None and (errno := read_health_indicator(conditions, CDR_FILE_ERRNO_KEY)):
        reasons["cdr_file"] = f"the CDR file cannot be written: {os.strerror(errno)}"
    if conditions is not None and (bits := read_health_indicator(conditions, FULL_TABLES_KEY)):
        reasons["capacity"] = "; ".join(
            f"{name}.table is more than {_NEARLY_FULL_LEVEL:.0%} full: raise {setting}"
            for bit, (name, setting) in enumerate(_CAPACITY_SETTING_BY_TABLE.items())
            if bits >> bit & 1
        )
    return tuple(NodeHealthProblem(name, reasons[name]) for name in SEVERITY_BY_HEALTH_PROBLEM if name in reasons)


def list_unchecked_services(conditions: NamedSharedIntegers) -> list[str]:
    """Return what a takeover needs and could not be tried. That is no impairment, so it never causes a failover.

    The workers' pings report a silent relay only if its whole set is down, but the others may fail with the peer.
    """
    is_reported = read_health_indicator(conditions, NO_MEDIA_RELAY_KEY)
    if read_health_indicator(conditions, RELAY_UNTRIED_KEY) and not is_reported:
        return ["the local rtpengine has not responded, so it is unknown whether it opens sessions"]
    return []


def publish_fill_levels(conditions: NamedSharedIntegers, tables: Mapping[str, SharedHashTable]) -> None:
    """Tell the health check which of the shared tables are nearly full."""
    is_full = (name in tables and tables[name].fill_level > _NEARLY_FULL_LEVEL for name in _CAPACITY_SETTING_BY_TABLE)
    publish_health_value(conditions, FULL_TABLES_KEY, sum(value << bit for bit, value in enumerate(is_full)))


def worst_severity(health_problems: Iterable[NodeHealthProblem]) -> HealthProblemSeverity:
    """Return the highest severity among a node's faults."""
    return max(
        (SEVERITY_BY_HEALTH_PROBLEM[impairment.name] for impairment in health_problems),
        default=HealthProblemSeverity.NONE,
    )
