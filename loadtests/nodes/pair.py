"""Two nodes of one cluster on this machine: node 1 on 127.0.0.1, node 2 on 127.0.0.2."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import zmq

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd
from workers.control.client import send_command

ClusterStatus = dict[str, Any]


class ClusterNode(Sipherd):
    """A sipherd node that replicates its registrations."""

    def __init__(self, directory: Path, node_number: int, capacity: int, settings: str = "") -> None:
        self.node_number = node_number
        directory.mkdir()
        super().__init__(directory, capacity=capacity, settings=settings)
        self.host = f"127.0.0.{node_number}"

    def configure_cluster(
        self,
        location_capacity: int,
        port: int,
        key_pair_by_node: dict[int, tuple[str, str]],
        settings: str = "",
        replicated_data_kinds: Sequence[str] = ("location",),
    ) -> None:
        """Write this node's configuration file, including the `[cluster]` section.

        Args:
            location_capacity: The size of the location table.
            port: The port of the cluster link, which is the same on all nodes.
            key_pair_by_node: The public and the secret key of each node, by node number.
            settings: TOML to append after the cluster settings.
            replicated_data_kinds: The kinds of data to replicate.
        """
        key_file = self.directory / "cluster.key"
        key_file.write_text(key_pair_by_node[self.node_number][1])
        key_file.chmod(0o600)
        peer_ids = [number for number in key_pair_by_node if number != self.node_number]
        peers = ", ".join(f'{n} = "tcp://127.0.0.{n}:{port}"' for n in peer_ids)
        peer_keys = ", ".join(f'{n} = "{key_pair_by_node[n][0]}"' for n in peer_ids)
        text = self._build_config_toml(location_capacity).replace("id = 1\n", f"id = {self.node_number}\n", 1)
        self.config_path.write_text(
            f"{text}[cluster]\nid = 1\nseed = {json.dumps(self.node_number == 1)}\n"
            f'bind = "tcp://127.0.0.{self.node_number}:{port}"\npeers = {{ {peers} }}\n'
            f"peer_keys = {{ {peer_keys} }}\nkey_file = {json.dumps(str(key_file))}\n"
            f"contents = {json.dumps(replicated_data_kinds)}\n{settings}"
        )

    def cluster_status(self) -> ClusterStatus:
        """Return the node's cluster status, or {} if it is unavailable."""
        response = send_command(self.runtime_dir, "cluster_status", {})
        clusters: list[ClusterStatus] = response.get("result", {}).get("Clusters", [])
        return clusters[0] if clusters else {}

    def registered_user_count(self) -> int:
        """Return the number of registered users on this node."""
        response = send_command(self.runtime_dir, "get_statistics", {"statistics": ["registered_users"]})
        return int(response["result"]["usrloc:registered_users"])


def make_cluster_pair(
    directory: Path,
    location_capacity: int,
    settings: Sequence[str] = ("", ""),
    replicated_data_kinds: Sequence[str] = ("location",),
) -> tuple[ClusterNode, ClusterNode]:
    """Create two configured cluster nodes without starting them.

    Args:
        location_capacity: The size of each node's location table.
        settings: Additional TOML for node 1 and for node 2.
        replicated_data_kinds: The kinds of data to replicate.
    """
    keys = {}
    for number in (1, 2):
        public_key, secret_key = zmq.curve_keypair()
        keys[number] = (public_key.decode(), secret_key.decode())
    port = find_free_port(2)
    first, second = (ClusterNode(directory / f"node-{n}", n, location_capacity) for n in (1, 2))
    for node, extra_settings in zip((first, second), settings, strict=True):
        node.configure_cluster(location_capacity, port, keys, extra_settings, replicated_data_kinds)
    return first, second
