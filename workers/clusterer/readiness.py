"""Determines whether a failover would succeed now, and if not, why.

The result is only reported. It never changes the node's health, because a difference between two nodes does not say
which of them is right. Only the main cluster takes part, because further clusters span other sites. Their nodes get the
report only for its SIP addresses.
"""

from __future__ import annotations

import sys
from collections.abc import Container, Iterator
from ipaddress import ip_address
from typing import Any, Final

import orjson
from pydantic import ValidationError

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.cluster.peer_status import UP_TO_DATE_TEXT, describe_peer_status
from proxy.errors import BadClusterFrame, UnsupportedPeerVersion
from proxy.releases import OLDEST_SUPPORTED_VERSION, is_unsupported_version
from proxy.shm.cipher_switch import ROLLBACK_PERIOD_S, postpone_switch, read_switch_time
from proxy.shm.node_health import INVALID_FILES_KEY, read_health_indicator
from workers.clusterer.fingerprints import compute_fingerprints
from workers.clusterer.homes import HomeDirectory
from workers.clusterer.lease.status import describe_leases, find_lease_faults, list_addresses_of_silent_holders
from workers.clusterer.link_faults import LinkDiagnosis
from workers.clusterer.node_report import NodeReport, find_address_problems, find_report_problems
from workers.clusterer.tag_watch import SharingTagManager
from workers.clusterer.topology import ClusterTopology
from workers.runtime.health_problems import (
    STATUS_KEY_FOR_COMPARED_ROWS,
    STATUS_KEY_FOR_DIFFERENT_TABLE_LIST,
    STATUS_KEY_FOR_POLICY_TABLES,
    UNCOMPARED_ROWS_TEXT,
    list_health_problems,
    list_unchecked_services,
)
from workers.runtime.readiness_problems import WHOLE_CLUSTER, NodeFault, ProblemKind, ReadinessProblem
from workers.settings.certificates import stat_tls_files
from workers.settings.config_warnings import without_ignored
from workers.settings.sections import Config
from workers.settings.service_warnings import find_relay_address_faults
from workers.system import keepalived
from workers.system.pair_services import find_service_faults
from workers.system.ssh_client import has_ssh_client
from workers.system.systemd_units import SystemdUnits
from workers.system.version import VERSION

REPORT_INTERVAL_MS: Final = 2_000
WARNING_DELAY_MS: Final = 10_000  # a restart, or a reload of one node after the other, causes no warning
_REPORT_TTL_MS: Final = 10_000
_EMPTY_REPORT: Final = NodeReport()


