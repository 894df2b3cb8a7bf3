"""Cluster nodes with injectable link faults and wall clock offsets."""

from __future__ import annotations

import struct
import subprocess
import time
from pathlib import Path
from typing import Any, Final

import zmq

from loadtests.machine import processes
from loadtests.machine.directories import empty_directory
from loadtests.machine.lossy_links import LossyNodeLinks, node_ip_on_lossy_link
from loadtests.machine.namespaces import node_static_address
from loadtests.nodes.servers import DOMAIN, ServerFailed, Sipherd, wait_until
from proxy.errors import SipherdError
from workers.control.client import send_command

_CLOCK_SHIFT_C_FILE: Final = Path(__file__).with_name("shifted_clock.c")
CLUSTER_PORT: Final = 7100
NODE_CONFIG_TEMPLATE: Final = """
[node]
id = {id}
domains = ["{domain}"]
secret = "the nodes of this test share it"
runtime_dir = "var"
protected_mode = false
[listen]
udp = ["{address}:5060", "127.0.0.1:5060"]
[workers]
udp = 2
drain_seconds = 1
[registrar]
min_expires = 1
[location]
capacity = {capacity}
[cluster]
bind = "tcp://{link}:{port}"
peers = {{ {peers} }}
peer_keys = {{ {keys} }}
key_file = "cluster.key"
contents = ["location"]
seed = {seed}
seed_fallback_interval = 1
{more}
"""


def _build_clock_shift_library(directory: Path) -> Path:
    """Compile the library that shifts the wall clock and return its path."""
    library = directory / "shifted_clock.so"
    flags = ["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC"]
    subprocess.run(["cc", *flags, "-o", str(library), str(_CLOCK_SHIFT_C_FILE), "-ldl"], check=True)
    return library


class FaultInjectionNode(Sipherd):
    """A sipherd cluster node in its own network namespace."""

    def __init__(
        self, lossy_links: LossyNodeLinks, directory: Path, node_number: int, clock_shift_library: Path
    ) -> None:
        directory.mkdir()
        super().__init__(directory, port=5060)
        self.lossy_links, self.node_number, self.clock_shift_library = (lossy_links, node_number, clock_shift_library)
        self.host = node_static_address(node_number)
        self.clock_shift_file = directory / "clock"
        self.shift_clock(0)

    def configure(self, key_pair_by_node: dict[int, tuple[str, str]], capacity: int, extra_settings: str) -> None:
        """Write the configuration; `key_pair_by_node` maps each node to its public and secret key."""
        key_file = self.directory / "cluster.key"
        key_file.write_text(key_pair_by_node[self.node_number][1])
        key_file.chmod(0o600)
        peer_ids = [number for number in key_pair_by_node if number != self.node_number]
        settings = NODE_CONFIG_TEMPLATE.format(
            id=self.node_number,
            domain=DOMAIN,
            address=self.host,
            capacity=capacity,
            link=node_ip_on_lossy_link(self.node_number),
            port=CLUSTER_PORT,
            peers=", ".join(f'{n} = "tcp://{node_ip_on_lossy_link(n)}:{CLUSTER_PORT}"' for n in peer_ids),
            keys=", ".join(f'{n} = "{key_pair_by_node[n][0]}"' for n in peer_ids),
            seed=str(self.node_number == 1).lower(),
            more=extra_settings,
        )
        self.config_path.write_text(settings)

    def server_command_line(self) -> list[str]:
        clock = [f"LD_PRELOAD={self.clock_shift_library}", f"CLOCK_SHIFT_FILE={self.clock_shift_file}"]
        return self.lossy_links.command_in_namespace(self.node_number, ["env", *clock, *super().server_command_line()])

    def wait_ready(self, deadline: float) -> None:
        """Wait until the control socket responds."""
        while time.monotonic() < deadline:
            if self.process is None or self.process.poll() is not None:
                break
            if self.cluster_status():
                return
            time.sleep(0.05)
        raise ServerFailed(f"node {self.node_number} does not start:\n{self.log[-4000:]}")

    def try_control_command(self, method: str, **params: object) -> Any:
        """Run a control command without starting `sipherd ctl`; return None on no response."""
        try:
            return send_command(self.runtime_dir, method, params).get("result")
        except SipherdError:
            return None

    def cluster_status(self) -> dict[str, Any]:
        """Return the node's cluster status, or {} if it is unavailable."""
        clusters = (self.try_control_command("cluster_status") or {}).get("Clusters", [])
        return dict(clusters[0]) if clusters else {}

    def contact_cseq_by_user(self) -> dict[str, int]:
        """Return the CSeq of each registered user's contact on this node.

        For a user with several contacts, the value is the negated number of contacts.
        """
        cseq_by_user = {}
        for domain in (self.try_control_command("ul_dump") or {}).get("Domains", []):
            for row in domain["AORs"]:
                contacts = row["Contacts"]
                cseq = contacts[0]["Cseq"] if len(contacts) == 1 else -len(contacts)
                cseq_by_user[row["AOR"].partition("@")[0]] = cseq
        return cseq_by_user

    # -- faults ------------------------------------------------------------------------------------

    def shift_clock(self, milliseconds: int) -> None:
        """Set the wall clock offset of all the node's processes."""
        if not self.clock_shift_file.exists():
            self.clock_shift_file.write_bytes(bytes(8))
        with self.clock_shift_file.open("r+b") as file:
            file.write(struct.pack("<q", milliseconds))

    def pids_by_role(self) -> dict[str, list[int]]:
        """Return the node's PIDs by role, including the supervisor."""
        pids = {"supervisor": [self.pid]}
        for pid in processes.child_pids(self.pid):
            kind = processes.process_title(pid).partition("sipherd: ")[2].rstrip(" 0123456789")
            pids.setdefault(kind.partition(" (")[0], []).append(pid)
        return pids

    def delete_tables(self) -> None:
        """Delete the node's tables. The node must be stopped."""
        empty_directory(self.runtime_dir)


def make_nodes(
    links: LossyNodeLinks, directory: Path, capacity: int = 10_000, extra_settings: str = ""
) -> list[FaultInjectionNode]:
    """Create and configure all cluster nodes without starting them.

    `capacity` is the size of each node's location table, and `extra_settings` is additional TOML.
    """
    clock_shift_library = _build_clock_shift_library(directory)
    keys = {}
    for number in links.nodes:
        public_key, secret_key = zmq.curve_keypair()
        keys[number] = (public_key.decode(), secret_key.decode())
    nodes = [FaultInjectionNode(links, directory / f"node-{n}", n, clock_shift_library) for n in links.nodes]
    for node in nodes:
        node.configure(keys, capacity, extra_settings)
    return nodes


def are_nodes_in_sync(nodes: list[FaultInjectionNode]) -> bool:
    """Return True if all nodes report that they are synced and have the same checksum over their replicated data."""
    statuses = [node.cluster_status() for node in nodes]
    return all(item.get("synced") for item in statuses) and len({s["digest"] for s in statuses}) == 1


def wait_for_convergence(nodes: list[FaultInjectionNode], timeout_s: float = 30.0) -> None:
    """Wait until all nodes have the same data."""
    if not wait_until(lambda: are_nodes_in_sync(nodes), timeout_s, 0.1):
        raise ServerFailed(f"the nodes do not agree: {[node.cluster_status() for node in nodes]}")
