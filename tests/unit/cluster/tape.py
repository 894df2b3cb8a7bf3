"""Recordings of the frames one node sent to another, which future versions must still accept.

They are of the oldest supported release. Run `python -m tests.unit.cluster.tape` in its tree to record them
again. The first line of a recording holds the expected final state. Every other line holds a frame
kind and the frame, deflated and in Base64.
"""

from __future__ import annotations

import base64
import zlib
from pathlib import Path

from proxy.cluster.cluster import Cluster
from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE
from proxy.cluster.frames import FRAME_HEADER_BYTES, decode_frame
from proxy.cluster.merge import encode_non_tombstone_record, encode_tombstone
from proxy.cluster.messages import CHANGE_BATCH_HEADER_STRUCT, FrameKind
from proxy.cluster.settings import ClusterProtocolSettings, make_secret_fingerprint
from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG, WILDCARD_CONTACT
from proxy.versions.hlc import HybridClock
from tests.support.cluster.manual_cluster import WALL, ManualCluster
from tests.support.cluster.simulated_calls import next_record
from tests.support.cluster.simulated_store import CODECS, DESTINATIONS, DIALOGS, LOCATION, MemoryStore
from tests.unit.cluster.future_frames import future_variants

PROGRAM_DIRECTORY = Path(__file__).parent / "streams"
SECRET_FINGERPRINT = make_secret_fingerprint(b"a secret of the nodes", 1)
MAX_HEARTBEATS = 3  # how many identical heartbeats are recorded
RESPONSE_KINDS = (FrameKind.WELCOME, FrameKind.SNAPSHOT, FrameKind.SNAPSHOT_END)


class Recorder(ManualCluster):
    """A simulated cluster that records the frames node 1 sends to node 2."""

    def __init__(self) -> None:
        self.recorded: list[bytes] = []
        super().__init__(secret_fingerprint=SECRET_FINGERPRINT, tables=tuple(CODECS))

    def deliver(self, source: int, target: int, data: bytes) -> None:
        if source == 1:
            self.recorded.append(data)
        super().deliver(source, target, data)

    def commit(self, table: int, key: bytes, body: bytes) -> None:
        self.stores[1].commit(table, key, body, "edge")

    def phone(self, user: bytes, contact: bytes, flags: int = 0, flow: int = 0) -> None:
        binding = Binding(contact, b"" if flags else b"call-" + user, 0 if flags else 3)
        binding.replication_version, binding.origin_node, binding.flags = ((WALL + self.now) << 16, 1, flags)
        binding.expires_at = 1 if flags else WALL // 1000 + 3_600
        if flow:
            binding.instance, binding.reg_id = (b"<urn:uuid:00000000-0000-1000-8000-AABBCCDDEEFF>", flow)
        if not flags:
            binding.user_agent, binding.path, binding.q = (b"phone/1.0", b"<sip:edge.example.com;lr>", 500)
        self.commit(LOCATION, user + b"@example.com", encode_bindings([binding]))

    def call(self, key: bytes, choices: tuple[float, ...]) -> None:
        body = None
        for choice in choices:
            self.now += 1
            version = (WALL + self.now) << 16
            body = next_record(body, choice, version, 1, bytes([*key[:8], 0, 0, 0, 7, 1, 0, 0, 0]))
        assert body is not None
        self.commit(DIALOGS, key + b"\0from-tag", body)

    def work(self, name: bytes) -> None:
        """Commit a sample of every kind of record."""
        for number in range(6):
            self.phone(b"%b%d" % (name, number), b"sip:a@192.0.2.%d" % number, flow=number % 2)
        self.phone(name + b"0", b"sip:a@192.0.2.0", TOMBSTONE_FLAG)
        self.phone(name + b"2", WILDCARD_CONTACT, TOMBSTONE_FLAG)
        self.call(name + b"-rings", (0.0,))
        self.call(name + b"-is-up", (0.0, 0.0, 0.5))
        self.call(name + b"-is-over", (0.0, 0.0, 0.9))
        self.call(name + b"-is-sealed", (0.0, 0.9, 0.3))
        self.call(name + b"-is-forgotten", (0.0, 0.9, 0.3, 0.9))
        version = (WALL + self.now) << 16
        self.commit(DESTINATIONS, b"1 " + name, encode_non_tombstone_record(version, 1, b"up"))
        self.commit(DESTINATIONS, b"2 " + name, encode_tombstone(version, 1))


def record() -> tuple[list[bytes], str]:
    """Return the frames of a node with old and new changes, and its peer's final state."""
    pair = Recorder()
    pair.work(b"early..")
    pair.run(7_000)
    pair.work(b"late...")
    pair.run(1_000)
    cluster = pair.clusters[1]
    cluster.activate_sharing_tag("vip", pair.now, WALL + pair.now)
    cluster.profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"trunk\0alice", 4)
    pair.run(400)
    cluster.announce_shutdown()
    pair.run(20)
    assert (
        cluster.replication.checksums_of_records.root_digest
        == pair.clusters[2].replication.checksums_of_records.root_digest
    )
    return drop_surplus_heartbeats(pair.recorded), result(pair.clusters[2])


