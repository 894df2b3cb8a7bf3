"""Anti-entropy: request snapshots from peers, serve them, and track the sync state.

A node receives at most one snapshot at a time and sends at most one.

A node has a *baseline* (a complete copy of the data at some point) if any of these is true:

- It received a complete snapshot from a node with a baseline.
- It is a seed, and no node with a baseline was reachable for 5 s (`Pace.seed_wait`, OpenSIPS'
  seed_fallback_interval).
- It is the only node, or an operator told it to start alone.
- It restarted with the tables that it had when it was stopped.

A node is *synced* if it has a baseline and is up to date with every reachable node. A partial
snapshot never counts as complete, and a seed does not declare itself synced while it is receiving
one.

A node without a baseline chooses as its donor the node with a baseline that has the fewest
snapshots to serve. Ties are broken by the joining node's ID, which spreads the load when several
nodes join.
"""

from __future__ import annotations

from proxy.cluster.frames import Frame, decode_records
from proxy.cluster.link import Link, LinkEvent, LinkState
from proxy.cluster.membership import Membership
from proxy.cluster.messages import (
    SNAPSHOT_HEAD,
    FrameKind,
    SnapshotEnd,
    SyncAck,
    SyncAsk,
    question_of,
    unpack,
)
from proxy.cluster.replication import Replication
from proxy.cluster.settings import Settings
from proxy.cluster.sync import Pull, Serving, choose_donor
from proxy.cluster.wire import Wire


