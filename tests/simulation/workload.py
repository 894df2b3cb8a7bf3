"""The simulated workload: registrations, calls, gateway changes and failovers."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT
from tests.simulation.node import Node
from tests.support.cluster.simulated_store import CONTACTS, LOCATION
from tests.support.cluster.simulated_trunk import LIMITS, SimulatedQuotas

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

AORS = [b"user%d@example.com" % number for number in range(14)]
CALLS = [b"call%d\0from" % number for number in range(6)]
GATEWAYS = [b"1 192.0.2.%d:5060" % number for number in range(3)]
LONG_LIFETIME_S = 3_600


class Workload:
    """Generates random registrations, calls, count updates and sharing tag moves."""

    def __init__(self, simulation: Simulation, rng: Random) -> None:
        self.simulation = simulation
        self.rng = rng
        self.cseqs: dict[tuple[bytes, bytes], int] = {}
        self.pause_ms = rng.choice((8, 25, 80))
        self.lifetimes_s = (
            LONG_LIFETIME_S,
            LONG_LIFETIME_S,
            LONG_LIFETIME_S,
            max(2, simulation.shape.ms(12_000) // 1000),
        )
        self.end = 0
        self.call_rng = Random(rng.random())
        self.node_bias = self.call_rng.choice((1, 1, 3))  # in some clusters one node gets more calls

    def start(self, end: int) -> None:
        """Generate load from now until `end`."""
        self.end = end
        self.simulation.call_at(self.simulation.now + 5, self._run_next_action)
        self.simulation.call_at(self.simulation.now + 5, self._dial)

    def _dial(self) -> None:
        """Try a call over a carrier, and schedule its hangup and the next call."""
        simulation, rng = self.simulation, self.call_rng
        if simulation.now >= self.end:
            return
        simulation.call_at(simulation.now + 1 + int(simulation.shape.ms(60) * rng.random()), self._dial)
        node = simulation.nodes[1 + int(len(simulation.nodes) * rng.random() ** self.node_bias)]
        name = rng.choice(list(LIMITS))
        if node.alive and simulation.now >= node.paused_until and node.quotas.call(name):
            simulation.invariants.on_call_routed(node, name)
            length = simulation.shape.ms(1_500 * rng.random())
            simulation.call_at(simulation.now + length, self._hang_up, node, node.quotas, name)

    def _hang_up(self, node: Node, quotas: SimulatedQuotas, name: bytes) -> None:
        """End a call, or retry later if its node is down."""
        if node.alive or quotas is not node.quotas:
            quotas.calls[name] -= 1
        else:
            self.simulation.call_at(self.simulation.now + 50, self._hang_up, node, quotas, name)

    def _run_next_action(self) -> None:
        simulation, rng = self.simulation, self.rng
        if simulation.now >= self.end:
            return
        pause = 1 + int(2 * self.pause_ms * rng.random())
        simulation.call_at(simulation.now + pause, self._run_next_action)
        number = 1 + int(len(simulation.nodes) * rng.random())
        action = rng.random()
        node = simulation.nodes[number]
        if not node.alive:
            return
        if action < 0.52:
            self._register(node)
        elif action < 0.65:
            self._unregister(node)
        elif action < 0.68:
            self._unregister_all(node)
        elif action < 0.87:
            key = self._pick_biased(CALLS)
            version = node.change_call(key, simulation.now)
            simulation.log_event("call {!r} at {}: {:x}", key, number, version)
        elif action < 0.90:
            key = rng.choice(GATEWAYS)
            version = node.change_destination(key, simulation.now)
            simulation.log_event("gateway {!r} at {}: {:x}", key, number, version)
        elif action < 0.94:
            self._set_count(node)
        elif action < 0.97:
            self._move_tag(node)
        else:
            node.sweep(simulation.now)
        if simulation.now >= node.paused_until:
            simulation.wake(node, simulation.now + 1)

    def _pick_biased(self, names: list[bytes]) -> bytes:
        """Pick a name, with a strong bias towards the first ones."""
        return names[int(len(names) * self.rng.random() ** 2)]

    def _register(self, node: Node) -> None:
        aor, contact = self._pick_biased(AORS), self._pick_biased(CONTACTS)
        lifetime_s = self.rng.choice(self.lifetimes_s) if contact != CONTACTS[-1] else 0
        cseq = self.cseqs[aor, contact] = self.cseqs.get((aor, contact), 0) + 1
        version = node.register(aor, contact, cseq, lifetime_s, self.simulation.now)
        self.simulation.log_event("register {!r} {!r} at {}: {:x}", aor, contact, node.number, version)
        part = (LOCATION, aor, contact)
        self.simulation.invariants.on_registered(node, part, cseq, version)

    def _unregister(self, node: Node) -> None:
        aor, contact = self._pick_biased(AORS), self._pick_biased(CONTACTS)
        cseq = self.cseqs[aor, contact] = self.cseqs.get((aor, contact), 0) + 1
        version = node.unregister(aor, contact, cseq, self.simulation.now)
        self.simulation.log_event("unregister {!r} {!r} at {}: {:x}", aor, contact, node.number, version)

    def _unregister_all(self, node: Node) -> None:
        aor = self._pick_biased(AORS)
        version = node.unregister_all(aor, self.simulation.now)
        self.simulation.log_event("unregister {!r} * at {}: {:x}", aor, node.number, version)

    def burst(self, node: Node, size: int) -> None:
        """Make more changes at once than the change ring holds."""
        if node.alive:
            for _ in range(size):
                self._register(node)

    def _set_count(self, node: Node) -> None:
        kind = self.rng.choice((COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT))
        count = self.rng.randint(0, 5)
        node.cluster.profile_and_rate_limit_counts.set_local_count(kind, self.rng.choice((b"trunk", b"alice")), count)

    def _move_tag(self, node: Node) -> None:
        simulation = self.simulation
        wall = node.wall(simulation.now)
        name = self.rng.choice(("vip", "vip2"))
        if self.rng.random() < 0.3:
            epoch = node.cluster.deactivate_sharing_tag(name, simulation.now, wall)
        else:
            epoch = node.cluster.activate_sharing_tag(name, simulation.now, wall)
        simulation.log_event("tag {} at {}: {:x}", name, node.number, epoch)
