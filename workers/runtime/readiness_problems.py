"""The problems that prevent or endanger a failover. Programs decide by a problem's kind and node, never by its text."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

WHOLE_CLUSTER: Final = 0  # the node of a problem that is no single node's


class ProblemKind(StrEnum):
    """What is wrong. The values appear in `cluster_status` and in node reports, so they never change."""

    UNREACHABLE = "unreachable"
    DISABLED = "disabled"  # by `clusterer_set_status`
    UNSYNCHRONISED = "unsynchronised"
    UNCHECKED = "unchecked"  # the node has sent no report
    MAINTENANCE = "maintenance"
    IMPAIRED = "impaired"  # its database, media relay, CDR file or tables
    LEASE = "lease"  # it could not get the lease
    WITNESS = "witness"  # it does not respond; a failover works, but a split between the nodes would not be noticed
    SERVICE = "service"  # keepalived, or a unit of systemd
    DIFFERENCE = "difference"  # its policy or settings are not those of the reporting node
    VIRTUAL_IP = "virtual_ip"  # it is on no node, or on several
    NO_ACTIVE_NODE = "no_active_node"  # for a sharing tag without a virtual IP
    OTHER = "other"  # a fault that a node of another version reports


class NodeFault(NamedTuple):
    """A problem as the affected node reports it. The text does not name the node."""

    kind: ProblemKind
    text: str


class ReadinessProblem(NamedTuple):
    """An entry of `problem_details` in `cluster_status`. The text is a complete statement for the operator."""

    kind: ProblemKind
    node: int
    text: str
