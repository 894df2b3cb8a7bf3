"""The invariants of every simulated cluster.

    I1   after all faults have ended, all nodes have the same data
    I2   a removed record never reappears on any node
    I3   an accepted record stays until it expires, is replaced, or its only node is lost
    I4   on one edge node a higher CSeq has a higher version, and no version is issued twice
    I5   a replica is not dropped before it has expired on its owner's clock
    I6   every stored state was written by some node; merging is order-independent
    I7   a node that acknowledges a peer's changes up to a position has them
    I8   a node that acknowledges a complete snapshot has everything that the donor had
    I9   cluster-wide counts are the sum of the nodes' counts
    I10  at most one node is active per epoch of a sharing tag, and epochs never decrease
    I11  the backlog and the frames in flight stay within their limits
    I12  workers never wait for replication
    I13  frames from an older incarnation are never acted on
    I14  a carrier's call limit is never exceeded, and all its channels are usable in the end

The checks use only the tables and the acknowledged writes, never protocol internals.
"""

from __future__ import annotations

from proxy.cluster.sharing_tags import SharingTagState
from tests.simulation.node import EPOCH_WALL_MS, Node
from tests.simulation.parts import Part, Rank, State, parts_of
from tests.support.cluster.simulated_trunk import LIMITS

StateByPart = dict[Part, State]
GRACE_S = 5
LOWEST_RANK: Rank = ()  # lower than every other rank


class Violation(AssertionError):
    """A violated invariant. The message starts with its number."""


