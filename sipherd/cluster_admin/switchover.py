"""`sipherd cluster switchover` and `maintenance`: planned moves of the service to another node."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple

from proxy.errors import SipherdError
from workers.control.client import send_command
from workers.runtime.readiness_problems import WHOLE_CLUSTER, ProblemKind, ReadinessProblem
from workers.settings.host_values import look_up_host
from workers.settings.media import DEFAULT_RTPENGINE_NG_PORT
from workers.settings.value_types import parse_remote_endpoint
from workers.system.kernel_addresses import is_assigned_address

_POLL_INTERVAL_S: Final = 0.1
_READINESS_TIMEOUT_S: Final = 3.0  # under load, a peer is always a few changes behind now and then
_SWITCHOVER_TIMEOUT_S: Final = 15.0
_RETURN_TIMEOUT_S: Final = 30.0  # for any node to serve
_SETTLING_TIMEOUT_S: Final = 8.0  # for keepalived and the reports to notice that maintenance has ended
_RELAY_DRAIN_TIMEOUT_S: Final = 60.0
_PASSING_PROBLEMS: Final = (ProblemKind.UNSYNCHRONISED, ProblemKind.UNCHECKED, ProblemKind.VIRTUAL_IP)
_FAULTS_THAT_A_SWITCHOVER_LEAVES: Final = (
    ProblemKind.MAINTENANCE,
    ProblemKind.IMPAIRED,
    ProblemKind.LEASE,
    ProblemKind.SERVICE,
    ProblemKind.OTHER,
)


def call_server(directory: Path, method: str, *params: object) -> Any:
    """Return the result of a command. Raise SipherdError if it fails."""
    response = send_command(directory, method, list(params))
    if "error" in response:
        raise SipherdError(response["error"]["message"])
    return response["result"]


def wait_for(condition: Callable[[], object], timeout_s: float) -> bool:
    """Return True as soon as a condition holds, or False after the timeout."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_INTERVAL_S)
    return True


def list_problems(failover: dict[str, Any]) -> list[ReadinessProblem]:
    """Return the problems in the `Failover` part of `cluster_status`."""
    return [ReadinessProblem(each["kind"], each["node"], each["text"]) for each in failover["problem_details"]]


def _is_shared_local_relay(url: str) -> bool:
    host = parse_remote_endpoint(url.removeprefix("udp:"), DEFAULT_RTPENGINE_NG_PORT).host
    return any(is_assigned_address(each) and not ip_address(each).is_loopback for each in look_up_host(host))


class Outcome(NamedTuple):
    """The result of a command. `has_changed` is False if everything already was as requested."""

    has_changed: bool
    text: str
    warnings: tuple[str, ...] = ()


