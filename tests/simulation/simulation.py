"""One simulation run. The same seed always produces the same trace and outcome.

During the fault phase no invariant may be violated. Then all faults end, and within ten seconds all
nodes must be synced and have the same data.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from proxy.cluster.backlog import decode_backlog_entries
from proxy.cluster.frames import Frame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.cluster.settings import ClusterProtocolSettings
from tests.simulation import faults, shape
from tests.simulation.invariants import Invariants, Violation
from tests.simulation.network import Network, SimulatedLink
from tests.simulation.node import Node
from tests.simulation.trace import Trace
from tests.simulation.workload import Workload
from tests.support.cluster.simulated_store import FORMS
from tests.support.cluster.simulated_trunk import LIMITS

HEALED_MS = 10_000
WRITING_MS = 1_500  # writes continue after healing, so that snapshots finish under load
CHECK_INTERVAL_MS = 500
INBOX = 1_000  # frames queued for a paused node


@dataclass
class Outcome:
    """The result of a simulation run."""

    seed: int
    nodes: int
    failure: str = ""
    trace_sum: str = ""
    faults: list[faults.Fault] = field(default_factory=list)
    injected: Counter[str] = field(default_factory=Counter)
    node_counters: Counter[str] = field(default_factory=Counter)  # the nodes' own counters
    trace: list[str] = field(default_factory=list)
    events: int = 0


class Simulation:
    """A cluster simulated from one seed; `without` lists the indexes of faults to omit.

    `injection_count` supplies the shape and the faults instead of generating them.
    """

    def __init__(
        self,
        seed: int,
        without: frozenset[int] = frozenset(),
        given: tuple[shape.Shape, list[faults.Fault]] | None = None,
    ) -> None:
        self.seed = seed
        chance = Random(f"shape {seed}")
        self.shape = given[0] if given else shape.draw(chance)
        numbers = list(range(1, self.shape.nodes + 1))
        self.now = 0
        self.queue: dict[int, list[tuple[Callable[..., None], tuple[object, ...]]]] = {}
        late_ms = self.shape.ms(900)
        self.network = Network(numbers, late_ms, Random(f"network {seed}"), self.at)
        self.network.deliver = self.deliver
        self.nodes: dict[int, Node] = {}
        pace = self.shape.pace
        for number in numbers:
            settings = ClusterProtocolSettings(
                node=number,
                peers=tuple(n for n in numbers if n != number),
                tables=tuple(FORMS),
                seed=number == 1,
                tags=("vip", "vip2"),
                timers=pace,
                max_clock_lead_ms=self.shape.ms(3_000),
                send_window_frames=chance.choice((2, 8, 32)),
                backlog_capacity=chance.choice((24, 256)),
                secret_fingerprint=b"of one secret...",
            )
            self.nodes[number] = Node(settings, Random(f"node {seed} {number}"))
        self.invariants = Invariants(self.nodes)
        self.workload = Workload(self, Random(f"work {seed}"))
        drawn = given[1] if given else faults.draw(Random(f"faults {seed}"), self.shape)
        self.faults = [fault for index, fault in enumerate(drawn) if index not in without]
        self.fault_chance = Random(f"depth {seed}")
        self.trace = Trace()
        self.injected: Counter[str] = Counter()
        self.node_counters: Counter[str] = Counter()
        self.handled = 0

    # -- time --------------------------------------------------------------------------------------

    def at(self, when: int, call: Callable[..., None], *arguments: object) -> None:
        """Schedule a call for time `when`, or for now if that has passed."""
        self.queue.setdefault(max(when, self.now), []).append((call, arguments))

    def run_until(self, end: int) -> None:
        """Run all events that are due before `end`."""
        for now in range(self.now, end):
            calls = self.queue.get(now)
            if calls is None:
                continue
            self.now = self.invariants.now = now
            for call, arguments in calls:  # the list may grow during the loop
                call(*arguments)
            self.handled += len(calls)
            del self.queue[now]
        self.now = self.invariants.now = end

    def log_event(self, form: str, *values: object) -> None:
        """Add a line to the trace."""
        self.trace.log_event(self.now, form, *values)

    # -- nodes -------------------------------------------------------------------------------------

    def boot(self, node: Node, keep: bool) -> None:
        """Start or restart a node."""
        self.log_event("boot {} {}", node.number, "kept" if keep else "empty")
        self._tally(node)
        node.boot(self.now, keep)
        self.invariants.on_boot(node, keep)
        self._observe(node)
        node.wakes_at = -1
        self.wake(node, self.now)

    def _tally(self, node: Node) -> None:
        """Add the counters of a node's current incarnation to the totals."""
        if node.incarnation:
            for name, count in node.cluster.outbox.counters.items():
                self.node_counters[name] += count

    def _observe(self, node: Node) -> None:
        """Hook a node's cluster code so that the invariant checks see its events."""
        cluster = node.cluster
        replication = cluster.replication
        extend = replication.backlog.extend
        skip = replication.backlog.mark_changes_lost
        checks = self.invariants

        def noted(notes: bytes, count: int) -> None:
            for note in decode_backlog_entries(notes, 0, count):
                checks.on_change_logged(node, *note)
            extend(notes, count)

        def skipped() -> None:
            checks.log[node.number, node.incarnation].append({})
            replication.backlog.extend = extend  # type: ignore[method-assign]
            skip()
            replication.backlog.extend = noted  # type: ignore[method-assign]

        replication.backlog.extend = noted  # type: ignore[method-assign]
        replication.backlog.mark_changes_lost = skipped  # type: ignore[method-assign]
        for kind, handler in list(cluster._frame_handlers.items()):
            cluster._frame_handlers[kind] = self._checked(node, kind, handler)

    def _checked(
        self, node: Node, kind: int, handler: Callable[[PeerLink, Frame, int, int], None]
    ) -> Callable[[PeerLink, Frame, int, int], None]:
        checks = self.invariants
        comparison = node.cluster.anti_entropy

        def call(link: PeerLink, frame: Frame, now: int, wall: int) -> None:
            checks.on_peer_frame(node, frame.sender_node_id, frame.sender_start_epoch)
            handler(link, frame, now, wall)

        def call_data(link: PeerLink, frame: Frame, now: int, wall: int) -> None:
            following = link.receiver
            before = following.applied_change_position
            call(link, frame, now, wall)
            if following.applied_change_position > before:
                checks.on_position_advanced(
                    node,
                    link.peer_node_id,
                    following.peer_start_epoch,
                    before,
                    following.applied_change_position,
                )

        def call_end(link: PeerLink, frame: Frame, now: int, wall: int) -> None:
            pull = comparison.incoming_snapshot
            taken = node.cluster.outbox.counters["snapshots"]
            call(link, frame, now, wall)
            if node.cluster.outbox.counters["snapshots"] > taken and pull is not None:
                checks.on_snapshot_completed(node, pull.source_node, pull.request_id)

        return {FrameKind.DATA: call_data, FrameKind.SNAPSHOT_END: call_end}.get(
            FrameKind(kind), call
        )

    def wake(self, node: Node, when: int) -> None:
        """Schedule a node to process its frames and timers no later than `when`."""
        when = max(when + node.slow_ms, self.now, node.paused_until)
        if node.alive and (node.wakes_at < 0 or when < node.wakes_at):
            node.wakes_at = when
            self.at(when, self._turn, node, node.incarnation, when)

    def _turn(self, node: Node, incarnation: int, when: int) -> None:
        if not node.alive or node.incarnation != incarnation or node.wakes_at != when:
            return
        node.wakes_at = -1
        if self.now < node.paused_until:
            self.wake(node, node.paused_until)
            return
        wall = node.wall(self.now)
        inbox, node.inbox = node.inbox, []
        for data in inbox:
            node.cluster.on_frame(data, self.now, wall)
        comparison = node.cluster.anti_entropy
        serving = comparison.outgoing_snapshot
        again = node.cluster.tick(self.now, wall)
        if comparison.outgoing_snapshot is not serving and comparison.outgoing_snapshot is not None:
            began = comparison.outgoing_snapshot
            self.invariants.on_snapshot_started(node, began.peer, began.request_id)
        for hop, _channel, data in node.cluster.drain_outbox():
            self.network.send(self.now, node.number, hop, data)
        for event, detail in node.cluster.drain_log_events():
            self.log_event("node {}: {}: {}", node.number, event, detail)
        self.invariants.check_node(node)
        self.wake(node, max(again, self.now + 1))

    def deliver(self, source: int, target: int, data: bytes) -> None:
        """Deliver a frame to a node if it is running and its inbox has space."""
        self.trace.frame(self.now, source, target, data)
        node = self.nodes[target]
        if node.alive and len(node.inbox) < INBOX:
            node.inbox.append(data)
            self.wake(node, self.now + 1)

    # -- faults ------------------------------------------------------------------------------------

    def inject(self, fault: faults.Fault) -> None:
        """Start a fault and schedule its end."""
        self.log_event("fault {}", fault)
        self.injected[fault.kind] += 1
        node = self.nodes[fault.node]
        there = self.network.links[fault.node, fault.other]
        back = self.network.links[fault.other, fault.node]
        ms = self.shape.ms
        around = [way for ends, way in self.network.links.items() if fault.node in ends]
        match fault.kind:
            case "loss":
                there.loss = back.loss = 0.6 * fault.size
            case "repeat":
                there.repeat = 0.5 * fault.size
            case "reorder":
                there.late = 0.3 * fault.size
            case "delay":
                there.most_ms = back.most_ms = 1 + ms(400 * fault.size)
            case "partition":
                self._cut([there, back], fault)
            case "one-way":
                self._cut([there], fault)
            case "isolate":
                self._cut(around, fault)
            case "clog":
                self._clog([there, back] if fault.size < 0.5 else around, fault)
            case "crash" | "crash-empty":
                self._crash(node, fault)
            case "skew":
                node.skew_ms = ms(4_000 * fault.size - 2_000)
            case "far-skew":
                node.skew_ms = ms(3_500 + 2_000 * fault.size)  # more than the allowed clock lead
                self.at(fault.until, setattr, node, "skew_ms", 0)
            case "corrupt":
                there.corrupt = 0.3 * fault.size
            case "pause":
                node.paused_until = max(node.paused_until, fault.until)
            case "slow":
                node.slow_ms = ms(150 * fault.size)
            case "burst":
                self.workload.burst(node, 20 + int(80 * fault.size))

    def _cut(self, ways: list[SimulatedLink], fault: faults.Fault) -> None:
        for way in ways:
            way.cut += 1
            self.at(fault.until, self._restore_link, way)

    def _restore_link(self, way: SimulatedLink) -> None:
        way.cut = max(0, way.cut - 1)

    def _clog(self, ways: list[SimulatedLink], fault: faults.Fault) -> None:
        for way in ways:
            way.clogged += 1
            end = fault.at + int(
                (fault.until - fault.at) * (0.3 + 0.7 * self.fault_chance.random())
            )
            self.at(end, self._unclog, way)

    def _unclog(self, way: SimulatedLink) -> None:
        way.clogged = max(0, way.clogged - 1)
        if not way.clogged:
            self.network.release(self.now, way)

    def _crash(self, node: Node, fault: faults.Fault) -> None:
        if node.alive:
            node.alive = False
            self.at(fault.until, self._restart, node, fault.kind == "crash")

    def _restart(self, node: Node, keep: bool) -> None:
        if not node.alive:
            self.boot(node, keep)

    def heal(self) -> None:
        """End all faults and restart any crashed nodes."""
        self.log_event("heal")
        self.network.heal(self.now)
        for node in self.nodes.values():
            node.skew_ms = node.slow_ms = node.paused_until = 0
            if not node.alive:
                self.boot(node, True)
            self.wake(node, self.now)

    # -- the run -----------------------------------------------------------------------------------

    def run(self) -> Outcome:
        """Run the fault phase and the recovery phase, and return the outcome."""
        outcome = Outcome(self.seed, len(self.nodes), faults=self.faults)
        try:
            self._run()
        except Violation as violation:
            outcome.failure = f"{self.now} ms: {violation}"
            self.log_event("{}", outcome.failure)
        outcome.trace_sum = self.trace.sum
        outcome.injected = self.injected
        for name in ("lost", "repeated", "reordered", "held", "corrupted"):
            outcome.injected[f"frames {name}"] = getattr(self.network, name)
        for node in self.nodes.values():
            self._tally(node)
        outcome.node_counters = self.node_counters
        if outcome.failure:
            outcome.trace = self.trace.lines()
        outcome.events = self.handled
        return outcome

    def _run(self) -> None:
        for node in self.nodes.values():
            self.boot(node, False)
        ms = self.shape.ms
        faulty, writing = ms(self.shape.faulty), ms(WRITING_MS)
        self.workload.begin(faulty + writing)
        for fault in self.faults:
            self.at(fault.at, self.inject, fault)
        self.run_until(faulty)
        self.heal()
        self.run_until(faulty + writing)
        deadline = faulty + ms(HEALED_MS)
        while True:
            self.run_until(self.now + ms(CHECK_INTERVAL_MS))
            reason = self.convergence_problem()
            if not reason:
                return
            if self.now >= deadline:
                raise Violation(f"liveness: {reason}")

    def convergence_problem(self) -> str:
        """Describe why the cluster has not converged, or return "" if it has."""
        nodes = list(self.nodes.values())
        for node in nodes:
            if not node.cluster.anti_entropy.is_synced():
                return (
                    f"node {node.number} is not synced: "
                    f"{node.cluster.anti_entropy.describe_sync_state()}"
                )
        missing = [text for text in map(self.invariants.missing, nodes) if text]
        if missing:
            return missing[0]
        return (
            self.invariants.differences(nodes)
            or self._check_tags()
            or self._check_counts()
            or self._check_quotas()
        )

    def _check_quotas(self) -> str:
        """Check that each gateway's quotas add up to its limit; return a message or ""."""
        for name, limit in LIMITS.items():
            shares = {number: node.quotas.shares[name] for number, node in self.nodes.items()}
            if sum(shares.values()) != limit:
                return f"I14 of {limit} places on {name!r} the nodes have {shares}"
        return ""

    def _check_tags(self) -> str:
        for name in ("vip", "vip2"):
            known = {node.cluster.sharing_tags.get(name) for node in self.nodes.values()}
            if len(known) > 1:
                return f"I10 the nodes disagree about {name}: {known}"
            acting = [
                n.number for n in self.nodes.values() if n.cluster.sharing_tags.is_active(name)
            ]
            if len(acting) > 1:
                return f"I10 nodes {acting} act for {name}"
        return ""

    def _check_counts(self) -> str:
        names = sorted(
            {
                n
                for node in self.nodes.values()
                for n in node.cluster.cluster_wide_counts.local_counts
            }
        )
        for kind, name in names:
            due = sum(
                n.cluster.cluster_wide_counts.local_counts.get((kind, name), 0)
                for n in self.nodes.values()
            )
            for node in self.nodes.values():
                total = node.cluster.cluster_wide_counts.cluster_total(kind, name, self.now)
                if total != due:
                    return f"I9 node {node.number} counts {total} of {name!r}, there are {due}"
        return ""


def run(seed: int, without: frozenset[int] = frozenset()) -> Outcome:
    """Run the simulation for a seed and return the outcome."""
    paused = gc.isenabled()
    gc.disable()  # a run is short, and garbage collection would take half of its time
    try:
        return Simulation(seed, without).run()
    finally:
        if paused:
            gc.enable()


def shrink(outcome: Outcome) -> Outcome:
    """Minimise a failing run by omitting its faults one at a time."""
    total = len(outcome.faults)
    without: frozenset[int] = frozenset()
    for index in range(total):
        attempt = run(outcome.seed, without | {index})
        if attempt.failure:
            without |= {index}
            outcome = attempt
    return outcome