class Invariants:
    """Records all writes and acknowledgements of one run and checks the invariants."""

    def __init__(self, nodes: dict[int, Node]) -> None:
        self.nodes = nodes
        self.now = 0
        self.issued: dict[Part, dict[Rank, list[State]]] = {}
        self.issuers: dict[tuple[Part, Rank], int] = {}
        self.true_expiry: dict[tuple[Part, Rank], int] = {}
        # states that expired on a node, by its own clock
        self.expired: set[tuple[int, Part, Rank]] = set()
        self.min_surviving_rank: dict[Part, Rank] = {}  # the lowest rank that must survive
        self.highest: dict[int, dict[Part, State]] = {number: {} for number in nodes}
        self.snapshot_states: dict[tuple[int, int, int], StateByPart] = {}
        self.cseqs: dict[tuple[int, Part], tuple[int, int]] = {}
        self.active_node_by_epoch: dict[int, int] = {}
        self.tags: dict[tuple[int, int, str], SharingTagState] = {}
        # highest epoch that a node has seen from a peer
        self.epochs: dict[tuple[int, int], int] = {}
        self.reached_peers: dict[int, set[int]] = {}  # peers that a node has reached since it started
        self.exempt_carriers: set[bytes] = set()  # carriers exempt from I14
        self.change_log: dict[tuple[int, int], list[StateByPart]] = {}  # the state after each change of a node

    # -- events ------------------------------------------------------------------------------------

    def on_boot(self, node: Node, keeps_tables: bool) -> None:
        """Record a node's start. If its tables are empty, its earlier guarantees are void."""
        number = node.number
        self.reached_peers[number] = set()
        # If the clock went back while the node was down, only its remaining tables advance it.
        self.cseqs = {key: last for key, last in self.cseqs.items() if key[0] != number}
        self.epochs = {pair: e for pair, e in self.epochs.items() if pair[0] != number}
        if not keeps_tables:
            lost = self.highest[number]
            self.highest[number] = {}
            self._lower_floors(lost)
        self.change_log[number, node.incarnation] = []
        node.store.on_commit = lambda *change: self.on_commit(node, *change)

    def _lower_floors(self, lost: dict[Part, State]) -> None:
        """Lower the guarantees for states that only the lost tables had."""
        for part, state in lost.items():
            if self.min_surviving_rank.get(part, LOWEST_RANK) > state.rank:
                continue
            ranks = [states[part].rank for states in self.highest.values() if part in states]
            self.min_surviving_rank[part] = max(ranks, default=LOWEST_RANK)

    def on_commit(self, node: Node, table: int, key: bytes, old: bytes | None, new: bytes | None, cause: str) -> None:
        """Check a changed record: no rollback, no invented state and no early expiry."""
        before = parts_of(table, key, old)
        after = parts_of(table, key, new)
        if cause == "swept":
            for part, state in before.items():
                if after.get(part) != state:
                    self.expired.add((node.number, part, state.rank))
                    self._check_sweep(node, part, state)
            return
        seen = self.highest[node.number]
        for part, state in after.items():
            if before.get(part) == state:
                continue
            if cause == "edge":
                self._record_issued_state(part, state, node)
            elif state not in self.issued.get(part, {}).get(state.rank, ()):
                raise Violation(f"I6 node {node.number} holds {state} of {part}, which no node wrote")
            highest = seen.get(part)
            if highest is None or state.rank > highest.rank:
                seen[part] = state
                if state.rank > self.min_surviving_rank.get(part, LOWEST_RANK):
                    self.min_surviving_rank[part] = state.rank
            elif state.rank < highest.rank and (highest.removed or self._is_unexpired(node, part, highest)):
                raise Violation(f"I2 node {node.number} went back from {highest} to {state}: {part}")

    def _record_issued_state(self, part: Part, state: State, node: Node) -> None:
        states = self.issued.setdefault(part, {}).setdefault(state.rank, [])
        # A node that lost its tables and whose clock went back may issue a version again.
        if states and self.issuers[part, state.rank] == node.incarnation:
            raise Violation(f"I4 version {state.rank} of {part} was issued twice")
        self.issuers[part, state.rank] = node.incarnation
        states.append(state)
        if state.expires:
            life_ms = 1000 * state.expires - node.wall(self.now)
            self.true_expiry[part, state.rank] = self.now + life_ms

    def _is_unexpired(self, node: Node, part: Part, state: State) -> bool:
        """Return True if a state has not expired. Setting a clock back does not undo expiry."""
        if (node.number, part, state.rank) in self.expired:
            return False
        grace_s = 0 if state.origin == node.number else GRACE_S
        return state.expires == 0 or state.expires + grace_s > node.wall(self.now) // 1000

    def _check_sweep(self, node: Node, part: Part, state: State) -> None:
        """Check I5: a live record is not swept before it has expired on its owner's clock.

        Both that clock at the record's creation and its current value count, because it may have
        been set.
        """
        expires_at = self.true_expiry.get((part, state.rank))
        if state.removed or expires_at is None:
            return
        owner = self.nodes.get(state.origin)
        if owner is not None:
            expires_at = min(expires_at, self.now + 1000 * state.expires - owner.wall(self.now))
        if self.now + 1000 < expires_at and abs(node.skew_ms) <= 2000:
            early = expires_at - self.now
            raise Violation(f"I5 node {node.number} dropped {part} {early} ms too early")

    def on_registered(self, node: Node, part: Part, cseq: int, version: int) -> None:
        """Check I4: on one edge node, a higher CSeq has a higher version."""
        last = self.cseqs.get((node.number, part))
        if last is not None and cseq > last[0] and version <= last[1]:
            raise Violation(f"I4 CSeq {cseq} of {part} got version {version} after {last}")
        self.cseqs[node.number, part] = (cseq, version)

    # -- protocol events ---------------------------------------------------------------------------

    def on_change_logged(self, node: Node, table: int, key: bytes) -> None:
        """Record a change that has been given a position in a node's replication stream."""
        state = parts_of(table, key, node.store.read_record(table, key))
        self.change_log[node.number, node.incarnation].append(state)

    def on_position_advanced(self, node: Node, peer: int, epoch: int, before: int, after: int) -> None:
        """Check I7: a node has all of a peer's changes up to the position that it acknowledges."""
        seen = self.highest[node.number]
        for position in range(before, after):
            for part, state in self.change_log[peer, epoch][position].items():
                if self._is_missing(node, seen, part, state):
                    raise Violation(
                        f"I7 node {node.number} acknowledges {peer}.{epoch}@{position} and lacks {state} of {part}"
                    )

    def _is_missing(self, node: Node, seen: dict[Part, State], part: Part, state: State) -> bool:
        highest = seen.get(part)
        if highest is not None and highest.rank >= state.rank:
            return False
        if state.removed:
            # A tombstone too old to delete anything need not arrive.
            wall = node.wall(self.now)
            return state.version >= node.cluster.replication.tombstone_cutoff_version(wall)
        return self._outlives_run(state)

    def _outlives_run(self, state: State) -> bool:
        return state.expires == 0 or 1000 * state.expires > EPOCH_WALL_MS + self.now + 8000

    def on_peer_frame(self, node: Node, peer: int, epoch: int) -> None:
        """Check I13: after a newer incarnation was seen, an older one is not acted on."""
        highest = self.epochs.get((node.number, peer), 0)
        if epoch < highest:
            raise Violation(f"I13 node {node.number} acts on {peer}.{epoch} after {highest}")
        self.epochs[node.number, peer] = epoch

    def on_snapshot_started(self, donor: Node, peer: int, request_id: int) -> None:
        """Record a donor's state at the start of a snapshot, which the peer must end up with.

        A retransmitted request may be served again, but the peer may use the first snapshot.
        """
        states: StateByPart = {}
        for (table, key), body in donor.store.records.items():
            states |= parts_of(table, key, body)
        self.snapshot_states.setdefault((donor.number, peer, request_id), states)

    def on_snapshot_completed(self, node: Node, donor: int, request_id: int) -> None:
        """Check I8: a node that completes a snapshot has everything that the donor had."""
        seen = self.highest[node.number]
        for part, state in self.snapshot_states.pop((donor, node.number, request_id), {}).items():
            if self._is_missing(node, seen, part, state):
                raise Violation(f"I8 node {node.number} took {donor}'s snapshot, lacks {state}")

    def check_node(self, node: Node) -> None:
        """Check I10 (one active node per tag epoch) and I11 (bounded backlog and window)."""
        cluster = node.cluster
        self.reached_peers[node.number].update(p for p, link in cluster.link_by_peer.items() if link.next_hop_node_id)
        for name in ("vip", "vip2"):
            key = (node.number, node.incarnation, name)
            tag = cluster.sharing_tags.get(name)
            previous = self.tags.get(key)
            if tag is not previous:
                self._check_tag_change(node, key, tag, previous.activation_epoch if previous is not None else 0)
        backlog = cluster.replication.backlog_of_local_changes
        if backlog.next_change_position - backlog.oldest_change_position > cluster.settings.backlog_capacity:
            raise Violation("I11 the backlog exceeds its capacity")
        for link in cluster.link_by_peer.values():
            if link.sender.frames_in_flight > cluster.settings.send_window_frames:
                raise Violation("I11 more frames are in flight than the window allows")

    def _check_tag_change(
        self, node: Node, key: tuple[int, int, str], tag: SharingTagState, previous_epoch: int
    ) -> None:
        if tag.activation_epoch < previous_epoch:
            raise Violation(f"I10 node {node.number} went back to epoch {tag.activation_epoch} of {key[2]}")
        self.tags[key] = tag
        if tag.active_node == node.number:
            active_node = self.active_node_by_epoch.setdefault(tag.activation_epoch, node.number)
            if active_node != node.number:
                raise Violation(f"I10 epoch {tag.activation_epoch} is active on {active_node} and {node.number}")

    def on_call_routed(self, node: Node, name: bytes) -> None:
        """Check I14, unless a node that has not yet reached all its peers has routed a call."""
        if not self.reached_peers[node.number].issuperset(node.cluster.link_by_peer):
            self.exempt_carriers.add(name)
        if name in self.exempt_carriers:
            return
        calls = {number: node.quotas.calls[name] for number, node in self.nodes.items()}
        if sum(calls.values()) > LIMITS[name]:
            raise Violation(f"I14 {name!r} allows {LIMITS[name]} calls but has {calls}")

    # -- final checks ------------------------------------------------------------------------------

    def describe_difference(self, nodes: list[Node]) -> str:
        """Check I1: describe the first unexpired state that differs between nodes, or return ""."""
        views = []
        for node in nodes:
            view = {}
            for (table, key), body in node.store.records.items():
                for part, state in parts_of(table, key, body).items():
                    if not state.removed and self._outlives_run(state):
                        view[part] = state
            views.append(view)
        for node, view in zip(nodes[1:], views[1:], strict=True):
            for part in sorted(views[0].keys() | view.keys()):
                if views[0].get(part) != view.get(part):
                    return (
                        f"I1 {part}: {views[0].get(part)} on node {nodes[0].number}, "
                        f"{view.get(part)} on node {node.number}"
                    )
        return ""

    def describe_missing_state(self, node: Node) -> str:
        """Check I2 and I3: describe the first surviving state that a node lacks, or return ""."""
        states: StateByPart = {}
        for (table, key), body in node.store.records.items():
            states |= parts_of(table, key, body)
        for part, floor in self.min_surviving_rank.items():
            if floor == LOWEST_RANK:
                continue
            state = states.get(part)
            expected = self.issued[part][floor][-1]
            if state is None and not expected.removed and self._outlives_run(expected):
                return f"I3 {part} is missing on node {node.number}; it was {expected}"
            if not expected.removed and not self._outlives_run(expected):
                continue  # a node that never received it may have its predecessor
            if state is not None and state.rank < floor:
                invariant = "I2" if expected.removed else "I3"
                return f"{invariant} node {node.number} has {state} of {part} and not {expected}"
        return ""
