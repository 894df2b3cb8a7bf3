"""Run the matrix of features and layouts (loadtests/reliability/layouts) on simulated nodes.

python -m tests.simulation.nodes.layouts
python -m tests.simulation.nodes.layouts --layouts sites --scenarios park --faults "power cut" --trace
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from loadtests.reliability.layouts.definitions import Layout, build_policy, merge_settings
from loadtests.reliability.layouts.deployment import Deployment, Sleep
from loadtests.reliability.layouts.matrix import Matrix, add_options, count_users, select_layout
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.ledger import setup
from loadtests.reliability.ledger.agent import Address
from proxy.cluster.frames import decode_frame
from proxy.cluster.messages import FrameKind
from tests.simulation.nodes.__main__ import TMPFS_DIR
from tests.simulation.nodes.network import LATENCY_S
from tests.support.cluster.simulated_machine import Machine
from tests.support.cluster.simulated_node import (
    CLUSTER_LATENCY_S,
    CLUSTERER,
    NOTIFIER,
    STORAGE,
    TIMEKEEPER,
    SimulatedNode,
    to_sockaddr,
)
from workers.storage.setup import create_tables

_CAPACITY: Final = 2_048
_SETTINGS: Final = {
    "auth": {"cache": _CAPACITY, "nonces": 16_384},
    "push": {"url": "http://127.0.0.1/push"},
    "workers": {"udp": 2},
}


class SimulatedDeployment(Deployment):
    """The nodes of a layout in this process. A shared database is simulated with SQLite."""

    def __init__(self, layout: Layout, directory: Path, machine: Machine, seed: int, user_count: int) -> None:
        machine.reset(seed)
        super().__init__(layout, directory, machine.scheduler, seed)
        self.machine = machine
        self._is_site_link_up = True
        self.replication_lag_s = 0.0  # a busy clusterer sends changed records later than its other frames
        database_url = f"sqlite:///{directory}/sipherd.db"
        self.nodes = {number: self._create_node(number, database_url) for number in layout.nodes}
        machine.node = self.nodes[1]
        if layout.has_shared_database:
            create_tables(database_url)
            setup.add_users(database_url, user_count)

    def _create_node(self, number: int, database_url: str) -> SimulatedNode:
        layout, home = self.layout, self.directory / str(number)
        settings = merge_settings(layout.build_settings(number, home, database_url), _SETTINGS)
        if cluster := settings.get("cluster"):
            del cluster["key_file"], cluster["peer_keys"], cluster["provisioned"]
            cluster["insecure"] = True
        node = SimulatedNode(number, home, self, settings, build_policy(layout))
        node.helpers = [TIMEKEEPER, NOTIFIER, *[CLUSTERER] * bool(cluster), *[STORAGE] * layout.has_shared_database]
        node.idle_s = 0.5  # NAT keepalives are skipped after a longer pause
        node.connect_s = 0.7
        return node

    def transmit(self, party: Party, host: str, data: bytes) -> None:
        place = next(party.places) if self.layout.is_anycast else self.layout.sip_ips.index(host)
        self._send_to_node(self.serving[place], party.address, data)

    def _send_to_node(self, number: int, source: Address, data: bytes) -> None:
        self.trace(f"{source[0]}:{source[1]} > node {number}", data)
        self.scheduler.call_later(LATENCY_S, self.nodes[number].receive_datagram, to_sockaddr(source), data)

    def send_from_node(self, node: SimulatedNode, data: bytes, address: Address) -> None:
        """Deliver a node's datagram to a party, to the other site or to the node itself."""
        host = self.layout.sip_ip_of(node.number)
        if not node.has_address:
            return
        if address[0] == host:
            self._send_to_node(node.number, address, data)
        elif address[0] in self.layout.sip_ips:
            if self._is_site_link_up:
                self._send_to_node(self.serving[self.layout.sip_ips.index(address[0])], (host, 5060), data)
        else:
            self.trace(f"node {node.number} > {address[0]}:{address[1]}", data)
            if party := self.parties.get(address):
                self.scheduler.call_later(LATENCY_S, party.receive_from, host, data)

    def send_frame(self, sender: SimulatedNode, peer: int, frame: bytes) -> None:
        """Deliver a cluster frame."""
        if self._is_site_link_up or self.layout.place_of(peer) == self.layout.place_of(sender.number):
            lag_s = self.replication_lag_s and self.replication_lag_s * (decode_frame(frame).kind == FrameKind.DATA)
            self.scheduler.call_later(CLUSTER_LATENCY_S + lag_s, self.nodes[peer].receive_frame, frame)

    def start(self, node: int) -> None:
        self.nodes[node].start()

    async def stop(self, node: int) -> None:
        self.nodes[node].stop()
        await Sleep(0.5)

    def power_off(self, node: int) -> None:
        self.nodes[node].kill()

    def is_serving(self, node: int) -> bool:
        tables, clusters = self.nodes[node].tables, self.nodes[node].config.cluster.cluster_ids
        return tables is not None and (not tables.cluster_state or all(map(tables.cluster_state.is_synced, clusters)))

    def set_address(self, node: int, has_address: bool) -> None:
        self.nodes[node].set_destination_address(has_address)

    def set_site_link(self, is_up: bool) -> None:
        self._is_site_link_up = is_up

    def was_pushed(self, token: str) -> bool:
        return any(token.encode() in request for node in self.nodes.values() for request in node.http_requests)

    def count_dialogs(self, node: int) -> int:
        return self.nodes[node].count_dialogs()

    def list_errors(self) -> list[str]:
        return [f"node {number}: {error}" for number, node in self.nodes.items() for error in node.errors]


@contextmanager
def simulate_layout(
    layout: Layout, machine: Machine, seed: int, user_count: int = 100
) -> Iterator[SimulatedDeployment]:
    """Yield the nodes of a layout, which have yet to be started."""
    with (
        tempfile.TemporaryDirectory(dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None) as directory,
        machine.installed(_CAPACITY),
    ):
        deployment = SimulatedDeployment(layout, Path(directory), machine, seed, user_count)
        yield deployment
        for node in deployment.nodes.values():
            node.kill()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_options(parser)
    options, machine, problems, cases = parser.parse_args(), Machine(), [], 0
    gc.disable()
    for name in options.layouts:
        layout = select_layout(name, options)
        with simulate_layout(layout, machine, options.seed, count_users(layout, options)) as deployment:
            matrix = Matrix(deployment, options)
            deployment.spawn(matrix.run())
            while not matrix.is_done:
                machine.scheduler.run_until(machine.scheduler.now + 1)
            problems.extend(matrix.list_problems())
            cases += len(matrix.cases)
    print(*problems, json.dumps({"cases": cases, "problems": len(problems)}), sep="\n")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