def drop_surplus_heartbeats(frames: list[bytes]) -> list[bytes]:
    """Return the frames without surplus heartbeats that differ only in their clocks."""
    remaining: list[bytes] = []
    same: dict[bytes, int] = {}
    for data in frames:
        if data[3] == FrameKind.HEARTBEAT:
            body = decode_frame(data).body[16:]  # skip the clock fields
            same[body] = same.get(body, 0) + 1
            if same[body] > MAX_HEARTBEATS:
                continue
        remaining.append(data)
    return remaining


def result(cluster: Cluster) -> str:
    """Return a node's state: root digest, record and tombstone counts, tag holder and epoch."""
    sums = cluster.replication.checksums_of_records
    tag = cluster.sharing_tags.get("vip")
    return (
        f"{sums.root_digest:016x} {sums.live_record_count} {sums.tombstone_record_count} "
        f"{tag.active_node} {tag.activation_epoch}"
    )


class Player:
    """A node whose peer is a recording; recorded responses are played when requested."""

    def __init__(self) -> None:
        settings = ClusterProtocolSettings(
            node=2, peers=(1,), tables=tuple(CODECS), tags=("vip",), secret_fingerprint=SECRET_FINGERPRINT
        )
        self.store = MemoryStore(1_000)
        self.cluster = Cluster(settings, self.store, HybridClock(), 1)
        self.now = 0
        self.request_ids: dict[int, bytes] = {}  # request ID by frame kind
        self.beat = b""
        self.counted = 0

    def play(self, frames: list[bytes]) -> int:
        """Play the frames and return how many were delivered."""
        for number, data in enumerate(frames):
            until = self.now + 10_000
            while not self.is_due(data):
                if self.now >= until:
                    return number
                self.pass_time()
            if data[3] == FrameKind.HEARTBEAT:
                self.beat = data
            elif data[3] == FrameKind.BYE:
                self.beat = b""
            self.cluster.on_frame(self.with_current_request_id(data), self.now, WALL + self.now)
            self.counted = max(
                self.counted,
                self.cluster.profile_and_rate_limit_counts.sum_over_all_nodes(
                    COUNT_KIND_DIALOG_PROFILE, b"trunk\0alice", self.now
                ),
            )
            self.pass_time()
        return len(frames)

    def pass_time(self) -> None:
        """Advance the simulation by 10 ms."""
        self.now += 10
        if self.beat and self.now % 250 == 0:
            self.cluster.on_frame(self.beat, self.now, WALL + self.now)
        self.cluster.tick(self.now, WALL + self.now)
        for _, _, data in self.cluster.drain_outbox():
            frame = decode_frame(data)
            if frame.kind in (FrameKind.HELLO, FrameKind.SNAPSHOT_REQUEST):
                self.request_ids[frame.kind] = frame.body[:8]

    def is_due(self, data: bytes) -> bool:
        """Return True if the node is in a state to accept the frame."""
        if data[3] == FrameKind.WELCOME:
            return FrameKind.HELLO in self.request_ids
        if data[3] in (FrameKind.SNAPSHOT, FrameKind.SNAPSHOT_END):
            return FrameKind.SNAPSHOT_REQUEST in self.request_ids
        return data[3] != FrameKind.DATA or self.cluster.link_by_peer[1].receiver.accepts_changes

    def with_current_request_id(self, data: bytes) -> bytes:
        """Return the frame with its request ID replaced by that of the current request."""
        if data[3] not in RESPONSE_KINDS:
            return data
        request_id = self.request_ids[FrameKind.HELLO if data[3] == FrameKind.WELCOME else FrameKind.SNAPSHOT_REQUEST]
        at = int.from_bytes(data[4:6], "little")
        body = request_id + data[at + CHANGE_BATCH_HEADER_STRUCT.size :]
        head = data[:36] + zlib.crc32(body).to_bytes(4, "little")
        extra_header = data[FRAME_HEADER_BYTES:at]
        return head + zlib.crc32(head).to_bytes(4, "little") + extra_header + body


def load(name: str) -> tuple[list[bytes], str]:
    """Return the frames of a recording and the expected final state."""
    first, *lines = (PROGRAM_DIRECTORY / name).read_text(encoding="ascii").splitlines()
    frames = [zlib.decompress(base64.b64decode(line.split()[1])) for line in lines]
    return frames, first


def save(name: str, frames: list[bytes], final_state: str) -> None:
    """Write a recording to its file."""
    lines = [final_state]
    for data in frames:
        is_known = data[3] in FrameKind.__members__.values()
        kind = FrameKind(data[3]).name if is_known else str(data[3])
        lines.append(f"{kind} {base64.b64encode(zlib.compress(data, 9)).decode()}")
    (PROGRAM_DIRECTORY / name).write_text("\n".join(lines) + "\n", encoding="ascii")


if __name__ == "__main__":
    PROGRAM_DIRECTORY.mkdir(exist_ok=True)
    stream, outcome = record()
    save("version-1.txt", stream, outcome)
    save("later-minor.txt", [each for data in stream for each in future_variants(data)], outcome)
