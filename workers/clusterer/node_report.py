"""The status report that a node sends to its peers, and the failover problems that such reports reveal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Final

from pydantic import BaseModel, ConfigDict, Field

from workers.clusterer.fingerprints import POLICY
from workers.runtime.readiness_problems import WHOLE_CLUSTER, NodeFault, ProblemKind, ReadinessProblem

_MAX_LISTED_SETTINGS: Final = 8
_APPLY_ADVICE: Final = "run `sipherd cluster apply` on the node that has the right one"
_RELOAD_ADVICE: Final = "give both the same file, and run `sipherd reload` on each"
MAINTENANCE_FAULT: Final = NodeFault(ProblemKind.MAINTENANCE, "maintenance is on")
_PROBLEM_KIND_BY_VALUE: Final = {kind.value: kind for kind in ProblemKind}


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
    fault_kinds: list[str] = []  # the `ProblemKind` of each fault
    sip_addresses: list[str] = []  # that its UDP listeners advertise, its home first
    bound_addresses: list[str] = []  # of those listeners
    peer_homes: dict[int, str] = {}  # the SIP address that it has for each node
    cipher_switch_time: Annotated[int, Field(ge=0, lt=1 << 62)] = 0  # 0 from release 1.4; see released_tokens.py

    def list_faults(self) -> list[NodeFault]:
        """Return the faults with their kinds."""
        return [
            NodeFault(_PROBLEM_KIND_BY_VALUE.get(kind, ProblemKind.OTHER), text)
            for kind, text in zip(self.fault_kinds, self.faults, strict=False)
        ]

    @property
    def home_candidates(self) -> list[str]:
        """The addresses that `[cluster] homes` may have for the node."""
        return [*self.sip_addresses, *self.bound_addresses]

    @property
    def is_in_maintenance(self) -> bool:
        """True if the operator keeps the node out of service."""
        return any(fault.kind == ProblemKind.MAINTENANCE for fault in self.list_faults())


def find_report_problems(
    own_id: int, reports: Mapping[int, NodeReport], has_ssh: bool = True
) -> Iterator[ReadinessProblem]:
    """Yield the failover problems in the nodes' reports, which include this node's own."""
    own = reports[own_id]
    reports = {node: report for node, report in sorted(reports.items()) if report.site == own.site}
    for node, report in reports.items():
        for fault in report.list_faults():
            yield ReadinessProblem(fault.kind, node, f"on node {node}, {fault.text}")
        if not report.runs_vrrp and any(other.runs_vrrp for other in reports.values()):
            yield ReadinessProblem(ProblemKind.SERVICE, node, f"keepalived is not running on node {node}")
        nodes = "nodes {} and {}".format(*sorted((own_id, node)))
        names = {name for name, _ in own.fingerprints.items() ^ report.fingerprints.items()}
        if POLICY in names and own.python == report.python:
            advice = _APPLY_ADVICE if has_ssh else _RELOAD_ADVICE
            yield ReadinessProblem(ProblemKind.DIFFERENCE, node, f"the policy differs between {nodes}: {advice}")
        for name in sorted(names - {POLICY})[:_MAX_LISTED_SETTINGS]:
            yield ReadinessProblem(ProblemKind.DIFFERENCE, node, f"{name} differs between {nodes}")


def find_address_problems(virtual_ips: Iterable[str], reports: Mapping[int, NodeReport]) -> Iterator[ReadinessProblem]:
    """Yield a problem for each virtual IP that is not on exactly one of the reporting nodes."""
    for address in virtual_ips:
        holders = [str(node) for node in sorted(reports) if address in reports[node].virtual_ips]
        if not holders:
            text = f"no reachable node has the virtual IP {address}: check keepalived or Pacemaker"
            yield ReadinessProblem(ProblemKind.VIRTUAL_IP, WHOLE_CLUSTER, text)
        elif len(holders) > 1:
            # Nodes that exchange reports also agree on the lease, so only one of them serves.
            text = (
                f"nodes {' and '.join(holders)} have the virtual IP {address}, which only the active one may have: "
                "remove it from the static network configuration, and let only keepalived or Pacemaker assign it"
            )
            yield ReadinessProblem(ProblemKind.VIRTUAL_IP, WHOLE_CLUSTER, text)
