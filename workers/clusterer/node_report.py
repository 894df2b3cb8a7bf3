"""The status report that a node sends to its peers, and the failover problems that such reports reveal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from pydantic import BaseModel, ConfigDict

from workers.clusterer.fingerprints import POLICY

_MAX_LISTED_SETTINGS: Final = 8


class NodeReport(BaseModel):
    """The body of a NODE_REPORT frame, as JSON. Unknown fields are ignored, so later versions can add some."""

    model_config = ConfigDict(defer_build=True)

    version: str = ""
    python: str = ""  # the policy's fingerprint depends on it
    site: str = ""
    fingerprints: dict[str, str] = {}
    virtual_ips: list[str] = []  # those that are assigned to the node
    runs_vrrp: bool = False
    faults: list[str] = []


def find_report_problems(own_id: int, reports: Mapping[int, NodeReport]) -> Iterator[str]:
    """Yield the failover problems in the nodes' reports, which include this node's own."""
    own = reports[own_id]
    reports = {node: report for node, report in sorted(reports.items()) if report.site == own.site}
    for node, report in reports.items():
        yield from (f"on node {node}, {fault}" for fault in report.faults)
        if not report.runs_vrrp and any(other.runs_vrrp for other in reports.values()):
            yield f"keepalived is not running on node {node}"
        nodes = "nodes {} and {}".format(*sorted((own_id, node)))
        names = {name for name, _ in own.fingerprints.items() ^ report.fingerprints.items()}
        if POLICY in names and own.python == report.python:
            yield f"the policy differs between {nodes}: run `sipherd cluster apply` on the node that has the right one"
        for name in sorted(names - {POLICY})[:_MAX_LISTED_SETTINGS]:
            yield f"{name} differs between {nodes}"


def find_address_problems(virtual_ips: Iterable[str], reports: Mapping[int, NodeReport]) -> Iterator[str]:
    """Yield a problem for each virtual IP that is not on exactly one of the reporting nodes."""
    for address in virtual_ips:
        holders = [str(node) for node in sorted(reports) if address in reports[node].virtual_ips]
        if not holders:
            yield f"no reachable node has the virtual IP {address}: check keepalived or Pacemaker"
        elif len(holders) > 1:
            yield f"nodes {' and '.join(holders)} have the virtual IP {address} (split brain): allow VRRP between them"
