"""A clusterer process that a test drives step by step, and its configuration."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from proxy.cluster.frames import decode
from proxy.cluster.messages import FrameKind
from workers.clusterer import message_relays, saved_state
from workers.clusterer.nodes import configured_nodes
from workers.clusterer.operator_commands import ClusterCommandExecutor
from workers.clusterer.topology import ClusterTopology
from workers.runtime.internal_messages import InternalMessage
from workers.settings.sections import Config

WALL = 1_700_000_000_000
FURTHER = {"id": 2, "contents": ["limits"], "peers": {2: "tcp://127.0.0.2", 3: "tcp://127.0.0.3"}}


@pytest.fixture
def config(config: Config) -> Config:
    cluster = {
        "bind": "tcp://127.0.0.1",
        "insecure": True,
        "peers": {2: "tcp://127.0.0.2"},
        "provisioned": ["domain"],
        "seed": True,
        "max_clock_lead_seconds": 30,
        "tags": {"vip": "backup"},
        "further": [FURTHER],
    }
    kept = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate({**kept, "cluster": cluster})


class Clusterer:
    """Clusterer of node 7, which is in two clusters: both contain node 2, one also node 3."""

    def __init__(self, child: Any) -> None:
        self.child = child
        self.peers: list[set[int]] = []
        self.refused: list[str] = []
        self.bus: Any = SimpleNamespace(
            counters=Counter(),
            set_peers=lambda urls, keys: self.peers.append(set(urls)),
            drain_rejected_addresses=lambda: self.refused,
            drain_peers_rejecting_our_auth=list,
        )
        memory = saved_state.load_saved_state(child, WALL)
        self.topology = ClusterTopology(child, self.bus, memory, lambda: None)
        self.rows = message_relays.ProvisioningSyncRelay(self.topology)
        self.history_event_relay = message_relays.HistoryEventRelay(self.topology)
        self.activated: list[tuple[Any, str]] = []
        self.orders = ClusterCommandExecutor(
            self.topology, lambda *tag: self.activated.append(tag), lambda: None
        )
        self.topology.set_nodes(configured_nodes(child.config))
        self.orders.replay_saved_commands()

    def reach(self, *nodes: int, over: int = 0) -> None:
        for cluster in self.topology.clusters.values():
            for node, link in cluster.link_by_peer.items():
                link.next_hop_node_id = (over or node) if node in nodes else 0

    @property
    def nodes(self) -> dict[int, set[int]]:
        """Peer node IDs, by cluster."""
        return {
            number: set(cluster.link_by_peer) for number, cluster in self.topology.clusters.items()
        }

    def sent(self, kind: FrameKind) -> list[tuple[int, bytes]]:
        """Return the destination and body of each outgoing frame of this kind."""
        ready = [each for one in self.topology.clusters.values() for each in one.drain_outbox()]
        frames = [decode(data) for _, _, data in ready]
        return sorted(
            (frame.destination_node_id, frame.body) for frame in frames if frame.kind == kind
        )

    def order(self, name: str, **arguments: object) -> str:
        self.number = getattr(self, "number", 0) + 1
        order = {"number": self.number, "name": name, "arguments": arguments}
        self.orders.on_message(bytes((InternalMessage.CLUSTER_COMMAND,)) + orjson.dumps(order))
        return self.orders.results[str(self.number)]
