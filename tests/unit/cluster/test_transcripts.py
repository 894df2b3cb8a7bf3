"""Golden transcripts of the frames that nodes exchange, stored in transcripts.txt.

A transcript has a title, a node count and steps. Each step is a line of commands followed by its
outcome: every frame with its time in milliseconds and its direction, marked (lost) if dropped; the
number of heartbeats per node; and any change in the status that nodes report. The counters come
last.

`.venv/bin/pytest tests/unit/cluster/test_transcripts.py --rewrite` regenerates the file. Review the
diff to decide whether it is correct.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from textwrap import fill

import pytest

from proxy.cluster.cluster import Cluster
from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE
from proxy.cluster.frames import decode_frame
from proxy.cluster.messages import FrameKind
from proxy.cluster.peer_status import describe_peer_status
from tests.support.cluster.frame_text import describe_frame, format_quotas
from tests.support.cluster.manual_cluster import WALL, ManualCluster
from tests.support.cluster.simulated_store import DESTINATIONS
from tests.support.cluster.simulated_trunk import SimulatedQuotas
from tests.support.recorded import recorded, sections

TRANSCRIPTS = Path(__file__).parent / "transcripts.txt"
SECTIONS = sections(TRANSCRIPTS)
WIDTH = 120
SYNCED_MS = 7_000


class TranscriptCluster(ManualCluster):
    """A cluster that runs the commands of a transcript and records the frames sent.

    As in the clusterer, a node runs when a frame arrives or a timer is due.
    """

    def __init__(self, nodes: int, *, synced: int = 0, quotas: int = 0, **settings: int) -> None:
        # (sender, text) -> (time, target)
        self.sent_frames: dict[tuple[int, str], list[tuple[int, int]]] = {}
        self.losses: Counter[str] = Counter()
        self.heartbeats: Counter[int] = Counter()
        self.started_at = 0
        self.states: dict[str, str] = {}
        self.next_iteration_at: dict[int, int] = {}  # time of each node's next iteration
        self.due: dict[int, int] = {}  # time of each node's next timer
        super().__init__(nodes, secret_fingerprint=b"of one secret...", **settings)
        if quotas:
            self.quotas = {number: SimulatedQuotas() for number in self.numbers}
            for number in self.numbers:
                self.boot(number)
        self.next_iteration_at, self.due = (dict.fromkeys(self.numbers, 0) for _ in range(2))
        if synced:
            self.run_line(f"run {SYNCED_MS}")
            for cluster in self.clusters.values():
                cluster.outbox.counters.clear()

    def run(self, ms: int, step_ms: int = 0) -> None:
        end = self.now + ms
        while (at := min(self.next_iteration_at[number] for number in self.clusters)) <= end:
            self.now = max(at, self.now)
            for number in [cluster for cluster in self.clusters if self.next_iteration_at[cluster] <= self.now]:
                self.run_node(number, self.clusters[number])
        self.now = end

    def run_node(self, number: int, cluster: Cluster) -> None:
        if self.now >= self.due[number]:
            cluster.outbox.counters["turns"] += 1
            self.due[number] = max(cluster.tick(self.now, self.wall(number)), self.now + 1)
        self.next_iteration_at[number] = self.due[number]
        for hop, _, data in cluster.drain_outbox():
            self.deliver(number, hop, data)

    def deliver(self, source: int, target: int, data: bytes) -> None:
        frame = decode_frame(data)
        names = (FrameKind(frame.kind).name, f"{source}>{target}", f"{source}>", "all")
        lost = next((name for name in names if self.losses[name]), "")
        if frame.kind == FrameKind.HEARTBEAT:
            self.heartbeats[source] += 1
        else:
            text = describe_frame(frame) + " (lost)" * bool(lost)
            self.sent_frames.setdefault((source, text), []).append((self.now - self.started_at, target))
        if lost:
            self.losses[lost] -= 1
        elif target in self.clusters:
            self.clusters[target].on_frame(data, self.now, self.wall(target))
            self.next_iteration_at[target] = self.now + 1
            expected = max(self.clusters[target].next_deadline(), self.now + 1)
            self.due[target] = min(self.due.get(target, 0), expected)

    def run_line(self, line: str) -> str:
        """Run one line of commands and return its outcome as text."""
        self.started_at = self.now
        for command in line.split("; "):
            verb, *arguments = command.split()
            if verb != "run":
                self.next_iteration_at, self.due = (dict.fromkeys(self.numbers, self.now) for _ in range(2))
            COMMANDS[verb](self, *(int(argument) if argument.isdigit() else argument for argument in arguments))
        items = []
        for (source, text), when in self.sent_frames.items():
            targets = dict.fromkeys(str(target) for _, target in when)
            many = f" ({len(when)} until {when[-1][0]})" if len(when) > len(targets) else ""
            items.append(f"{when[0][0]} {source}>{''.join(targets)} {text}{many}")
        if self.heartbeats:
            items.append("beats " + " ".join(str(self.heartbeats[number]) for number in self.numbers))
        self.sent_frames.clear()
        self.heartbeats.clear()
        return "; ".join([*items, *self.status_changes()])

    def status_changes(self) -> list[str]:
        """Return the status entries that changed since the last step."""
        now, changes = {}, dict[str, list[str]]()
        for number, cluster in self.clusters.items():
            now[f"{number}"] = cluster.anti_entropy.describe_sync_state()
            now[f"{number} of vip"] = f"held by {cluster.sharing_tags.get('vip').active_node or 'nobody'}"
            now[f"{number} of calls"] = str(
                cluster.profile_and_rate_limit_counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"trunk", self.now)
            )
            if number in self.quotas:
                now[f"{number} of places"] = format_quotas(self.quotas[number].quota_by_gateway)
            for link in cluster.link_by_peer.values():
                beat = cluster.membership.peers[link.peer_node_id].last_heartbeat
                serves = f", serves {beat.pending_snapshot_count}" if beat and beat.pending_snapshot_count else ""
                now[f"{number} of {link.peer_node_id}"] = describe_peer_status(cluster, link, self.now) + serves
        for node, text in now.items():
            if self.states.get(node, INITIAL_STATUS.get(node[2:])) != text:
                changes.setdefault(text, []).append(node)
        self.states = now
        return [f"{', '.join(node)}: {text}" for text, node in changes.items()]


INITIAL_STATUS = {"of vip": "held by nobody", "of calls": "0"}


def put(cluster: TranscriptCluster, node: int, key: str, many: int = 1, size: int = 1, later: int = 0) -> None:
    for number in range(many):
        cluster.put(node, b"%b%d" % (key.encode(), number), bytes(size), later)


COMMANDS: dict[str, Callable[..., object]] = {
    "run": TranscriptCluster.run,
    "put": put,
    "lose": lambda nodes, what, times=10**9: nodes.losses.update({what: times}),
    "heal": lambda nodes: nodes.losses.clear(),
    "start": lambda nodes, node, how="": nodes.boot(node, how == "kept"),
    "kill": lambda nodes, node: nodes.clusters.pop(node),
    "leave": lambda nodes, node, how="": nodes.leave(node, how == "idle"),
    "activate": lambda nodes, node: nodes.clusters[node].activate_sharing_tag("vip", nodes.now, nodes.wall(node)),
    "deactivate": lambda nodes, node: nodes.clusters[node].deactivate_sharing_tag("vip", nodes.now, nodes.wall(node)),
    "count": lambda nodes, node, count: nodes.clusters[node].profile_and_rate_limit_counts.set_local_count(
        COUNT_KIND_DIALOG_PROFILE, b"trunk", count
    ),
    "enable": lambda nodes, node, on: nodes.clusters[node].set_enabled(on > 0),
    "table": lambda nodes, node, on: nodes.clusters[node].set_table_replication(DESTINATIONS, on > 0, nodes.now),
    "peers": lambda nodes, node, *peers: nodes.clusters[node].set_peers(peers, {}),
    "compare": lambda nodes, node: nodes.clusters[node].resync_now(nodes.now),
    "forget": lambda nodes, node, key: nodes.stores[node].commit(DESTINATIONS, key.encode(), None, ""),
    "clock": lambda nodes, node, ms: nodes.skew_ms.update({node: ms}),
    "ring": lambda nodes, node, size: setattr(nodes.stores[node], "ring", size),
    "call": lambda nodes, node, name, times=1: [nodes.quotas[node].call(name.encode()) for _ in range(times)],
}


def play_transcript(nodes: str, *lines: str) -> str:
    """Run a transcript's commands and return the transcript that results."""
    settings = (part.partition("=") for part in nodes.split()[1:])
    transcript = TranscriptCluster(int(nodes.split()[0]), **{name: int(value or 1) for name, _, value in settings})
    out = [nodes]
    for line in lines:
        if not line.startswith("  "):
            out += [line, fill(transcript.run_line(line), WIDTH, initial_indent="  ", subsequent_indent="  ")]
    for number, cluster in sorted(transcript.clusters.items()):
        counted = sorted((+cluster.outbox.counters).items())
        ago = transcript.wall(number) - cluster.replication.fully_replicated_until_ms
        settled = f"settled {ago} ms ago" if ago < WALL else "nothing settled"
        items = [f"{name} {count}" for name, count in counted] + [settled]
        out.append(f"  {number}: " + " ".join(items))
    return "\n".join(filter(str.strip, out))


@pytest.mark.parametrize(("title", "text"), SECTIONS, ids=[title for title, _ in SECTIONS])
def test_frame_exchange_matches_the_transcript(title, text, request):
    now = play_transcript(*text.split("\n"))
    assert now == recorded(request, TRANSCRIPTS, title, text, now)
