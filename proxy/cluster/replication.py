"""Change replication: send local changes to the peers and apply theirs to the local tables.

Every peer gets the same batches of current records, each at its own rate. When the change ring
later reports a change that came from a peer, its fingerprint is already known, so it is never
forwarded.
"""

from __future__ import annotations

from collections import deque
from zlib import crc32

from proxy.cluster.backlog import Backlog, Note
from proxy.cluster.change_encoder import Batch, ChangeEncoder
from proxy.cluster.digests import Digests
from proxy.cluster.frames import Frame, Record, decode_records, encode_records
from proxy.cluster.link import REFUSED_MS, Link, LinkEvent, LinkState
from proxy.cluster.membership import Membership
from proxy.cluster.messages import DATA_HEAD, Ack, FrameKind, Hello, Welcome, unpack
from proxy.cluster.settings import Settings
from proxy.cluster.store import LOST, Horizon, ReplicatedTables
from proxy.cluster.wire import Wire
from proxy.errors import BadFrame, LockTimeout, RestMissing, TableFull
from proxy.limits import bounds
from proxy.versions.hlc import HybridClock
from proxy.versions.record_codec import RecordCodec

TAKEN_AT_ONCE = 4_096
SCANNED_AT_ONCE = 1_024
MARKS = 4_096
INCOMPLETE = -1  # result of `Replication.apply` for a delta record whose static part is missing
# Cython compiles these to C constants.
BATCH_RECORDS = bounds.BATCH_RECORDS
BATCH_BYTES = bounds.BATCH_BYTES


