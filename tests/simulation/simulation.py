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
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.cluster.settings import ClusterProtocolSettings
from tests.simulation import faults, shape
from tests.simulation.invariants import Invariants, Violation
from tests.simulation.network import Network, SimulatedLink
from tests.simulation.node import Node
from tests.simulation.trace import Trace
from tests.simulation.workload import Workload
from tests.support.cluster.simulated_store import CODECS
from tests.support.cluster.simulated_trunk import LIMITS

RECOVERY_TIMEOUT_MS = 10_000
WRITING_MS = 1_500  # writes continue after healing, so that snapshots finish under load
CHECK_INTERVAL_MS = 500
MAX_INBOX_FRAMES = 1_000  # frames queued for a paused node


@dataclass
class Outcome:
    """The result of a simulation run."""

    seed: int
    nodes: int
    failure: str = ""
    trace_checksum: str = ""
    faults: list[faults.Fault] = field(default_factory=list)
    injected: Counter[str] = field(default_factory=Counter)
    node_counters: Counter[str] = field(default_factory=Counter)  # the nodes' own counters
    trace: list[str] = field(default_factory=list)
    events: int = 0


class Simulation:
    """A cluster simulated from one seed; `without` lists the indexes of faults to omit.

    `fixed_scenario` supplies the shape and the faults instead of generating them.
    """

    def __init__(
        self,
        seed: int,
        without: frozenset[int] = frozenset(),
        fixed_scenario: tuple[shape.Shape, list[faults.Fault]] | None = None,
    ) -> None:
        self.seed = seed
        rng = Random(f"shape {seed}")
        self.shape = fixed_scenario[0] if fixed_scenario else shape.choose_shape(rng)
        numbers = list(range(1, self.shape.nodes + 1))
        self.now = 0
        self.queue: dict[int, list[tuple[Callable[..., None], tuple[object, ...]]]] = {}
        late_ms = self.shape.ms(900)
        self.network = Network(numbers, late_ms, Random(f"network {seed}"), self.call_at)
        self.network.deliver = self.deliver
        self.nodes: dict[int, Node] = {}
        timers = self.shape.timers
        for number in numbers:
            settings = ClusterProtocolSettings(
                node=number,
                peers=tuple(n for n in numbers if n != number),
                tables=tuple(CODECS),
                is_seed_node=number == 1,
                tags=("vip", "vip2"),
                timers=timers,
                max_clock_lead_ms=self.shape.ms(3_000),
                send_window_frames=rng.choice((2, 8, 32)),
                backlog_capacity=rng.choice((24, 256)),
                secret_fingerprint=b"of one secret...",
            )
            self.nodes[number] = Node(settings, Random(f"node {seed} {number}"))
        self.invariants = Invariants(self.nodes)
        self.workload = Workload(self, Random(f"work {seed}"))
        all_faults = (
            fixed_scenario[1] if fixed_scenario else faults.generate_faults(Random(f"faults {seed}"), self.shape)
        )
        self.faults = [fault for index, fault in enumerate(all_faults) if index not in without]
        self.fault_rng = Random(f"depth {seed}")
        self.trace = Trace()
        self.injected: Counter[str] = Counter()
        self.node_counters: Counter[str] = Counter()
        self.event_count = 0

    # -- time --------------------------------------------------------------------------------------

    def call_at(self, when: int, call: Callable[..., None], *arguments: object) -> None:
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
            self.event_count += len(calls)
            del self.queue[now]
        self.now = self.invariants.now = end

    def log_event(self, template: str, *values: object) -> None:
        """Add a line to the trace."""
        self.trace.log_event(self.now, template, *values)

    # -- nodes -------------------------------------------------------------------------------------

    def boot(self, node: Node, keeps_tables: bool) -> None:
        """Start or restart a node."""
        self.log_event("boot {} {}", node.number, "kept" if keeps_tables else "empty")
        self._add_counters(node)
        node.boot(self.now, keeps_tables)
        self.invariants.on_boot(node, keeps_tables)
        self._observe(node)
        node.wakes_at = -1
        self.wake(node, self.now)

    def _add_counters(self, node: Node) -> None:
        """Add the counters of a node's current incarnation to the totals."""
        if node.incarnation:
            for name, count in node.cluster.outbox.counters.items():
                self.node_counters[name] += count

    def _observe(self, node: Node) -> None:
        """Hook a node's cluster code so that the invariant checks see its events."""
        cluster = node.cluster
        replication = cluster.replication
        extend = replication.backlog_of_local_changes.extend
        skip = replication.backlog_of_local_changes.mark_changes_lost
        invariants = self.invariants

        def on_changes(entries: bytes, count: int) -> None:
            for entry in decode_backlog_entries(entries, 0, count):
                invariants.on_change_logged(node, *entry)
            extend(entries, count)

        def on_changes_lost() -> None:
            invariants.change_log[node.number, node.incarnation].append({})
            replication.backlog_of_local_changes.extend = extend  # type: ignore[method-assign]
            skip()
            replication.backlog_of_local_changes.extend = on_changes  # type: ignore[method-assign]

        replication.backlog_of_local_changes.extend = on_changes  # type: ignore[method-assign]
        replication.backlog_of_local_changes.mark_changes_lost = on_changes_lost  # type: ignore[method-assign]
        for kind, handler in list(cluster._frame_handlers.items()):
            cluster._frame_handlers[kind] = self._wrap_handler(node, kind, handler)

    def _wrap_handler(
        self, node: Node, kind: int, handler: Callable[[PeerLink, ClusterFrame, int, int], None]
    ) -> Callable[[PeerLink, ClusterFrame, int, int], None]:
        invariants = self.invariants
        anti_entropy = node.cluster.anti_entropy

        def call(link: PeerLink, frame: ClusterFrame, now: int, wall: int) -> None:
            invariants.on_peer_frame(node, frame.sender_node_id, frame.sender_start_epoch)
            handler(link, frame, now, wall)

        def call_data(link: PeerLink, frame: ClusterFrame, now: int, wall: int) -> None:
            receiver = link.receiver
            before = receiver.applied_change_position
            call(link, frame, now, wall)
            if receiver.applied_change_position > before:
                invariants.on_position_advanced(
                    node, link.peer_node_id, receiver.peer_start_epoch, before, receiver.applied_change_position
                )

        def call_party(link: PeerLink, frame: ClusterFrame, now: int, wall: int) -> None:
            snapshot = anti_entropy.incoming_snapshot
            snapshot_count = node.cluster.outbox.counters["snapshots"]
            call(link, frame, now, wall)
            if node.cluster.outbox.counters["snapshots"] > snapshot_count and snapshot is not None:
                invariants.on_snapshot_completed(node, snapshot.source_node, snapshot.request_id)

        return {FrameKind.DATA: call_data, FrameKind.SNAPSHOT_END: call_party}.get(FrameKind(kind), call)

    def wake(self, node: Node, when: int) -> None:
        """Schedule a node to process its frames and timers no later than `when`."""
        when = max(when + node.slow_ms, self.now, node.paused_until)
        if node.alive and (node.wakes_at < 0 or when < node.wakes_at):
            node.wakes_at = when
            self.call_at(when, self._run_node, node, node.incarnation, when)

    def _run_node(self, node: Node, incarnation: int, when: int) -> None:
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
        anti_entropy = node.cluster.anti_entropy
        old_snapshot = anti_entropy.outgoing_snapshot
        next_tick_at = node.cluster.tick(self.now, wall)
        if anti_entropy.outgoing_snapshot is not old_snapshot and anti_entropy.outgoing_snapshot is not None:
            snapshot = anti_entropy.outgoing_snapshot
            self.invariants.on_snapshot_started(node, snapshot.peer, snapshot.request_id)
        for hop, _channel, data in node.cluster.drain_outbox():
            self.network.send(self.now, node.number, hop, data)
        for event, detail in node.cluster.drain_log_events():
            self.log_event("node {}: {}: {}", node.number, event, detail)
        self.invariants.check_node(node)
        self.wake(node, max(next_tick_at, self.now + 1))

    def deliver(self, source: int, target: int, data: bytes) -> None:
        """Deliver a frame to a node if it is running and its inbox has space."""
        self.trace.log_frame(self.now, source, target, data)
        node = self.nodes[target]
        if node.alive and len(node.inbox) < MAX_INBOX_FRAMES:
            node.inbox.append(data)
            self.wake(node, self.now + 1)

    # -- faults ------------------------------------------------------------------------------------

    def inject(self, fault: faults.Fault) -> None:
        """Start a fault and schedule its end."""
        self.log_event("fault {}", fault)
        self.injected[fault.kind] += 1
        node = self.nodes[fault.node]
        forward = self.network.links[fault.node, fault.other]
        reverse = self.network.links[fault.other, fault.node]
        ms = self.shape.ms
        node_links = [link for ends, link in self.network.links.items() if fault.node in ends]
        match fault.kind:
            case "loss":
                forward.loss_rate = reverse.loss_rate = 0.6 * fault.size
            case "repeat":
                forward.duplicate_rate = 0.5 * fault.size
            case "reorder":
                forward.reorder_rate = 0.3 * fault.size
            case "delay":
                forward.max_delay_ms = reverse.max_delay_ms = 1 + ms(400 * fault.size)
            case "partition":
                self._cut([forward, reverse], fault)
            case "one-way":
                self._cut([forward], fault)
            case "isolate":
                self._cut(node_links, fault)
            case "clog":
                self._stall([forward, reverse] if fault.size < 0.5 else node_links, fault)
            case "crash" | "crash-empty":
                self._crash(node, fault)
            case "skew":
                node.skew_ms = ms(4_000 * fault.size - 2_000)
            case "far-skew":
                node.skew_ms = ms(3_500 + 2_000 * fault.size)  # more than the allowed clock lead
                self.call_at(fault.until, setattr, node, "skew_ms", 0)
            case "corrupt":
                forward.corrupt_rate = 0.3 * fault.size
            case "pause":
                node.paused_until = max(node.paused_until, fault.until)
            case "slow":
                node.slow_ms = ms(150 * fault.size)
            case "burst":
                self.workload.burst(node, 20 + int(80 * fault.size))

    def _cut(self, links: list[SimulatedLink], fault: faults.Fault) -> None:
        for link in links:
            link.partition_count += 1
            self.call_at(fault.until, self._restore_link, link)

    def _restore_link(self, link: SimulatedLink) -> None:
        link.partition_count = max(0, link.partition_count - 1)

    def _stall(self, links: list[SimulatedLink], fault: faults.Fault) -> None:
        for link in links:
            link.stall_count += 1
            end = fault.at + int((fault.until - fault.at) * (0.3 + 0.7 * self.fault_rng.random()))
            self.call_at(end, self._end_stall, link)

    def _end_stall(self, link: SimulatedLink) -> None:
        link.stall_count = max(0, link.stall_count - 1)
        if not link.stall_count:
            self.network.release(self.now, link)

    def _crash(self, node: Node, fault: faults.Fault) -> None:
        if node.alive:
            node.alive = False
            self.call_at(fault.until, self._restart, node, fault.kind == "crash")

    def _restart(self, node: Node, keeps_tables: bool) -> None:
        if not node.alive:
            self.boot(node, keeps_tables)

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
        outcome.trace_checksum = self.trace.checksum
        outcome.injected = self.injected
        for name in ("lost", "repeated", "reordered", "held", "corrupted"):
            outcome.injected[f"frames {name}"] = getattr(self.network, name)
        for node in self.nodes.values():
            self._add_counters(node)
        outcome.node_counters = self.node_counters
        if outcome.failure:
            outcome.trace = self.trace.lines()
        outcome.events = self.event_count
        return outcome

    def _run(self) -> None:
        for node in self.nodes.values():
            self.boot(node, False)
        ms = self.shape.ms
        fault_phase_ms, writing_ms = ms(self.shape.fault_phase_ms), ms(WRITING_MS)
        self.workload.start(fault_phase_ms + writing_ms)
        for fault in self.faults:
            self.call_at(fault.at, self.inject, fault)
        self.run_until(fault_phase_ms)
        self.heal()
        self.run_until(fault_phase_ms + writing_ms)
        deadline = fault_phase_ms + ms(RECOVERY_TIMEOUT_MS)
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
                return f"node {node.number} is not synced: {node.cluster.anti_entropy.describe_sync_state()}"
        missing = [text for text in map(self.invariants.describe_missing_state, nodes) if text]
        if missing:
            return missing[0]
        return (
            self.invariants.describe_difference(nodes)
            or self._check_tags()
            or self._check_counts()
            or self._check_quotas()
        )

    def _check_quotas(self) -> str:
        """Check that each gateway's quotas add up to its limit; return a message or ""."""
        for name, limit in LIMITS.items():
            shares = {number: node.quotas.quota_by_gateway[name] for number, node in self.nodes.items()}
            if sum(shares.values()) != limit:
                return f"I14 of {limit} channels on {name!r} the nodes have {shares}"
        return ""

    def _check_tags(self) -> str:
        for name in ("vip", "vip2"):
            states = {node.cluster.sharing_tags.get(name) for node in self.nodes.values()}
            if len(states) > 1:
                return f"I10 the nodes disagree about {name}: {states}"
            active = [n.number for n in self.nodes.values() if n.cluster.sharing_tags.is_active(name)]
            if len(active) > 1:
                return f"I10 nodes {active} are active for {name}"
        return ""

    def _check_counts(self) -> str:
        names = sorted(
            {n for node in self.nodes.values() for n in node.cluster.profile_and_rate_limit_counts.local_counts}
        )
        for kind, name in names:
            expected = sum(
                n.cluster.profile_and_rate_limit_counts.local_counts.get((kind, name), 0) for n in self.nodes.values()
            )
            for node in self.nodes.values():
                total = node.cluster.profile_and_rate_limit_counts.sum_over_all_nodes(kind, name, self.now)
                if total != expected:
                    return f"I9 node {node.number} counts {total} of {name!r}, there are {expected}"
        return ""


def run(seed: int, without: frozenset[int] = frozenset()) -> Outcome:
    """Run the simulation for a seed and return the outcome."""
    was_enabled = gc.isenabled()
    gc.disable()  # a run is short, and garbage collection would take half of its time
    try:
        return Simulation(seed, without).run()
    finally:
        if was_enabled:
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
