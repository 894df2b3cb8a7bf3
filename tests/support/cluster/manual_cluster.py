"""An in-memory cluster in which tests can drop, record or modify every frame."""

from __future__ import annotations

from collections.abc import Callable

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame, decode_frame, encode_frame
from proxy.cluster.merge import encode_non_tombstone_record, encode_tombstone
from proxy.cluster.messages import FrameKind
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.versions.hlc import HybridClock
from tests.support.cluster.simulated_store import DESTINATIONS, MemoryStore
from tests.support.cluster.simulated_trunk import SimulatedQuotas

WALL = 1_700_000_000_000
FrameFilter = Callable[[int, int, ClusterFrame], bool]


def deliver_all(source: int, target: int, frame: ClusterFrame) -> bool:
    return True


class ManualCluster:
    """A set of cluster nodes that share one simulated clock."""

    def __init__(self, nodes: int = 2, **settings: object) -> None:
        self.now = 0
        self.numbers = list(range(1, nodes + 1))
        self.settings = settings
        self.stores: dict[int, MemoryStore] = {}
        self.clusters: dict[int, Cluster] = {}
        self.quotas: dict[int, SimulatedQuotas] = {}  # only for nodes with channel limits
        self.frames: list[tuple[int, int, ClusterFrame]] = []
        self.frame_filter: FrameFilter = deliver_all
        self.epochs = dict.fromkeys(self.numbers, 0)
        self.skew_ms = dict.fromkeys(self.numbers, 0)
        for number in self.numbers:
            self.boot(number)

    def boot(self, number: int, keep_tables: bool = False, seed: bool | None = None) -> Cluster:
        if not keep_tables:
            self.stores[number] = MemoryStore(1000)
        self.epochs[number] += 1
        peers = tuple(n for n in self.numbers if n != number)
        settings = ClusterProtocolSettings(
            node=number,
            peers=peers,
            is_seed_node=number == 1 if seed is None else seed,
            **{"tables": (1, 3), "tags": ("vip",), **self.settings},  # type: ignore[arg-type]
        )
        store = self.stores[number]
        quotas = self.quotas.get(number)
        self.clusters[number] = Cluster(settings, store, HybridClock(), self.epochs[number], False, quotas)
        return self.clusters[number]

    def leave(self, number: int, idle: bool = False) -> None:
        """Make a node send its BYE frames and remove it."""
        self.clusters[number].announce_shutdown(idle)
        for hop, _, data in self.clusters.pop(number).drain_outbox():
            self.deliver(number, hop, data)

    def run(self, ms: int, step_ms: int = 10) -> None:
        """Advance the clock by `ms`, ticking all nodes and delivering their frames."""
        end = self.now + ms
        while self.now < end:
            self.now += step_ms
            for number, cluster in list(self.clusters.items()):
                cluster.tick(self.now, self.wall(number))
                for hop, _, data in cluster.drain_outbox():
                    self.deliver(number, hop, data)

    def deliver(self, source: int, target: int, data: bytes) -> None:
        frame = decode_frame(data)
        if target in self.clusters and self.frame_filter(source, target, frame):
            self.frames.append((source, target, frame))
            self.clusters[target].on_frame(data, self.now, self.wall(target))

    def inject_frame(self, kind: FrameKind, source: int, target: int, body: bytes, sequence: int = 0) -> None:
        """Inject a frame into `target` as if `source` had sent it."""
        frame = ClusterFrame(kind, 1, source, target, self.epochs[source], sequence, body)
        self.clusters[target].on_frame(encode_frame(frame), self.now, self.wall(target))

    def wall(self, number: int) -> int:
        """Return a node's wall clock in milliseconds, including its skew."""
        return WALL + self.now + self.skew_ms[number]

    def put(self, number: int, key: bytes, payload: bytes | None = b"x", later: int = 0) -> int:
        """Commit a local change on a node and return its version."""
        version = (WALL + self.now + later) << 16
        body = (
            encode_non_tombstone_record(version, number, payload)
            if payload is not None
            else encode_tombstone(version, number)
        )
        self.stores[number].commit(DESTINATIONS, key, body, "edge")
        return version

    def has_record(self, number: int, key: bytes) -> bool:
        return (DESTINATIONS, key) in self.stores[number].records

    def sent(self, kind: FrameKind, source: int = 0) -> list[ClusterFrame]:
        return [f for s, _, f in self.frames if f.kind == kind and source in (0, s)]
