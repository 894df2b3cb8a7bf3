"""`sipherd cluster switchover` and `maintenance`: planned moves of the service to another node."""

from __future__ import annotations

import time
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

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
_RETURN_TIMEOUT_S: Final = 30.0
_RELAY_DRAIN_TIMEOUT_S: Final = 60.0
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


def _is_shared_local_relay(url: str) -> bool:
    host = parse_remote_endpoint(url.removeprefix("udp:"), DEFAULT_RTPENGINE_NG_PORT).host
    return any(is_assigned_address(each) and not ip_address(each).is_loopback for each in look_up_host(host))


class ServiceMover:
    """Moves the virtual IP through this node's server. `ignores_differences` accepts nodes with different files."""

    def __init__(self, directory: Path, ignores_differences: bool = False) -> None:
        self._directory, self._ignores_differences = directory, ignores_differences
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
        """The node that serves, as of the last status; 0 if none does."""
        return int(self._failover["leases"][0]["holder"])

    def _require_virtual_ip(self) -> None:
        if not self.has_virtual_ip:
            raise SipherdError("no sharing tag has a virtual IP, or the running server is older than version 1.2")

    def _list_obstacles(self, leaving: int) -> list[str]:
        """Return why the other nodes could not replace one. Its own faults are a reason to leave it, not to stay."""
        self._read_status()
        return [
            problem.text
            for problem in self._list_problems()
            if not (problem.node == leaving and problem.kind in _FAULTS_THAT_A_SWITCHOVER_LEAVES)
            and not (self._ignores_differences and problem.kind == ProblemKind.DIFFERENCE)
        ]

    def _list_problems(self) -> list[ReadinessProblem]:
        """Return the problems of the last status. A server of version 1.2 gives neither their kinds nor their nodes."""
        if "problem_details" not in self._failover:
            return [ReadinessProblem(ProblemKind.OTHER, WHOLE_CLUSTER, text) for text in self._failover["problems"]]
        return [
            ReadinessProblem(each["kind"], each["node"], each["text"]) for each in self._failover["problem_details"]
        ]

    def require_successor(self, leaving: int, timeout_s: float = _READINESS_TIMEOUT_S) -> None:
        """Raise SipherdError unless another node is ready to serve in place of `leaving`."""
        obstacles: list[str] = []

        def is_ready() -> bool:
            obstacles[:] = self._list_obstacles(leaving)
            return not obstacles

        if not wait_for(is_ready, timeout_s):
            raise SipherdError(f"no other node is ready to replace node {leaving}: {'; '.join(obstacles)}")

    def switch_over(self, timeout_s: float = _READINESS_TIMEOUT_S) -> str:
        """Move the service to another node, wait until that serves, and return a line that says so."""
        self._require_virtual_ip()
        if not wait_for(lambda: self._read_status()["leases"][0]["holder"], timeout_s):
            raise SipherdError(f"no node serves: {self._failover['leases'][0]['reason'] or 'see cluster_status'}")
        leaving = self.holder
        self.require_successor(leaving, timeout_s)
        call_server(self._directory, "cluster_hand_over")
        return self._wait_until_replaced(leaving)

    def _wait_until_replaced(self, leaving: int) -> str:
        def is_replaced() -> bool:
            self._read_status()
            is_misplaced = any(problem.kind == ProblemKind.VIRTUAL_IP for problem in self._list_problems())
            holders = [node["node_id"] for node in self._failover["members"] if node["has_virtual_ip"]]
            return self.holder != leaving and holders == [self.holder] and not is_misplaced

        if not wait_for(is_replaced, _SWITCHOVER_TIMEOUT_S):
            state = f"node {leaving} still serves" if self.holder == leaving else "; ".join(self._failover["problems"])
            raise SipherdError(f"no other node has taken the virtual IP, check its keepalived: {state}")
        return f"Node {self.holder} serves now, in place of node {leaving}."

    def begin_maintenance(self) -> list[str]:
        """Take this node out of service until `end_maintenance`, and return the lines to print."""
        self._require_virtual_ip()
        lines = []
        if self.holder == self._own_id:
            lines.append(self.switch_over())
        elif not self._failover["maintenance"]:
            self.require_successor(self._own_id)
        call_server(self._directory, "cluster_maintenance", 1)
        lines += map(self._empty_relay, self._list_own_relays())
        return [*lines, f"Node {self._own_id} stays out of service, also after a reboot, until `maintenance off`."]

    def _list_own_relays(self) -> list[str]:
        """Return the relays on this machine that other nodes use too. Calls leave a loopback one with the service."""
        urls = {relay["url"] for each in call_server(self._directory, "rtpengine_show") for relay in each["Nodes"]}
        return sorted(filter(_is_shared_local_relay, urls))

    def _empty_relay(self, url: str) -> str:
        def count_calls() -> int:
            return sum(each["calls"] for each in call_server(self._directory, "rtpengine_calls") if each["url"] == url)

        try:
            call_server(self._directory, "rtpengine_move", url)
        except SipherdError as error:
            return f"Warning: the media relay {url} keeps its calls: {error}."
        if wait_for(lambda: not count_calls(), _RELAY_DRAIN_TIMEOUT_S):
            return f"The media relay {url} is empty."
        return f"Warning: {count_calls()} calls are still on the media relay {url}: see `sipherd ctl rtpengine_calls`."

    def end_maintenance(self) -> list[str]:
        """Let this node serve again, wait until it could, and return the lines to print."""
        self._require_virtual_ip()
        call_server(self._directory, "cluster_maintenance", 0)
        for url in self._list_own_relays():
            call_server(self._directory, "rtpengine_enable", url, "1")
        if wait_for(lambda: self._read_status()["ready"], _RETURN_TIMEOUT_S):
            role = "serves" if self.holder == self._own_id else "is the standby, and ready to take over"
            return [f"Node {self._own_id} {role}."]
        raise SipherdError(f"maintenance is off, but a failover is not ready: {'; '.join(self._failover['problems'])}")
