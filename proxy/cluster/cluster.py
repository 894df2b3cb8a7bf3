"""The cluster protocol of one node, without I/O (R14): frames and time in, frames out.

It uses no sockets, clocks or tables directly. The caller's loop must:

1. Call `Cluster.step` for each received frame.
2. Call `Cluster.tick`.
3. Send the frames that `Cluster.ready` returns.
4. Wait for a frame, an entry in the change ring, or the time that `Cluster.tick` returned.

`now` is the monotonic clock and `wall` the wall clock, both in milliseconds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from proxy.cluster.anti_entropy import AntiEntropy
from proxy.cluster.counts import Counts
from proxy.cluster.frames import Frame, decode
from proxy.cluster.link import Link, LinkEvent, LinkState
from proxy.cluster.membership import Membership
from proxy.cluster.messages import Beat, CountsTold, FrameKind
from proxy.cluster.quotas import Places, Sharing
from proxy.cluster.replication import Replication
from proxy.cluster.settings import Settings
from proxy.cluster.store import ReplicatedTables
from proxy.cluster.tags import Tags
from proxy.cluster.wire import Wire
from proxy.errors import BadFrame
from proxy.limits import bounds
from proxy.versions.hlc import HybridClock

Handler = Callable[[Link, Frame, int, int], None]
SWEEP_MS = 1_000
# heartbeat fields from this index on describe the node's state
AT_SYNCED = Beat._fields.index("synced")
LOOK_MS = 50  # interval for checking links and snapshots while there is activity
# The most common frames, which trigger no link check. The heartbeat handler schedules one if
# needed.
EVERYDAY = (FrameKind.DATA, FrameKind.ACK, FrameKind.BEAT)


class Cluster:
    """One node's state and protocol logic for one cluster."""

    def __init__(
        self,
        settings: Settings,
        store: ReplicatedTables,
        clock: HybridClock,
        epoch: int,
        synced: bool = False,
        places: Places | None = None,
    ) -> None:
        pace = settings.pace
        self.settings = settings
        self.wire = Wire(settings, epoch)
        self.membership = Membership(
            settings.node, settings.peers, pace.silence, settings.rerouting
        )
        self.links = {p: Link(p, pace, settings.window) for p in sorted(settings.peers)}
        self.tags = Tags(settings.node, settings.tags, settings.max_lead_ms)
        self.counts = Counts(pace.counts_expire)
        self.replication = Replication(
            settings, store, clock, self.wire, self.membership, self.links
        )
        self.comparison = AntiEntropy(
            settings, self.replication, self.wire, self.membership, self.links, synced
        )
        self.sharing = Sharing(settings, self.wire, self.links, places)
        self.replication.has_places = places is not None
        self.enabled = True
        self.is_calm = False  # at the last check, only heartbeats were due
        self._beats = 0
        self._counts_told = 0
        self._look_at = self._beat_at = -1
        # Heartbeat interval while idle. At least four heartbeats fit into the failure timeout.
        self._resting_ms = max(pace.beat, min(3 * pace.beat // 2, pace.silence // 4))
        self._patience_ms = 0  # extra delay of the next heartbeat, to coincide with a peer's
        self._counts_at = self._refresh_at = self._sweep_at = -1
        self._handlers: dict[int, Handler] = {
            FrameKind.HELLO: self.replication.on_hello,
            FrameKind.WELCOME: self.replication.on_welcome,
            FrameKind.DATA: self.replication.on_data,
            FrameKind.ACK: self.replication.on_ack,
            FrameKind.SYNC_ASK: self.comparison.on_ask,
            FrameKind.SYNC_LATER: self.comparison.on_later,
            FrameKind.SNAPSHOT: self.comparison.on_snapshot,
            FrameKind.SNAPSHOT_END: self.comparison.on_snapshot_end,
            FrameKind.SYNC_ACK: self.comparison.on_sync_ack,
            FrameKind.BEAT: self._on_beat,
            FrameKind.COUNTS: self._on_counts,
            FrameKind.BYE: self._on_bye,
            FrameKind.PLACES: self.sharing.on_places,
            FrameKind.ALLOT: self.sharing.on_allot,
        }

    def let_answer(self, kind: FrameKind, handler: Handler) -> None:
        """Register a handler for the frames of one kind."""
        self._handlers[kind] = handler

    # -- frames in, frames out ---------------------------------------------------------------------

    def step(self, data: bytes, now: int, wall: int) -> None:
        """Process one frame from the cluster bus. An invalid frame is counted and ignored."""
        try:
            frame = decode(data)
            self._route(frame, now, wall)
        except BadFrame as bad:
            self.wire.tallies["bad_frames"] += 1
            self.wire.note("bad frame", str(bad))

    def _route(self, frame: Frame, now: int, wall: int) -> None:
        link = self.links.get(frame.sender)
        if frame.cluster != self.settings.cluster or link is None:
            raise BadFrame(f"a frame of node {frame.sender} in cluster {frame.cluster}")
        if frame.destination != self.settings.node:
            self._relay(frame, now)
            return
        handler = self._handlers.get(frame.kind)
        if handler is None:
            self.wire.tallies["unknown_frames"] += 1
        elif not self._is_current(link, frame):
            self.wire.tallies["stale_frames"] += 1
        elif self.enabled or frame.kind == FrameKind.BEAT:
            link.unanswered = 0
            if frame.kind not in EVERYDAY:
                self._look_at = -1
            handler(link, frame, now, wall)

    def _relay(self, frame: Frame, now: int) -> None:
        """Relay a frame between two other nodes, over at most one hop."""
        known = frame.destination in self.links and frame.kind not in (
            FrameKind.BEAT,
            FrameKind.BYE,
        )
        if not known or frame.hops or not self.settings.rerouting:
            raise BadFrame(f"a frame for node {frame.destination}")
        if self.enabled and self.membership.is_mutual(frame.destination, now):
            self.wire.relay(frame)

    def _is_current(self, link: Link, frame: Frame) -> bool:
        """Return False if the frame is from an earlier epoch (process run) of the peer.

        A frame with a higher epoch resets the link, because the peer has restarted.
        """
        if frame.epoch < link.following.epoch:
            return False
        if frame.epoch > link.following.epoch:
            self._begin_anew(link, frame.epoch)
        return True

    def _begin_anew(self, link: Link, epoch: int) -> None:
        following = link.following
        following.epoch = epoch
        following.position = 0
        following.ask_at = 0
        following.quarantine = 0
        following.handle(LinkEvent.REBORN)
        link.sending.stop()
        link.owes_ack = link.gap = False
        self.comparison.drop(link.peer)
        self.sharing.forget(link.peer)
        self._counts_at = self._refresh_at = -1  # the peer has lost the counts sent earlier

    def ready(self) -> list[tuple[int, int, bytes]]:
        """Return and clear the outgoing frames, as (next hop, channel, frame) tuples."""
        for link in self.links.values():
            self.replication.acknowledge(link)
        self.comparison.acknowledge()
        outbox, self.wire.outbox = self.wire.outbox, []
        return outbox

    def events(self) -> list[tuple[str, str]]:
        """Return and clear the pending log events."""
        events, self.wire.events = self.wire.events, []
        return events

    # -- timers ------------------------------------------------------------------------------------

    def tick(self, now: int, wall: int) -> int:
        """Run the timers that are due and return the latest time to call this method again."""
        looks = now >= self._look_at
        if looks:
            for link in self.links.values():
                self._watch(link, now, wall)
            self.replication.choose_tables(now)
        more = self.replication.pump(now, wall)
        if looks:
            gives = self.enabled and self.comparison.tick(now)
            self._look_at = now if gives else self._next_look(now)
            more |= gives
        if now >= self._beat_at:
            self._beat(now, wall)
        if now >= self._counts_at:
            self._tell_counts(now)
        if now >= self.sharing.due:
            self.sharing.tick(now)
        return now if more else self.due()

    def _next_look(self, now: int) -> int:
        """Return the time of the next link and snapshot check, unless a frame triggers one."""
        self.is_calm = self._has_nothing_to_do()
        if not self.is_calm:
            return now + LOOK_MS
        silences = [p.heard_at + self.membership.silence_ms for p in self.membership.peers.values()]
        wanted = [at for at in silences if at > now]
        wanted += [link.following.compare_at for link in self.links.values() if link.next_hop]
        return max(now + LOOK_MS, min(wanted, default=now + SWEEP_MS))

    def _has_nothing_to_do(self) -> bool:
        """Return True if only heartbeats need to be sent until the next event."""
        return (
            self.comparison.is_calm
            and self.replication.is_drained
            and not self.sharing.own
            and all(link.is_calm for link in self.links.values())
        )

    def due(self) -> int:
        """Return the next timer deadline, or -1 if changes can be sent now.

        Call it after `step`. A local change can require an earlier wake-up.
        """
        if self.replication.may_send():
            return -1
        # quotas are processed together with counts
        return min(self._look_at, self._beat_at, self._counts_at)

    def _watch(self, link: Link, now: int, wall: int) -> None:
        """Update a link's next hop, and handle the peer going up or down."""
        takes_part = self.enabled and self.membership.is_enabled(link.peer)
        hop = self.membership.next_hop(link.peer, now) if takes_part else 0
        if hop != link.next_hop:
            self.wire.note("next hop", f"node {link.peer} is reached via {hop or 'no route'}")
            link.waits_since = now
        link.next_hop = hop
        following = link.following
        if hop and following.state == LinkState.DOWN:
            following.handle(LinkEvent.UP)
            following.ask_at = link.unanswered = 0
            self._counts_at = self._refresh_at = -1  # the peer has not received our counts
            self.wire.note("node up", f"node {link.peer}")
        elif not hop and following.state != LinkState.DOWN:
            following.handle(LinkEvent.LOST)
            link.sending.stop()
            self.comparison.drop(link.peer)
            self.wire.note("node down", f"node {link.peer}")
        if hop:
            self.replication.greet(link, now, wall)
            self.replication.remind(link, now)

    # -- heartbeats --------------------------------------------------------------------------------

    def _beat(self, now: int, wall: int) -> None:
        beat_ms = self._resting_ms if self.is_calm else self.settings.pace.beat
        self._beat_at = now + beat_ms + self._patience_ms
        self._patience_ms = 0
        self._beats += 1
        beat = Beat(
            wall,
            self.replication.stable_ms,
            self.replication.digests.root,
            self.replication.backlog.head,
            self.comparison.baseline,
            self.settings.seed,
            self.comparison.load(now),
            self.enabled,
            self.membership.neighbours(now),
            tuple(self.tags.told()),
        )
        self.wire.beat(tuple(self.links), self._beats, beat.encode())

    def _on_beat(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        beat = Beat.decode(frame.body)
        before = self.membership.peers[link.peer].beat
        if before is None or beat[AT_SYNCED:] != before[AT_SYNCED:]:
            self._look_at = -1
        if not self.membership.hears(link.peer, now):
            # the peer may not have noticed the outage, so its state can be unchanged
            self._look_at = -1
            self._beat_at = now  # confirm two-way connectivity at once
        elif self.is_calm and self._beat_at - now < self._resting_ms - self.settings.pace.beat // 2:
            # align our heartbeats with the peer's to save a wake-up
            self._beat_at = self._counts_at = now
            self._patience_ms = self.settings.pace.beat // 8
        self.membership.hear(link.peer, frame.epoch, beat, now, wall)
        if self.enabled:
            self.comparison.verified(link, beat.root, now)
        if self.is_calm and self._look_at > now:
            self._look_at = self._next_look(now)  # restart the failure timeout
        lead_ms = self.membership.lead_ms(link.peer, self.settings.max_lead_ms)
        for name, epoch, holder in beat.tags:
            if self.tags.hear(name, epoch, holder, wall, lead_ms):
                text = f"{name} is held by {holder or 'no node'} since {epoch}"
                self.wire.note("sharing tag changed", text)

    def _on_bye(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        self.membership.forget(link.peer)
        self.counts.drop(link.peer)
        if frame.body[:1] == b"\1":
            self.sharing.stopped(link.peer)

    def leave(self, idle: bool = False) -> None:
        """Send BYE at shutdown, so that peers need not wait for the heartbeat timeout.

        `idle` means that no worker is left that could route a call to a gateway.
        """
        self.wire.leave(tuple(self.links), bytes((idle,)))

    # -- tags, counts, administration --------------------------------------------------------------

    def activate(self, name: str, now: int, wall: int) -> int:
        """Make this node active for a sharing tag (clusterer_shtag_set_active)."""
        epoch = self.tags.activate(name, wall)
        self._tell_tags(now, f"{name} is active here since {epoch}")
        return epoch

    def step_down(self, name: str, now: int, wall: int) -> int:
        """Make this node backup for a sharing tag and return the tag's epoch."""
        epoch = self.tags.step_down(name, wall)
        self._tell_tags(now, f"{name} is backup here since {epoch}")
        return epoch

    def _tell_tags(self, now: int, text: str) -> None:
        self.wire.note("sharing tag changed", text)
        self._beat_at = now  # announce it at the next tick

    def _tell_counts(self, now: int) -> None:
        pace = self.settings.pace
        self._counts_at = now + pace.counts
        if self.is_calm and not self.counts.own:
            self._counts_at = max(self._counts_at, self._beat_at)  # send both in one wake-up
        if now >= self._sweep_at:
            self._sweep_at = now + SWEEP_MS
            self.counts.sweep(now)
        if now >= self._refresh_at:
            self._refresh_at = now + pace.counts_refresh
            told = self.counts.all_own()
        else:
            told = self.counts.changed()
        self._counts_told += 1
        for start in range(0, len(told), bounds.COUNTS_PER_FRAME):
            body = CountsTold(tuple(told[start : start + bounds.COUNTS_PER_FRAME])).encode()
            for link in self.links.values():
                self.wire.send(link, FrameKind.COUNTS, self._counts_told, body)

    def _on_counts(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        told = CountsTold.decode(frame.body)
        refused = self.counts.hear(link.peer, frame.epoch, frame.sequence, list(told.counts), now)
        if refused:
            self.wire.tallies["counts_refused"] += refused

    def set_peers(self, peers: tuple[int, ...], priorities: dict[int, int]) -> None:
        """Replace the list of cluster peers (clusterer_reload, clusterer_remove_node)."""
        for peer in [each for each in self.links if each not in peers]:
            self.comparison.drop(peer)
            self.counts.drop(peer)
            del self.links[peer]
            self.wire.note("node removed", f"node {peer}")
        self.membership.set_peers(peers, priorities)
        for peer in peers:
            if peer not in self.links:
                self.links[peer] = Link(peer, self.settings.pace, self.settings.window)
        self._look_at = self._beat_at = -1

    def compare_now(self, now: int) -> bool:
        """Resynchronize with all reachable peers (ul_cluster_sync); return False if none."""
        reached = False
        for link in self.links.values():
            if link.following.takes_changes:
                link.following.handle(LinkEvent.MISSED)
                link.following.compare_at = now
                reached = True
        self._look_at = -1
        return reached

    def set_enabled(self, enabled: bool) -> None:
        """Enable or disable this node's participation in the cluster (clusterer_set_status)."""
        self.enabled = enabled
        self._look_at = self._beat_at = -1

    def set_seed(self, seed: bool) -> None:
        """Set whether this node is a seed, because its database row can change at runtime."""
        self.settings = self.comparison.settings = replace(self.settings, seed=seed)

    def set_capability(self, table: int, enabled: bool, now: int) -> None:
        """Enable or disable replication of a table, both ways (clusterer_set_cap_status)."""
        disabled = self.replication.disabled
        if enabled and table in disabled:
            disabled.discard(table)
            # changes were omitted, so the peers must resynchronize too
            self.replication.backlog.skip()
            self.replication.compare(now)
        elif not enabled:
            disabled.add(table)
