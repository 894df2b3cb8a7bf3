"""Two nodes with a minimal configuration in network namespaces, and a virtual IP that the test moves."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import VIRTUAL_IP, NamespaceNetwork, node_static_address
from loadtests.nodes.servers import DOMAIN, ServerFailed, Sipherd, wait_until
from workers.control.health import HealthStatus, check_health

_SETTINGS: Final = """
listen = {{ udp = ["{virtual_ip}:5060"] }}
workers = {{ udp = 2, drain_seconds = 1 }}
location = {{ capacity = 1_000, sharing_tag = "vip" }}
routing = {{ script = "policy.py" }}
dialog = {{ enabled = true, capacity = {capacity}, delete_delay = 2, sharing_tag = "vip" }}
[node]
id = {node}
domains = ["{domain}"]
secret = "the two nodes of this test share it"
runtime_dir = "var"
protected_mode = false
[cluster]
bind = "tcp://{node_ip}:6300"
peers = {{ {peer} = "tcp://{peer_ip}:6300" }}
tags = {{ vip = {{ address = "{virtual_ip}" }} }}
insecure = true
provisioned = false
seed = true
seed_fallback_interval = 1
"""


class FailoverNode(Sipherd):
    """A node of the pair. `settings` is further TOML."""

    def __init__(self, network: NamespaceNetwork, directory: Path, node: int, capacity: int, settings: str) -> None:
        directory.mkdir()
        super().__init__(directory, port=5060)
        self.network, self._node = network, node
        addresses = {"node_ip": node_static_address(node), "peer_ip": node_static_address(3 - node)}
        values = {"node": node, "peer": 3 - node, "capacity": capacity, "domain": DOMAIN, "virtual_ip": VIRTUAL_IP}
        self.config_path.write_text(_SETTINGS.format(**addresses, **values) + settings)

    def server_command_line(self) -> list[str]:
        return self.network.command_in_namespace(self._node, super().server_command_line())

    def wait_ready(self, deadline: float) -> None:
        """Wait until the node is healthy and synchronised."""
        if not wait_until(
            lambda: check_health(self.runtime_dir).status is HealthStatus.SERVING, deadline - time.monotonic(), 0.1
        ):
            raise ServerFailed(f"node {self._node} does not serve:\n{self.log[-4000:]}")

    def is_active(self) -> bool:
        """Return True if the node's sharing tag is active."""
        return any(tag["State"] == "active" for tag in self.ctl("clusterer_list_shtags"))


@contextmanager
def run_failover_pair(
    network: NamespaceNetwork, directory: Path, policy: str, capacity: int = 64, settings: str = ""
) -> Iterator[list[FailoverNode]]:
    """Run two synchronised nodes with room for `capacity` dialogs. The first has the virtual IP."""
    nodes = [FailoverNode(network, directory / str(node), node, capacity, settings) for node in network.nodes]
    network.move_virtual_ip(1)
    try:
        for node in nodes:
            (node.directory / "policy.py").write_text(policy)
            node.spawn()
        for node in nodes:
            node.wait_ready(time.monotonic() + 60)
        yield nodes
    finally:
        for node in nodes:
            node.kill_all_processes()