class ServiceMover:
    """Moves the virtual IP through this node's server. Readiness problems of `ignored_kinds` do not prevent that."""

    def __init__(self, directory: Path, ignored_kinds: Collection[str] = ()) -> None:
        self._directory = directory
        self._ignored_kinds = ignored_kinds
        self._own_id = 0
        self._failover: dict[str, Any] = {}
        self._read_status()

    def _read_status(self) -> dict[str, Any]:
        """Read the cluster's state again, and return its `Failover` part."""
        status = call_server(self._directory, "cluster_status")
        self._failover = dict(status.get("Failover", {}))
        self._own_id = next((cluster["node_id"] for cluster in status["Clusters"]), 0)
        return self._failover

    @property
    def has_virtual_ip(self) -> bool:
        """True if the cluster has a virtual IP with a lease."""
        return bool(self._failover.get("leases"))

    @property
    def holder(self) -> int:
        """The node that has the first virtual IP's lease, as of the last status; 0 if none does."""
        return int(self._failover["leases"][0]["holder"])

    def _require_virtual_ip(self) -> None:
        if not self.has_virtual_ip:
            raise SipherdError("no sharing tag has a virtual IP")

    def _list_obstacles(self, leaving: int, to_node: int | None) -> list[ReadinessProblem]:
        """Return why the other nodes could not replace one. Its own faults are a reason to leave it, not to stay."""
        self._read_status()
        return [
            problem
            for problem in list_problems(self._failover)
            if not (problem.node == leaving and problem.kind in _FAULTS_THAT_A_SWITCHOVER_LEAVES)
            and (to_node is None or problem.node in (leaving, to_node, WHOLE_CLUSTER))
            and problem.kind not in (ProblemKind.WITNESS, *self._ignored_kinds)  # a handover needs no witness
        ]

    def require_successor(
        self, leaving: int, timeout_s: float = _READINESS_TIMEOUT_S, to_node: int | None = None
    ) -> None:
        """Raise SipherdError unless `to_node`, or else any other node, is ready to serve in place of `leaving`."""
        obstacles: list[ReadinessProblem] = []

        def is_ready() -> bool:
            obstacles[:] = self._list_obstacles(leaving, to_node)
            return not obstacles

        if not wait_for(is_ready, timeout_s):
            reasons = "; ".join(problem.text for problem in obstacles)
            kinds = sorted({problem.kind for problem in obstacles})
            options = " ".join(f"--ignore {kind}" for kind in kinds)
            advice = f".\nTo go on at your own risk, add {options}"
            if {ProblemKind.UNREACHABLE, ProblemKind.MAINTENANCE}.intersection(kinds):
                advice = ""  # that node would not take over anyway
            subject = "no other node is ready" if to_node is None else f"node {to_node} is not ready"
            raise SipherdError(f"{subject} to replace node {leaving}: {reasons}{advice}")

    def switch_over(
        self, to_node: int | None = None, tag: str = "", timeout_s: float = _READINESS_TIMEOUT_S
    ) -> Outcome:
        """Move the service to another node, or make sure that `to_node` has it. Wait until that node serves.

        With `tag`, move only that sharing tag's virtual IP.
        """
        self._require_virtual_ip()
        members = [member["node_id"] for member in self._failover["members"]]
        if to_node is not None and to_node not in members:
            raise SipherdError(f"there is no node {to_node}: the nodes are {', '.join(map(str, members))}")
        if tag and tag not in self._read_holders():
            raise SipherdError(
                f"there is no sharing tag {tag} with a virtual IP, only {', '.join(self._read_holders())}"
            )
        tags = [tag] if tag else list(self._read_holders())
        if not wait_for(lambda: all(self._read_holders()[each] for each in tags), timeout_s):
            raise SipherdError(f"no node serves: {self._failover['leases'][0]['reason'] or 'see cluster_status'}")
        holders = {each: holder for each, holder in self._read_holders().items() if each in tags}
        leaving = [holders[tags[0]]] if to_node is None else sorted(set(holders.values()) - {to_node})
        if not leaving:
            return Outcome(False, f"Node {to_node} already serves{f' {tag}' if tag else ''}.")
        lines = [
            self._move(node, [each for each in tags if holders[each] == node], timeout_s, to_node) for node in leaving
        ]
        if to_node is not None and (others := {self._read_holders()[each] for each in tags} - {to_node}):
            raise SipherdError(
                f"node {min(others)} has taken over, not node {to_node}: check the keepalived of node {to_node}"
            )
        return Outcome(True, "\n".join(lines))

    def _read_holders(self) -> dict[str, int]:
        """Return the holder of each sharing tag's lease, or 0."""
        return {lease["tag"]: lease["holder"] for lease in self._read_status()["leases"]}

    def _move(self, leaving: int, tags: list[str], timeout_s: float, to_node: int | None = None) -> str:
        """Move virtual IPs off a node, wait until another one has them, and return a line that says so."""
        self.require_successor(leaving, timeout_s, to_node)
        has_several = len(self._failover["leases"]) > 1
        for tag in tags:
            arguments: list[object] = [tag] if has_several else []
            if to_node is not None:
                arguments = [tag, to_node]
            call_server(self._directory, "cluster_hand_over", *arguments)

        def is_replaced() -> bool:
            leases = [lease for lease in self._read_status()["leases"] if lease["tag"] in tags]
            return all(lease["holder"] != leaving and self._has_address(lease) for lease in leases)

        is_done = wait_for(is_replaced, _SWITCHOVER_TIMEOUT_S)
        holders = [self._read_holders()[tag] for tag in tags]
        if not is_done:
            state = f"node {leaving} still serves" if leaving in holders else "; ".join(self._failover["problems"])
            raise SipherdError(f"no other node has taken the virtual IP, check its keepalived: {state}")
        what = f" {' and '.join(tags)}" if has_several else ""
        return f"Node {holders[0]} serves{what} now, in place of node {leaving}."

    def _has_address(self, lease: dict[str, Any]) -> bool:
        """Return True if a lease's holder, and no other node, has its virtual IP."""
        owners = [member["node_id"] for member in self._failover["members"] if member["has_virtual_ip"]]
        if any(problem.kind == ProblemKind.VIRTUAL_IP for problem in list_problems(self._failover)):
            return False
        if len(self._failover["leases"]) == 1:
            return owners == [lease["holder"]]
        # The status does not say which of several addresses a node has, so this host's own ones decide.
        return lease["holder"] in owners and is_assigned_address(lease["address"]) == (lease["holder"] == self._own_id)

    def vacate(self, node: int, timeout_s: float = _READINESS_TIMEOUT_S) -> str:
        """Move all virtual IPs off a node. Return a line that says so, or "" if it has none."""
        tags = [tag for tag, holder in self._read_holders().items() if holder == node]
        return self._move(node, tags, timeout_s) if tags else ""

    def begin_maintenance(self) -> Outcome:
        """Take this node out of service until `end_maintenance`."""
        self._require_virtual_ip()
        has_changed = not self._failover["maintenance"]
        lines = []
        if moved := self.vacate(self._own_id):
            lines.append(moved)
        elif has_changed:
            self.require_successor(self._own_id)
        call_server(self._directory, "cluster_maintenance", 1)
        wait_for(lambda: self._read_status()["maintenance"], _SETTLING_TIMEOUT_S)  # for the next status command
        warnings = []
        for url in self._list_own_relays():
            if warning := self._empty_relay(url):
                warnings.append(warning)
            else:
                lines.append(f"The media relay {url} is empty.")
        lines.append(f"Node {self._own_id} stays out of service, also after a reboot, until `maintenance off`.")
        return Outcome(has_changed, "\n".join(lines), tuple(warnings))

    def _list_own_relays(self) -> list[str]:
        """Return the relays on this machine that other nodes use too. Calls leave a loopback one with the service."""
        urls = {relay["url"] for each in call_server(self._directory, "rtpengine_show") for relay in each["Nodes"]}
        return sorted(filter(_is_shared_local_relay, urls))

    def _empty_relay(self, url: str) -> str:
        """Move the calls off a relay. Return a warning, or "" if it is empty."""

        def count_calls() -> int:
            return sum(each["calls"] for each in call_server(self._directory, "rtpengine_calls") if each["url"] == url)

        try:
            call_server(self._directory, "rtpengine_move", url)
        except SipherdError as error:
            return f"the media relay {url} keeps its calls: {error}"
        if wait_for(lambda: not count_calls(), _RELAY_DRAIN_TIMEOUT_S):
            return ""
        return f"{count_calls()} calls are still on the media relay {url}: see `sipherd ctl rtpengine_calls`"

    def end_maintenance(self) -> Outcome:
        """End maintenance, and wait until this node serves or is a ready standby. Remaining problems are warnings."""
        self._require_virtual_ip()
        has_changed = bool(self._failover["maintenance"])
        call_server(self._directory, "cluster_maintenance", 0)
        for url in self._list_own_relays():
            call_server(self._directory, "rtpengine_enable", url, "1")
        if not wait_for(self._is_any_node_serving, _RETURN_TIMEOUT_S):
            reasons = "; ".join(self._failover["problems"]) or self._failover["leases"][0]["reason"]
            raise SipherdError(f"maintenance is off, but no node serves: {reasons}")
        wait_for(self._has_settled, _SETTLING_TIMEOUT_S)
        if self._own_id in self._read_holders().values():
            role = "serves"
        else:
            role = "is the standby, and ready to take over" if self._failover["ready"] else "is the standby"
        warnings = tuple(f"not ready for a failover: {text}" for text in self._failover["problems"])
        return Outcome(has_changed, f"Node {self._own_id} {role}.", warnings)

    def _is_any_node_serving(self) -> bool:
        return all(map(self._has_address, self._read_status()["leases"]))

    def _has_settled(self) -> bool:
        """Return True if the remaining problems are none that the end of maintenance would solve."""
        self._read_status()
        return not any(
            problem.kind in _PASSING_PROBLEMS
            or (problem.node == self._own_id and problem.kind not in (ProblemKind.DIFFERENCE, ProblemKind.WITNESS))
            for problem in list_problems(self._failover)
        )