class AntiEntropy:
    """Snapshot exchange with the peers of one cluster, as both receiver and donor."""

    def __init__(
        self,
        settings: Settings,
        replication: Replication,
        wire: Wire,
        membership: Membership,
        links: dict[int, Link],
        synced: bool,
    ) -> None:
        self.settings = settings
        self.replication = replication
        self.wire = wire
        self.membership = membership
        self.links = links
        self.baseline = synced  # True once this node has had a complete copy
        self.reason = "" if synced else "just started"
        self.pull: Pull | None = None
        self.serving: Serving | None = None
        # peer that got SYNC_LATER -> time until which it counts as load
        self.waiting: dict[int, int] = {}
        self._asked: tuple[int, SyncAsk] | None = None  # the peer to serve next, and its request
        self._taken = (0, 0)  # donor and request ID of the last complete snapshot
        # summary of the last snapshot received: node, records, new, at
        self.last: dict[str, int] = {}
        self.started_at = -1
        self._questions = 0
        self._later: dict[int, int] = {}  # donor -> earliest time to ask it again

    # -- sync state --------------------------------------------------------------------------------

    def is_synced(self) -> bool:
        """Return True if this node has a baseline and is up to date with all reachable peers."""
        return self.baseline and not self.lacking()

    def lacking(self) -> list[int]:
        """Return the responsive peers from which this node may be missing changes."""
        return [
            peer
            for peer, link in self.links.items()
            if not link.is_mute
            and (
                link.following.state in (LinkState.GREETING, LinkState.CATCHING_UP)
                or (link.following.state == LinkState.FOLLOWING and link.following.quarantine)
            )
        ]

    @property
    def is_waited_for(self) -> bool:
        """True while a snapshot is being sent or received, so that a peer waits for this node."""
        return self.pull is not None or self.serving is not None

    @property
    def is_calm(self) -> bool:
        """True if this node has a baseline and no snapshot is running or requested."""
        return self.baseline and self._asked is None and not self.is_waited_for

    def why(self) -> str:
        """Return a sentence for operators that explains why this node is or is not synced."""
        if self.pull is not None and not self.baseline:
            return f"a snapshot of node {self.pull.donor} is coming: {self.pull.count} records"
        lacking = self.lacking()
        troubles = "".join(f"; {t}" for t in (self.links[p].trouble for p in lacking) if t)
        if not self.baseline:
            return f"not synced: {self.reason}{troubles}"
        if lacking:
            nodes = ", ".join(str(peer) for peer in lacking)
            return f"comparing with node {nodes}{troubles}"
        return f"synced: {self.reason}" if self.reason else "synced"

    def declare(self, reason: str) -> None:
        """Accept the local data as the baseline and log `reason`.

        Used after a complete snapshot, for a seed without a donor, and on an operator's command.
        """
        self.baseline = True
        self.reason = reason
        self.wire.note("synced", reason)

    def _consider_seeding(self, now: int) -> None:
        if self.baseline or self.pull is not None:
            return
        if not self.links:
            self.declare("the only node")
        elif self._synced_peers():
            if not self._later:  # otherwise keep the reason why the last attempt failed
                self.reason = "waiting for a donor"
        elif not self.settings.seed:
            self.reason = "no node is synced, and this one is not a seed"
        elif now - self.started_at >= self.settings.pace.seed_wait:
            self.declare("a seed, and no node was synced")
        else:
            self.reason = "a seed, waiting for a donor"

    def _synced_peers(self) -> set[int]:
        found = set()
        for peer, link in self.links.items():
            beat = self.membership.peers[peer].beat
            if beat is not None and beat.synced and link.following.takes_changes:
                found.add(peer)
        return found

    # -- receiving snapshots -----------------------------------------------------------------------

    def tick(self, now: int) -> bool:
        """Send, retry or time out snapshot requests, and continue serving a snapshot.

        Return True if more snapshot data can be sent immediately.
        """
        if self.started_at < 0:
            self.started_at = now
        self._watch_pull(now)
        self._consider_seeding(now)
        if self.pull is None and self.replication.is_scanned:
            self._ask(now)
        return self._serve(now)

    def _watch_pull(self, now: int) -> None:
        pull = self.pull
        if pull is None:
            return
        if now - pull.progress_at >= self.settings.pace.sync_silence:
            self._give_up(now, "it timed out")
        elif not pull.answered and now - pull.asked_at >= 2 * self.settings.pace.resend:
            self._send_question(pull, now)

    def _give_up(self, now: int, why: str) -> None:
        assert self.pull is not None
        donor = self.pull.donor
        self._hinder(f"the snapshot of node {donor} was aborted: {why}")
        self.wire.tallies["snapshots_failed"] += 1
        self._later[donor] = now + self.settings.pace.hello
        self.pull = None

    def _hinder(self, reason: str) -> None:
        """Record why this node has no baseline. If it has one, keep the existing reason."""
        if not self.baseline:
            self.reason = reason

    def _ask(self, now: int) -> None:
        needy = [
            peer
            for peer, link in self.links.items()
            if link.following.takes_changes and now >= link.following.compare_at
        ]
        synced = {peer for peer in self._synced_peers() if now >= self._later.get(peer, 0)}
        needy = [peer for peer in needy if now >= self._later.get(peer, 0)]
        load = {}
        for peer in self.links:
            beat = self.membership.peers[peer].beat
            load[peer] = beat.serving if beat is not None else 0
        donor = choose_donor(self.settings.node, needy, synced, load, self.baseline)
        if not donor:
            return
        beat = self.membership.peers[donor].beat
        donor_synced = beat is not None and beat.synced
        self._questions += 1
        question = now << 16 | self._questions & 0xFFFF
        self.links[donor].following.has_missed = False
        self.pull = Pull(donor, question, donor_synced, now, now)
        self._send_question(self.pull, now)

    def _send_question(self, pull: Pull, now: int) -> None:
        pull.asked_at = now
        ask = SyncAsk(pull.question, self.replication.digests.sums)
        link = self.links[pull.donor]
        link.unanswered += 1
        self.wire.send(link, FrameKind.SYNC_ASK, 0, ask.encode())

    def on_later(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle SYNC_LATER: the donor is busy, so request the snapshot again later."""
        if self._pull_of(link, question_of(frame.body)) is None:
            return
        pace = self.settings.pace
        # Add a per-node delay so that deferred nodes do not all retry at the same time.
        self._later[link.peer] = now + pace.hello + 97 * self.settings.node % pace.hello
        self._hinder(f"node {link.peer} is busy with another snapshot")
        self.pull = None

    def on_snapshot(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle a SNAPSHOT frame: apply the donor's records if the frame is in order."""
        (question,) = unpack(SNAPSHOT_HEAD, frame.body, 0)
        records = decode_records(frame.body, SNAPSHOT_HEAD.size)
        self.replication.check(records)
        pull = self._pull_of(link, question)
        if pull is None:
            return
        in_order = frame.sequence == pull.expected
        if in_order:
            done = self.replication.apply(link, records, wall)
            if done <= 0:
                link.following.handle(LinkEvent.MISSED)
                self._give_up(now, link.trouble)
                link.following.compare_at = now + self.settings.pace.repair_soon
                return
            pull.news += done - 1
            pull.take(frame.sequence, records, now)
        pull.owes_ack = True
        pull.gap |= frame.sequence > pull.expected

    def _pull_of(self, link: Link, question: int) -> Pull | None:
        pull = self.pull
        is_meant = pull is not None and (pull.donor, pull.question) == (link.peer, question)
        return pull if is_meant else None

    def acknowledge(self) -> None:
        """Send one SYNC_ACK for all snapshot frames received in this loop iteration."""
        pull = self.pull
        if pull is not None and pull.owes_ack:
            gap, pull.owes_ack, pull.gap = pull.gap, False, False
            self._acknowledge(self.links[pull.donor], pull.question, pull.expected, gap)

    def _acknowledge(self, link: Link, question: int, expected: int, gap: bool = False) -> None:
        ack = SyncAck(question, gap)
        self.wire.send(link, FrameKind.SYNC_ACK, expected, ack.encode())

    def on_snapshot_end(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle SNAPSHOT_END: verify the count and digest, then finish or abort the snapshot."""
        end = SnapshotEnd.decode(frame.body)
        pull = self._pull_of(link, end.question)
        if pull is None:
            if self._taken == (link.peer, end.question):  # our final SYNC_ACK was lost
                self._acknowledge(link, end.question, frame.sequence)
            return
        if not pull.is_whole(frame.sequence, end):
            self._give_up(now, "its record count or digest does not match the received data")
        else:
            self._acknowledge(link, end.question, frame.sequence)
            self._finish(link, pull, now)

    def _finish(self, link: Link, pull: Pull, now: int) -> None:
        self.pull = None
        self._taken = (pull.donor, pull.question)
        # a change missed during the snapshot may not have been included in it
        if not link.following.has_missed:
            link.trouble = ""
            link.following.quarantine = 0
            link.following.handle(LinkEvent.COMPARED)
            link.following.compare_at = now + self.settings.pace.repair
        link.owes_ack = True
        self.last = {"node": pull.donor, "records": pull.count, "new": pull.news, "at": now}
        self.wire.tallies["snapshots"] += 1
        self.wire.tallies["repaired"] += pull.news
        if pull.donor_synced and not self.baseline:
            self.declare(f"by a snapshot of node {pull.donor}, {pull.count} records")

    def verified(self, link: Link, root: int, now: int) -> None:
        """Compare the root digest in a peer's heartbeat with the local one.

        If they are equal, nothing is missing, so the next comparison is postponed.
        """
        if self.replication.is_scanned and root == self.replication.digests.root:
            link.verified_at = now
            if link.following.quarantine:
                link.following.quarantine = 0
                link.trouble = ""
            if link.following.state == LinkState.FOLLOWING:
                link.following.compare_at = now + self.settings.pace.repair

    # -- serving snapshots -------------------------------------------------------------------------

    def on_ask(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle SYNC_ASK: queue the snapshot for the next iteration, or send SYNC_LATER."""
        ask = SyncAsk.decode(frame.body)
        serving = self.serving
        if serving is not None and serving.peer == link.peer:
            if serving.question == ask.question:
                self._send_again(link, serving)
                return
            if ask.question > serving.question:
                self.serving = None  # the peer abandoned its previous request
        busy = self._asked is not None and self._asked[0] != link.peer
        if self.serving is not None or busy or not self.replication.is_scanned:
            self.waiting[link.peer] = now + 2 * self.settings.pace.hello
            body = SNAPSHOT_HEAD.pack(ask.question)
            self.wire.send(link, FrameKind.SYNC_LATER, 0, body)
            return
        self.waiting.pop(link.peer, None)
        self._asked = (link.peer, ask)

    def _begin_serving(self, now: int) -> None:
        """Start the requested snapshot once the digests include all local changes."""
        if self._asked is None or not self.replication.is_drained:
            return
        peer, ask = self._asked
        self._asked = None
        wanted = self.replication.digests.differing(ask.sums)
        self.serving = Serving(peer, ask.question, wanted, self.replication.disabled, now)

    def on_sync_ack(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle SYNC_ACK: release the acknowledged frames and retransmit after a gap."""
        ack = SyncAck.decode(frame.body)
        serving = self.serving
        if serving is None or serving.peer != link.peer or serving.question != ack.question:
            return
        serving.acknowledge(frame.sequence, now)
        if ack.gap and now - serving.sent_again_at >= self.settings.pace.resend // 4:
            serving.sent_again_at = now
            self._send_again(link, serving)
        elif serving.is_over and frame.sequence >= serving.number and not ack.gap:
            serving.acknowledged_end = serving.end_sent

    def _serve(self, now: int) -> bool:
        self._begin_serving(now)
        serving = self.serving
        if serving is None:
            return False
        link = self.links[serving.peer]
        if not link.next_hop or now - serving.progress_at >= self.settings.pace.sync_silence:
            self.serving = None
            return False
        frames = serving.fill(self.replication.store, self.settings.snapshot_window)
        is_searching = serving.end is None and not serving.under_way
        if is_searching and now - serving.progress_at >= self.settings.pace.sync_silence // 5:
            frames.append(serving.cut())  # so that a long scan does not time out on either side
        for number, body in frames:
            self.wire.send(link, FrameKind.SNAPSHOT, number, body)
            serving.sent_again_at = now
        if serving.is_over and not serving.end_sent:
            self._send_end(link, serving)
            serving.end_sent = True
            serving.sent_again_at = now
        if serving.acknowledged_end:
            self.serving = None
        elif now - serving.sent_again_at >= self.settings.pace.resend:
            serving.sent_again_at = now
            self._send_again(link, serving)
        return serving.end is None and len(serving.under_way) < self.settings.snapshot_window

    def _send_again(self, link: Link, serving: Serving) -> None:
        for number, body in serving.under_way:
            self.wire.send(link, FrameKind.SNAPSHOT, number, body)
        if serving.is_over:
            self._send_end(link, serving)

    def _send_end(self, link: Link, serving: Serving) -> None:
        assert serving.end is not None
        self.wire.send(link, FrameKind.SNAPSHOT_END, serving.number, serving.end.encode())

    def load(self, now: int) -> int:
        """Return the number of snapshots that this node is serving or has deferred.

        Joining nodes choose the donor with the lowest value.
        """
        waiting = sum(until > now for until in self.waiting.values())
        return waiting + (self.serving is not None)

    def drop(self, peer: int) -> None:
        """Abort any snapshot exchange with a peer that has restarted or is gone."""
        if self.serving is not None and self.serving.peer == peer:
            self.serving = None
        if self._asked is not None and self._asked[0] == peer:
            self._asked = None
        if self.pull is not None and self.pull.donor == peer:
            self.pull = None
            self._hinder(f"node {peer} went down while sending its snapshot")
