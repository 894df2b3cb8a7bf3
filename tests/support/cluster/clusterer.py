"""A clusterer process that a test drives step by step, and its configuration."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from proxy.cluster.frames import decode_frame
from proxy.cluster.messages import FrameKind
from workers.clusterer import message_relays, saved_state
from workers.clusterer.nodes import configured_nodes
from workers.clusterer.operator_commands import ClusterCommandExecutor
from workers.clusterer.topology import ClusterTopology
from workers.runtime.internal_messages import InternalMessage
from workers.settings.sections import Config

WALL = 1_700_000_000_000
SECOND_CLUSTER = {"id": 2, "seed": False, "contents": ["limits"], "peers": {2: "tcp://127.0.0.2", 3: "tcp://127.0.0.3"}}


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
        "further": [SECOND_CLUSTER],
    }
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate({**sections, "dialog": {"sharing_tag": ""}, "cluster": cluster})


class Clusterer:
    """Clusterer of node 7, which is in two clusters: both contain node 2, one also node 3."""

    def __init__(self, context: Any) -> None:
        self.context = context
        self.peers: list[set[int]] = []
        self.rejected_addresses: list[str] = []
        self.bus: Any = SimpleNamespace(
            traffic_counters=Counter(),
            set_peers=lambda urls, keys: self.peers.append(set(urls)),
            pop_rejected_client_addresses=lambda: self.rejected_addresses,
            pop_peers_that_rejected_our_auth=list,
        )
        state = saved_state.load_clusterer_state_file(context, WALL)
        self.topology = ClusterTopology(context, self.bus, state, lambda: None)
        self.provisioning_relay = message_relays.DatabaseSyncRelay(self.topology)
        self.history_event_relay = message_relays.HistoryEventForwarder(self.topology)
        self.activated: list[tuple[Any, str]] = []
        self.commands = ClusterCommandExecutor(self.topology, lambda *tag: self.activated.append(tag), lambda: None)
        self.topology.set_nodes(configured_nodes(context.config))
        self.commands.replay_saved_commands()

    def set_reachable(self, *nodes: int, next_hop: int = 0) -> None:
        for cluster in self.topology.clusters.values():
            for node, link in cluster.link_by_peer.items():
                link.next_hop_node_id = (next_hop or node) if node in nodes else 0

    @property
    def nodes(self) -> dict[int, set[int]]:
        """Peer node IDs, by cluster."""
        return {number: set(cluster.link_by_peer) for number, cluster in self.topology.clusters.items()}

    def sent(self, kind: FrameKind) -> list[tuple[int, bytes]]:
        """Return the destination and body of each outgoing frame of this kind."""
        outgoing = [item for cluster in self.topology.clusters.values() for item in cluster.drain_outbox()]
        frames = [decode_frame(data) for _, _, data in outgoing]
        return sorted((frame.destination_node_id, frame.body) for frame in frames if frame.kind == kind)

    def run_command(self, name: str, **arguments: object) -> str:
        self.number = getattr(self, "number", 0) + 1
        command = {"number": self.number, "name": name, "arguments": arguments}
        self.commands.on_message(bytes((InternalMessage.CLUSTER_COMMAND,)) + orjson.dumps(command))
        return self.commands.error_by_command_id[str(self.number)]