class FailoverReadiness:
    """Exchanges node reports with the peers, and evaluates them."""

    def __init__(self, topology: ClusterTopology, tags: SharingTagManager, links: LinkDiagnosis) -> None:
        self._topology, self._context = topology, topology.process_context
        self._list_local_virtual_ips, self._lease_keeper = tags.list_local_virtual_ips, tags.lease_keeper
        self._own_report = NodeReport()
        self._homes = HomeDirectory(topology, links)
        self._has_ssh = has_ssh_client()
        self._peer_reports: dict[int, tuple[NodeReport, int]] = {}  # with their expiry times
        self._fingerprinted_config: Config | None = None
        self._fingerprinted_certificates: object = None
        self._next_report_at = 0
        self._problem_since: dict[str, int] = {}
        topology.cluster_created_callbacks.append(
            lambda cluster: cluster.register_frame_handler(FrameKind.NODE_REPORT, self._on_report_frame)
        )

    def _on_report_frame(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        try:
            report = NodeReport.model_validate_json(frame.body)
        except ValidationError:
            raise BadClusterFrame("invalid node report") from None
        if is_unsupported_version(report.version):
            raise UnsupportedPeerVersion(report.version)
        lacks_aes_siv = not report.cipher_switch_time and report.version.startswith("1.4.")
        switch_time = wall_ms // 1_000 + ROLLBACK_PERIOD_S if lacks_aes_siv else report.cipher_switch_time
        postpone_switch(self._context.tables.location.arena, switch_time)
        self._peer_reports[link.peer_node_id] = report, now + _REPORT_TTL_MS

    def tick(self, now: int, link_faults: dict[int, str]) -> dict[str, Any]:
        """Send this node's report if it is due. Return the `Failover` part of `cluster_status`.

        `link_faults` says why peers are unreachable, where that is known.
        """
        config = self._context.config
        if (cluster := self._topology.clusters.get(config.cluster.id)) is None:
            return {}
        reachable = {node: link for node, link in cluster.link_by_peer.items() if link.next_hop_node_id}
        has_moved = self._list_local_virtual_ips() != self._own_report.virtual_ips
        is_in_maintenance = self._lease_keeper is not None and self._lease_keeper.is_in_maintenance
        has_changed = has_moved or is_in_maintenance != self._own_report.is_in_maintenance
        if now >= self._next_report_at or has_changed or config is not self._fingerprinted_config:
            self._next_report_at, self._own_report = (
                now + REPORT_INTERVAL_MS,
                self._homes.announce(self._build_report(now)),
            )
            for member, link in self._find_reachable_peers().values():
                member.outbox.send_frame(link, FrameKind.NODE_REPORT, 0, self._own_report.model_dump_json().encode())
        reports = self._select_reports(reachable, now)
        reports[config.node.id] = self._own_report
        problems = [*self._find_peer_problems(cluster, link_faults, now), *self._find_tag_problems(cluster)]
        if unknown := sorted(reachable.keys() - reports.keys()):
            reason = f"cannot be checked: it is starting, or runs a release before {OLDEST_SUPPORTED_VERSION}"
            problems += (ReadinessProblem(ProblemKind.UNCHECKED, node, f"node {node} {reason}") for node in unknown)
        else:
            problems += find_address_problems(self._list_addresses_to_locate(reports, now), reports)
        problems += find_report_problems(config.node.id, reports, self._has_ssh)
        texts = without_ignored(config, [problem.text for problem in problems])
        self._problem_since = {text: self._problem_since.get(text, now) for text in texts}
        return {
            "ready": not texts,
            "problems": texts,
            "problem_details": [problem._asdict() for problem in problems if problem.text in texts],
            "lasting": [text for text, since in self._problem_since.items() if now - since >= WARNING_DELAY_MS],
            "maintenance": is_in_maintenance,
            "leases": [] if self._lease_keeper is None else describe_leases(self._lease_keeper, now),
            "members": [
                {
                    "node_id": node,
                    "role": _describe_role(cluster, node, reports.get(node, _EMPTY_REPORT)),
                    "version": reports.get(node, _EMPTY_REPORT).version,
                    "has_virtual_ip": bool(reports.get(node, _EMPTY_REPORT).virtual_ips),
                }
                for node in sorted([config.node.id, *cluster.link_by_peer])
            ],
        }

    def describe_homes(self, now: int) -> dict[str, Any]:
        """Return the `homes` part of the clusterer's status. Call `tick` first."""
        if not self._own_report.sip_addresses:
            return {}
        return self._homes.update(self._own_report, self._select_reports(self._find_reachable_peers(), now), now)

    def _find_reachable_peers(self) -> dict[int, tuple[Cluster, PeerLink]]:
        """Return one link to each reachable node of any cluster, in the main cluster if possible."""
        clusters = reversed(self._topology.clusters.values())
        return {node: (x, link) for x in clusters for node, link in x.link_by_peer.items() if link.next_hop_node_id}

    def _select_reports(self, nodes: Container[int], now: int) -> dict[int, NodeReport]:
        return {node: each for node, (each, until) in self._peer_reports.items() if node in nodes and now < until}

    def _list_addresses_to_locate(self, reports: dict[int, NodeReport], now: int) -> list[str]:
        """Return the virtual IPs, except those that no report has because an unreachable peer serves them."""
        addresses = [each.address for each in self._context.config.cluster.tags.values() if each.address]
        served = set() if self._lease_keeper is None else list_addresses_of_silent_holders(self._lease_keeper, now)
        reported = {address for report in reports.values() for address in report.virtual_ips}
        return [each for each in addresses if each in reported or ip_address(each) not in served]

    def _build_report(self, now: int) -> NodeReport:
        context, config, fingerprints = self._context, self._context.config, self._own_report.fingerprints
        certificates = stat_tls_files(config.tls)  # they change without a reload
        if config is not self._fingerprinted_config or certificates != self._fingerprinted_certificates:
            self._fingerprinted_config = config
            self._fingerprinted_certificates = certificates
            fingerprints = compute_fingerprints(config, context.policy_bytecode, context.secret)
        addresses = [tag.address for tag in config.cluster.tags.values() if tag.address]
        virtual_ips = self._list_local_virtual_ips()
        runs_vrrp = bool(addresses) and keepalived.is_vrrp_running()
        faults = list(self._find_local_faults())
        if self._lease_keeper is not None:
            faults += find_lease_faults(self._lease_keeper, now)
        if runs_vrrp and not faults and keepalived.is_marked_as_failed():
            text = "keepalived considers sipherd failed: check `sipherd health` and sipherd-health.service"
            faults.append(NodeFault(ProblemKind.SERVICE, text))
        for address in keepalived.list_unmanaged_addresses(addresses) if runs_vrrp else ():
            faults.append(NodeFault(ProblemKind.SERVICE, f"{keepalived.CONFIG_FILE} lacks the virtual IP {address}"))
        faults += self._find_takeover_faults(runs_vrrp, is_standby=bool(addresses) and not virtual_ips)
        if read_health_indicator(context.tables.periodic_task_runs, INVALID_FILES_KEY):
            text = "the server would not start again, because its configuration or policy has an error"
            faults.append(NodeFault(ProblemKind.SERVICE, f"{text}: run `sipherd check` there"))
        return NodeReport(
            version=VERSION,
            python=sys.implementation.cache_tag,
            site=config.node.site,
            fingerprints=fingerprints,
            virtual_ips=virtual_ips,
            runs_vrrp=runs_vrrp,
            faults=[fault.text for fault in faults],
            fault_kinds=[fault.kind for fault in faults],
            cipher_switch_time=read_switch_time(context.tables.location.arena),
        )

    def _find_takeover_faults(self, runs_vrrp: bool, is_standby: bool) -> Iterator[NodeFault]:
        """Yield the faults of other programs that only a takeover, a crash or a reboot would reveal."""
        config, units = self._context.config, SystemdUnits()
        uses_relay = bool(config.media.rtpengine or config.media.table)
        texts = [
            *find_service_faults(units, uses_relay, keepalived.TRACK_FILE.exists()),
            *find_relay_address_faults(config, units),
        ]
        for script in keepalived.list_unusable_scripts() if runs_vrrp else ():
            texts.append(f"keepalived cannot run {script} at a takeover: it is missing or not executable")
        yield from (NodeFault(ProblemKind.SERVICE, text) for text in texts)
        if is_standby:  # on the active node, it would prevent the switchover that cures it
            for text in list_unchecked_services(self._context.tables.periodic_task_runs):
                yield NodeFault(ProblemKind.UNCHECKED, text)

    def _find_local_faults(self) -> Iterator[NodeFault]:
        tables, config = self._context.tables, self._context.config
        storage = orjson.loads(tables.storage_status.read() or b"{}") if config.needs_storage_process else {}
        if storage.get("away"):
            yield NodeFault(ProblemKind.IMPAIRED, "no database is reachable")
        problems = dict(list_health_problems(storage, tables.periodic_task_runs))
        for name, text in problems.items():
            # Only the peer's restart ends this difference, so `cluster apply --restart` must be able to pass it.
            is_difference = name == "provisioning" and storage.get(STATUS_KEY_FOR_DIFFERENT_TABLE_LIST)
            yield NodeFault(ProblemKind.DIFFERENCE if is_difference else ProblemKind.IMPAIRED, text)
        yield from (NodeFault(ProblemKind.IMPAIRED, text) for text in storage.get(STATUS_KEY_FOR_POLICY_TABLES, ()))
        if config.cluster.provisioned and not (storage.get(STATUS_KEY_FOR_COMPARED_ROWS) or "provisioning" in problems):
            yield NodeFault(ProblemKind.IMPAIRED, UNCOMPARED_ROWS_TEXT)

    def _find_peer_problems(
        self, cluster: Cluster, link_faults: dict[int, str], now: int
    ) -> Iterator[ReadinessProblem]:
        own_id = cluster.settings.node
        if not cluster.link_by_peer or not cluster.enabled:
            text = "this node is disabled in the cluster, or has no enabled peer"
            yield ReadinessProblem(ProblemKind.DISABLED, own_id, text)
            return
        for node, link in cluster.link_by_peer.items():
            if not cluster.membership.is_peer_enabled(node):
                yield ReadinessProblem(ProblemKind.DISABLED, node, f"node {node} is disabled in the cluster")
            elif not link.next_hop_node_id:
                text = f"node {node} {link_faults.get(node, 'is down or unreachable')}"
                yield ReadinessProblem(ProblemKind.UNREACHABLE, node, text)
            elif describe_peer_status(cluster, link, now) != UP_TO_DATE_TEXT:
                yield _build_unsynchronised_problem(node)
        if not cluster.anti_entropy.is_synced():
            yield _build_unsynchronised_problem(own_id)

    def _find_tag_problems(self, cluster: Cluster) -> Iterator[ReadinessProblem]:
        for name, tag in self._context.config.cluster.tags.items():
            holder = cluster.sharing_tags.get(name).active_node
            if not tag.address and _describe_role(cluster, holder) != "active":
                command = f"clusterer_shtag_set_active {name}/{cluster.settings.cluster}"
                text = f"no reachable node is active for the sharing tag {name}: run {command}"
                yield ReadinessProblem(ProblemKind.NO_ACTIVE_NODE, WHOLE_CLUSTER, text)


def _build_unsynchronised_problem(node: int) -> ReadinessProblem:
    text = f"node {node} is not synchronised: see `sipherd ctl cluster_status`"
    return ReadinessProblem(ProblemKind.UNSYNCHRONISED, node, text)


def _describe_role(cluster: Cluster, node: int, report: NodeReport = _EMPTY_REPORT) -> str:
    link = cluster.link_by_peer.get(node)
    tags = cluster.sharing_tags
    if node != cluster.settings.node and not (link and link.next_hop_node_id):
        return "unknown"
    if not tags.names or any(tags.get(name).active_node == node for name in tags.names):
        return "active"
    return "maintenance" if report.is_in_maintenance else "standby"