class Replication:
    """Sender and receiver of one cluster's change streams on this node."""

    def __init__(
        self,
        settings: Settings,
        store: ReplicatedTables,
        clock: HybridClock,
        wire: Wire,
        membership: Membership,
        links: dict[int, Link],
    ) -> None:
        self.settings = settings
        self.store = store
        self.clock = clock
        self.wire = wire
        self.membership = membership
        self.links = links
        self.digests = Digests()
        self.backlog = Backlog(settings.backlog)
        self.disabled: set[int] = set()  # tables disabled by an operator
        self.hidden: set[int] = set()  # optional tables that a reachable node does not support
        self.crowded = False  # if True, tombstones are dropped as soon as every node has them
        self.scanning = 0  # next scan cursor, or -1 when the scan is complete
        self.is_drained = False  # True if the digests include every local change
        self.stable_ms = 0
        # (backlog position, wall clock time)
        self._marks: deque[tuple[int, int]] = deque(maxlen=MARKS)
        self.telling = ChangeEncoder(self.digests, store.forms, self.disabled)
        self._batches: dict[tuple[int, bool], Batch] = {}
        self.has_places = False  # takes part in gateway channel quotas
        self._greetings = 0

    # -- local changes -----------------------------------------------------------------------------

    @property
    def is_scanned(self) -> bool:
        """True once the digests cover all local records."""
        return self.scanning < 0

    def pump(self, now: int, wall: int) -> bool:
        """Read the local changes and send them; return True if more work is ready now."""
        if self.scanning >= 0:
            self._scan()
        self._batches.clear()
        more = self._take(now)
        self.is_drained = not more and self.is_scanned
        self._mark(wall)
        for link in self.links.values():
            more |= self._send(link, now)
        return more or self.scanning >= 0

    def _scan(self) -> None:
        """Add the next batch of local records to the digests, at startup or after lost changes."""
        records, cursor = self.store.scan(self.scanning, SCANNED_AT_ONCE)
        self.digests.learn(self.store.forms, records)
        self.scanning = cursor if cursor else -1

    def choose_tables(self, now: int) -> None:
        """Exclude from replication the optional tables that a reachable node does not support."""
        known = [link.later for link in self.links.values() if link.next_hop]
        hidden = {
            table
            for table in self.settings.later
            if any(later is not None and table not in later for later in known)
        }
        if hidden == self.hidden:
            return
        self.hidden = hidden
        self.store.hide(hidden)
        self._read_anew()
        self.compare(now)

    def compare(self, now: int) -> None:
        """Schedule an immediate digest comparison with every peer."""
        for link in self.links.values():
            link.following.handle(LinkEvent.MISSED)
            link.following.compare_at = now

    def _read_anew(self) -> None:
        self.digests.clear()
        self.scanning = 0
        self.backlog.skip()

    def _take(self, now: int) -> bool:
        telling = self.telling
        telling.begin(self.backlog.head)
        taken = self.store.take(TAKEN_AT_ONCE, now, telling)
        if taken == LOST:
            self.wire.note("changes lost", "the change ring was overrun: comparing everything")
            self.wire.tallies["overruns"] += 1
            self._read_anew()
            telling.begin(self.backlog.head)
            return True
        if telling.count:
            self.backlog.extend(telling.end(), telling.count)
        return taken >= TAKEN_AT_ONCE

    def _send(self, link: Link, now: int) -> bool:
        """Send the batches that a peer's window allows; return True if more are ready to send."""
        sending = link.sending
        if sending.overdue(now) and link.next_hop:
            sending.rewind(sending.acked, now)
            self.wire.tallies["resends"] += 1
        frames = 0
        while link.next_hop and sending.may_send(self.backlog.head):
            if sending.sent < self.backlog.tail:
                self._skip_ahead(link, now)
                return True
            if frames == 8:
                return True  # yield to the bus and the other peers
            upto, body, body_sum, _, _ = self._batch(sending.sent, sending.whole)
            self.wire.send(link, FrameKind.DATA, upto, body, body_sum)
            sending.note_sent(upto, now)
            frames += 1
        return False

    def may_send(self) -> bool:
        """Return True if any peer has unsent changes and room in its send window."""
        head = self.backlog.head
        return any(link.next_hop and link.sending.may_send(head) for link in self.links.values())

    def _skip_ahead(self, link: Link, now: int) -> None:
        """Restart a peer's change stream at the current position with an unsolicited WELCOME.

        A peer that was behind must then resynchronize.
        """
        link.sending.begin(self.backlog.head, now)
        self.wire.send(link, FrameKind.WELCOME, 0, Welcome(0, self.backlog.head, False).encode())
        self.wire.tallies["skips"] += 1

    def _batch(self, after: int, may_be_brief: bool) -> Batch:
        """Return the changes after position `after` as a DATA batch.

        A first transmission to a synced peer may use delta records. A retransmission always uses
        full records.
        """
        batch = self._batches.get((after, may_be_brief))
        if batch is None:
            batch = self.telling.batches.get(after) if may_be_brief else None
            if batch is None:
                batch = self._again(after, may_be_brief)
            self._batches[after, may_be_brief] = batch
            self.wire.tallies["records"] += batch[3]
            self.wire.tallies["briefs"] += batch[4]
        return batch

    def _again(self, after: int, up_to_now: bool) -> Batch:
        """Build a batch of full records from the backlog.

        A record that changed several times appears once, in its current state.
        """
        limit = BATCH_RECORDS
        if up_to_now and after < self.telling.start:
            limit = min(limit, self.telling.start - after)  # this iteration's batches start there
        records: dict[Note, bytes] = {}
        upto = after
        size = 0
        for note in self.backlog.since(after, limit):
            upto += 1
            table, key = note
            body = None if note in records or table in self.disabled else self.store.fetch(*note)
            if body is not None:
                records[note] = body
                size += len(key) + len(body)
                if size >= BATCH_BYTES:
                    break
        told = [(table, key, body) for (table, key), body in records.items()]
        data = encode_records(DATA_HEAD.pack(after), told)
        return upto, data, crc32(data), len(told), 0

    def _mark(self, wall: int) -> None:
        """Advance `stable_ms`, the time up to which every peer has the local changes."""
        # ACKs do not cover the changes of a disabled table
        if not self.is_drained or self.disabled:
            return
        head = self.backlog.head
        if not self._marks or self._marks[-1][0] < head:
            self._marks.append((head, wall))
        links = self.links.values()
        if not all(link.sending.started and link.sending.whole for link in links):
            return
        least = min((link.sending.acked for link in links), default=head)
        if least >= head:
            self.stable_ms = max(self.stable_ms, wall)
            return
        while len(self._marks) > 1 and self._marks[1][0] <= least:
            self._marks.popleft()
        if self._marks[0][0] <= least:
            self.stable_ms = max(self.stable_ms, self._marks[0][1])

    # -- handshake ---------------------------------------------------------------------------------

    def greet(self, link: Link, now: int, wall: int) -> None:
        """Send or retransmit HELLO to subscribe to a peer's changes."""
        following = link.following
        if following.state != LinkState.GREETING or now < following.ask_at:
            return
        if not following.ask_at:  # otherwise keep the ID, because the response may be in flight
            self._greetings += 1
            following.greeting = self._greetings
        link.unanswered += 1
        following.ask_at = now + self.settings.pace.hello
        epoch = following.epoch if following.complete else 0
        tables, mark = tuple(sorted(self.settings.tables)), self.settings.mark
        where = (following.greeting, epoch, following.position, wall)
        later = self.settings.later
        hello = Hello(*where, tables, mark, has_places=self.has_places, later=later)
        self.wire.send(link, FrameKind.HELLO, 0, hello.encode())

    def remind(self, link: Link, now: int) -> None:
        """Send an unsolicited WELCOME periodically until the peer confirms that it is synced.

        A peer that sends no HELLO has not noticed that this node briefly lost or reset the link. If
        no changes follow, nothing else would reveal that the WELCOME or its ACK was lost.
        """
        sending = link.sending
        if sending.started and (sending.whole or sending.acked < self.backlog.head):
            return
        since = sending.progress_at if sending.started else link.waits_since
        if now - since >= 2 * self.settings.pace.hello:
            link.waits_since = now
            self._skip_ahead(link, now)
            self.wire.tallies["reminders"] += 1

    def on_hello(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle HELLO: resume the change stream at the peer's position, or start it afresh."""
        hello = Hello.decode(frame.body)
        link.waits_since = now
        link.knows_dids, link.has_places = hello.knows_dids, hello.has_places
        link.later = hello.later
        self.choose_tables(now)
        link.trouble = self._objection(hello)
        if link.trouble:
            self._refuse(link, now)
            return
        backlog = self.backlog
        resumed = hello.epoch == self.wire.epoch and backlog.tail <= hello.position <= backlog.head
        start = hello.position if resumed else backlog.head
        link.sending.begin(start, now)
        welcome = Welcome(hello.greeting, start, resumed)
        self.wire.send(link, FrameKind.WELCOME, 0, welcome.encode())

    def _objection(self, hello: Hello) -> str:
        """Return why a HELLO's sender cannot replicate with this node, or "" if it can."""
        tables = tuple(sorted(self.settings.tables))
        if hello.tables != tables:
            return f"it keeps the tables {hello.tables} and we {tables}"
        if hello.mark and self.settings.mark not in (b"", hello.mark):
            return "its [node] secret differs from ours"
        return ""

    def _refuse(self, link: Link, now: int) -> None:
        """Reject a HELLO by sending no WELCOME. The peer does the same, so both stay unsynced."""
        self.wire.tallies["hellos_refused"] += 1
        link.sending.stop()
        if now - link.refused_at >= REFUSED_MS:
            link.refused_at = now
            self.wire.note("node rejected", f"node {link.peer}: {link.trouble}")

    def on_welcome(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle WELCOME: set the position at which the peer's changes start."""
        welcome = Welcome.decode(frame.body)
        following = link.following
        if welcome.greeting == 0:
            if following.takes_changes and welcome.position > following.position:
                following.position = welcome.position
                following.compare_at = now
                following.handle(LinkEvent.MISSED)
                self.wire.tallies["skipped"] += 1
            elif following.takes_changes and welcome.position == following.position:
                link.owes_ack = True  # nothing is missing
            return
        if following.state != LinkState.GREETING or welcome.greeting != following.greeting:
            return
        if welcome.resumed and following.complete:
            following.compare_at = now + self.settings.pace.repair_soon
            following.handle(LinkEvent.RESUMED)
        else:
            following.position = welcome.position
            following.compare_at = now
            following.handle(LinkEvent.FRESH)
        link.owes_ack = True

    # -- changes from peers ------------------------------------------------------------------------

    def on_data(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle DATA: apply the batch if it is next in order, and acknowledge after the commit."""
        (after,) = unpack(DATA_HEAD, frame.body, 0)
        records = decode_records(frame.body, DATA_HEAD.size)
        self.check(records)
        following = link.following
        if not following.takes_changes:
            return
        verdict = following.judge(after, frame.sequence)
        done = self.apply(link, records, wall) if verdict > 0 else 0
        if verdict < 0 or done == INCOMPLETE:
            link.gap = True
            self.wire.tallies["gaps" if verdict < 0 else "incomplete"] += 1
        elif verdict > 0:
            if not done:
                if following.quarantine:
                    return  # no ACK, so the peer retransmits it
                following.handle(LinkEvent.MISSED)
                following.compare_at = now + self.settings.pace.repair_soon
            following.position = frame.sequence
        link.owes_ack = True

    def check(self, records: list[Record]) -> None:
        """Validate all records before any is applied; raise `BadFrame` if one is malformed."""
        forms = self.store.forms
        for table, key, body in records:
            form = forms.get(table)
            if form is None or not form.names(key) or not form.sound(body):
                raise BadFrame(f"a corrupt record of table {table}")

    def apply(self, link: Link, records: list[Record], wall: int) -> int:
        """Merge a peer's records into the tables; return 1 plus the number that changed data.

        Return 0 if a record could not be applied, or `INCOMPLETE` if a delta record is needed in
        full.
        """
        forms = self.store.forms
        for table, _, body in records:
            form = forms[table]
            newest = form.newest(body)
            if not self.clock.observe(newest, wall) and not self._may_lead(link, newest, wall):
                self._quarantine(link, newest, wall)
                return 0
        if link.following.quarantine:
            link.following.quarantine = 0
            link.trouble = ""
        if self.hidden:
            records = [record for record in records if record[0] not in self.hidden]
        horizon = self.horizon(wall)
        self.store.warm(records)
        self.digests.expect(records)
        outcome = 1
        news = 0
        for table, key, body in records:
            if table in self.disabled:
                continue
            try:
                stored = self.store.apply(table, key, body, horizon)
            except (TableFull, LockTimeout) as reason:
                self.wire.tallies["refused"] += 1
                link.trouble = str(reason)
                outcome = 0
                break
            except RestMissing:
                outcome = INCOMPLETE
                break
            if stored is not None:
                news += 1
                self._learn(forms[table], table, key, self.store.was, stored)
        if outcome != 1:
            return outcome
        self.wire.tallies["applied"] += len(records)
        return 1 + news

    def _learn(
        self, form: RecordCodec, table: int, key: bytes, old: bytes | None, new: bytes
    ) -> None:
        """Update the digests after merging a peer's record, and queue any unsent local change.

        The local change must be queued here, because its change ring entry will later match the
        digests and be skipped.
        """
        if form.mixed and old is not None:
            form.look(old)
            if not self.digests.knows(table, key, form.live, form.dead):
                self.backlog.add(table, key)
        form.look(new)
        self.digests.note(table, key, form.live, form.dead)

    def _may_lead(self, link: Link, version: int, wall: int) -> bool:
        """Return True if a future version is acceptable because the peer's clock was corrected."""
        most = self.settings.max_lead_ms
        if link.next_hop == link.peer:  # otherwise its heartbeats do not reach this node
            most = self.membership.lead_ms(link.peer, most)
        return (version >> 16) <= wall + most

    def _quarantine(self, link: Link, version: int, wall: int) -> None:
        lead = (version >> 16) - wall
        if not link.following.quarantine:
            text = f"node {link.peer} sends versions {lead} ms ahead of our clock"
            self.wire.note("clock leads", text)
        link.following.quarantine = version
        link.trouble = f"its versions lead our clock by {lead} ms"
        self.wire.tallies["clock_leads"] += 1

    def on_ack(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle ACK: advance the send window, or rewind if the peer reports a gap."""
        ack = Ack.decode(frame.body)
        sending = link.sending
        position = frame.sequence
        if ack.epoch != self.wire.epoch or not sending.started or position > self.backlog.head:
            return
        credit = min(ack.credit, self.settings.window)
        if not ack.gap:
            sending.acknowledge(position, credit, ack.whole, now)
        elif position >= self.backlog.tail:
            sending.whole = False  # send no delta records until it is synced again
            sending.rewind(position, now)
        else:
            self._skip_ahead(link, now)

    def acknowledge(self, link: Link) -> None:
        """Send one ACK for all frames received from a peer in this loop iteration."""
        if not link.owes_ack:
            return
        following = link.following
        whole = following.state == LinkState.FOLLOWING and not link.gap and not self.disabled
        ack = Ack(following.epoch, self.settings.window, link.gap, whole)
        self.wire.send(link, FrameKind.ACK, following.position, ack.encode())
        link.owes_ack = link.gap = False

    # -- expiry of records and tombstones ----------------------------------------------------------

    def horizon(self, wall: int) -> Horizon:
        """Return the cutoffs before which records and tombstones count as expired."""
        grace = max((self.grace_s(peer) for peer in self.links), default=0)
        return Horizon(self.settings.node, wall // 1000, grace, self.tombstones_before(wall))

    def grace_s(self, origin: int) -> int:
        """Return how long a replica is kept after expiry, because its origin's clock may lag."""
        offset = self.membership.worst_offset_ms(origin)
        return self.settings.pace.grace_s + (2 * offset + 999) // 1000

    def tombstones_before(self, wall: int) -> int:
        """Return the version below which tombstones can be dropped.

        Either everything that they could delete has expired anyway, or every node has confirmed
        that all nodes have them and any frame then in flight has long since arrived.
        """
        pace = self.settings.pace
        lead = self.settings.max_lead_ms
        moments = [0]
        if pace.longest_life_s:
            moments.append(wall - 1000 * (pace.longest_life_s + pace.grace_s) - 2 * lead)
        settled = self.settled_before() >> 16
        least_s = 0 if self.crowded else pace.tombstone_least_s
        moments.append(min(settled, wall - 1000 * least_s))
        return max(moments) << 16

    def settled_before(self) -> int:
        """Return the version below which all changes have reached every node.

        The value includes a margin for clock skew. Ended dialogs with a lower version can be
        dropped, because no node can still send an older state.
        """
        stable = self.stable_ms
        for peer in self.membership.peers.values():
            stable = min(stable, peer.beat.stable_ms if peer.beat is not None else 0)
        return max(stable - self.settings.max_lead_ms, 0) << 16
