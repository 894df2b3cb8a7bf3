"""The faults of the simulation. Each is a generator that yields the seconds until its next step.

A fault begins and ends with both nodes running, connected and synchronised.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from tests.simulation.nodes.network import Network
from tests.support.cluster.simulated_node import CLUSTERER, TIMEKEEPER, SimulatedNode

SYNC_S: Final = 3.0  # time for a node to catch up before the next fault
Steps = Iterator[float]


class Faults:
    """Injects faults, and acts as keepalived or the anycast router."""

    def __init__(self, network: Network, is_anycast: bool) -> None:
        self.network, self._is_anycast = network, is_anycast
        self._uniform = network.random.uniform
        self.active, self.standby = network.random.sample(network.nodes, 2)
        self._snapshots: dict[int, dict[str, bytes]] = {}
        # when a node's latest changes may not have reached its peer, as (time, node)
        self.replication_cuts: list[tuple[float, int]] = []
        self.split_brains: list[tuple[float, float]] = []  # when both nodes served, unconnected
        self.outages: list[tuple[float, float]] = []  # when a single node could not have served either
        self.media_recoveries: list[tuple[float, float]] = []  # when calls may be silent
        self.relay_stalls: list[tuple[float, float]] = []  # when new calls may fail, but no call may be moved
        self.problems: list[str] = []
        self._route_normally()

    def take_snapshots(self) -> None:
        """Save both nodes' files for `restore`."""
        self._snapshots = {node.number: node.take_snapshot() for node in self.network.nodes}

    def _route_normally(self) -> None:
        if self._is_anycast:
            self.network.routes = [*self.network.nodes]
        else:
            self._route_to(self.active)

    def _route_to(self, node: SimulatedNode) -> None:
        self.network.trace(f"* traffic goes to node {node.number}")
        self.network.routes = [node]
        if not self._is_anycast:
            for simulated_node in self.network.nodes:
                self.network.set_address(simulated_node, simulated_node is node)

    def _fail_over(self) -> None:
        self.active, self.standby = self.standby, self.active
        self._route_to(self.active)

    def cut_replication(self, *nodes: SimulatedNode) -> None:
        """Record that the latest changes of these nodes may not reach their peers."""
        self.replication_cuts += [(self.network.scheduler.now, node.number) for node in nodes]

    def _power_off(self, node: SimulatedNode) -> None:
        self.network.trace(f"* node {node.number} is killed")
        self.cut_replication(node)
        node.kill()

    def _restart(self, node: SimulatedNode) -> Steps:
        self.network.trace(f"* node {node.number} starts")
        node.start()
        yield SYNC_S
        self._route_normally()

    def _power_off_standby(self) -> Steps:
        self._power_off(self.standby)
        yield self._uniform(0.5, 3)
        self._route_to(self.active)
        yield self._uniform(0, 6)

    # -- Processes ---------------------------------------------------------------------------------

    def worker(self) -> Steps:
        """A worker of the active node crashes, between two messages or just before it sends one."""
        node, call_later = self.active, self.network.scheduler.call_later

        def on_crash(role: str) -> None:
            self.network.trace(f"* {role} of node {node.number} has crashed")
            call_later(self._uniform(0.05, 0.5), node.start_process, role)

        node.on_crash, node.crash_after_sends = on_crash, self.network.random.randrange(6)
        yield self._uniform(0, 2)
        if node.crash_after_sends >= 0:
            node.crash_after_sends = -1
            role = self.network.random.choice(node.workers)
            node.kill_process(role)
            on_crash(role)
        yield 1.0

    def helper(self) -> Steps:
        """A timekeeper or a clusterer crashes."""
        node = self.network.random.choice(self.network.nodes)
        role = self.network.random.choice((TIMEKEEPER, CLUSTERER))
        self.network.trace(f"* {role} of node {node.number} has crashed")
        node.kill_process(role)
        yield self._uniform(0.05, 0.3)
        node.start_process(role)
        yield SYNC_S

    def crash(self) -> Steps:
        """The active server is killed, and is restarted before the virtual IP moves."""
        self._power_off(self.active)
        yield self._uniform(0.2, 1.5)
        yield from self._restart(self.active)

    def pause(self) -> Steps:
        """All processes of the active server stop for a moment, and the traffic stays with it."""
        self.network.trace(f"* node {self.active.number} pauses")
        self.active.paused_until = self.network.scheduler.now + self._uniform(0.5, 2)
        yield 2 + SYNC_S

    def restart(self) -> Steps:
        """The active server is restarted cleanly, and the traffic stays with it."""
        self.network.trace(f"* node {self.active.number} stops")
        self.active.stop()
        yield self._uniform(0.5, 2)
        yield from self._restart(self.active)

    # -- Nodes -------------------------------------------------------------------------------------

    def move(self) -> Steps:
        """The virtual IP moves to the standby."""
        self._fail_over()
        yield 1.0
        self._route_normally()

    def bounce(self) -> Steps:
        """The virtual IP moves to the standby and back."""
        self._fail_over()
        yield self._uniform(0.3, 6)
        yield from self.move()

    def kill(self) -> Steps:
        """The active node loses power, and boots again after the failover."""
        self._power_off(self.active)
        yield self._uniform(0.5, 1.5)
        self._fail_over()
        yield self._uniform(1, 12)
        yield from self._restart(self.standby)

    def drain(self) -> Steps:
        """The active node gives up the virtual IP, shuts down cleanly and is started again."""
        self._fail_over()
        yield self._uniform(0.05, 1)
        self.standby.stop()
        yield self._uniform(0.5, 8)
        yield from self._restart(self.standby)

    def reboot(self) -> Steps:
        """The standby loses power and boots again."""
        yield from self._power_off_standby()
        yield from self._restart(self.standby)

    def wipe(self) -> Steps:
        """The standby comes back with an empty `runtime_dir`."""
        yield from self._power_off_standby()
        self.standby.erase_disk()
        yield from self._restart(self.standby)

    def restore(self) -> Steps:
        """The standby is restored from an earlier snapshot of its `runtime_dir`."""
        yield self._uniform(2, 12)
        yield from self._power_off_standby()
        self.standby.restore_snapshot(self._snapshots[self.standby.number])
        yield from self._restart(self.standby)

    def clock(self) -> Steps:
        """One node's wall clock steps by up to half a minute, and is corrected later."""
        node = self.network.random.choice(self.network.nodes)
        for offset_s in (self._uniform(5, 30) * self.network.random.choice((-1, 1)), 0.0):
            self.network.trace(f"* the clock of node {node.number} is off by {offset_s:.1f} s")
            node.clock_offset_s = offset_s
            yield self._uniform(SYNC_S, 10)

    # -- The network -------------------------------------------------------------------------------

    def link(self) -> Steps:
        """The cluster link fails, while all traffic goes to one node."""
        self._route_to(self.active)
        yield 0.1
        self.network.is_link_up = False
        yield self._uniform(1, 35)
        yield from self._heal()

    def isolate(self) -> Steps:
        """The standby is cut off from everything, so it takes the virtual IP too."""
        self._route_to(self.active)
        yield 0.1
        self.network.set_links(self.standby, 0, 0)
        yield 0.8
        self.standby.set_destination_address(True)
        yield self._uniform(1, 45)
        yield from self._heal()

    def unplug(self) -> Steps:
        """The active node is cut off from everything and keeps the virtual IP."""
        self.cut_replication(self.active)
        self.active, self.standby = self.standby, self.active
        self.network.set_links(self.standby, 0, 0)
        yield self._uniform(0.5, 1.5)
        self.active.set_destination_address(True)
        self.network.routes = [self.active]
        yield self._uniform(1, 40)
        yield from self._heal()

    def split(self) -> Steps:
        """Split brain: both nodes have the virtual IP, and the router alternates between them."""
        started_at = self._cut_link()
        yield 0.8
        self.standby.set_destination_address(True)
        for step in range(1, self.network.random.randint(2, 5)):
            self.network.routes = [(self.active, self.standby)[step % 2]]
            self.network.trace(f"* traffic goes to node {self.network.routes[0].number}")
            yield self._uniform(1, 7)
        self.split_brains.append((started_at, self.network.scheduler.now + SYNC_S))
        yield from self._heal()

    def stranded(self) -> Steps:
        """The cluster link fails, and later the virtual IP moves to the outdated standby."""
        started_at = self._cut_link()
        yield self._uniform(1, 8)
        for _ in range(self.network.random.randint(1, 2)):
            self._fail_over()
            yield self._uniform(1, 25)
        self.split_brains.append((started_at, self.network.scheduler.now + SYNC_S))
        yield from self._heal()

    def flap(self) -> Steps:
        """The cluster link fails and returns several times, while all traffic goes to one node."""
        self._route_to(self.active)
        for _ in range(self.network.random.randint(2, 5)):
            yield self._uniform(0.1, 2)
            self.network.is_link_up = False
            yield self._uniform(0.3, 4)
            self.network.is_link_up = True
        yield from self._heal()

    def _cut_link(self) -> float:
        """Cut the cluster link before both nodes get traffic; return the time."""
        self.cut_replication(*self.network.nodes)
        self.network.is_link_up = False
        return self.network.scheduler.now

    def _heal(self) -> Steps:
        self.network.trace("* the network is repaired")
        self.network.is_link_up = True
        self.network.set_links(self.standby, 1, 1)
        yield 0.3
        self._route_to(self.active)
        yield SYNC_S
        self._route_normally()


FAULTS: Final[dict[str, Callable[[Faults], Steps]]] = {
    each.__name__: each
    for each in (
        *(Faults.worker, Faults.helper, Faults.crash, Faults.move, Faults.bounce, Faults.kill),
        *(Faults.drain, Faults.reboot, Faults.wipe, Faults.restore, Faults.clock),
        *(Faults.link, Faults.isolate, Faults.unplug, Faults.split),
        *(Faults.stranded, Faults.flap, Faults.pause, Faults.restart),
    )
}
