"""Runs the billing scenarios over UDP through the tutorial's active/standby pair, with two workers on each node."""

from __future__ import annotations

import tomllib
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger import audit, setup
from tests.simulation.billing.failing_writes import FailingWrites
from tests.simulation.billing.misbehaviour import ACCOMPLICE_IP, Misbehaviour
from tests.simulation.billing.network import LATENCY_S, Network, Results, needs_response, respond_as_accomplice
from tests.simulation.billing.node import TRUNK_HOSTS, build_policy_source, describe_gateway_sets
from tests.simulation.billing.party import Party
from tests.simulation.billing.simulation import CULPRITS, Scenario, Simulation
from tests.simulation.billing.sites import PRIVATE_IP, Site
from tests.support.cluster.simulated_machine import Machine
from tests.support.cluster.simulated_node import CLUSTER_LATENCY_S, SimulatedNode, to_sockaddr
from workers.control.commands.dialog_base import mark_dialog_for_termination
from workers.settings.storage import DialogSettings

_SITE: Final = Site("udp", "public")
_SYNC_S: Final = 6  # until two new nodes are synchronised
_QUIET_S: Final = 75  # longer than any party delays a message or an answer


class ClusterNetwork(Network):
    """The network around whole nodes, of which the first has the virtual IP."""

    def __init__(self, machine: Machine, seed: int, misbehaviour: Misbehaviour, is_tracing: bool) -> None:
        machine.reset(seed)
        super().__init__(machine.scheduler, misbehaviour, is_tracing)
        self.machine, self.random = machine, Random(seed)
        self.nodes: list[SimulatedNode] = []
        self.last_message_at = 0.0

    def _deliver_from_party(self, party: Party, data: bytes) -> None:
        self._trace_message(f"{party.user} sends", data)
        self.nodes[0].receive_datagram(to_sockaddr((party.host, party.site.port)), data)

    def send_from_node(self, node: SimulatedNode, data: bytes, address: tuple[str, int]) -> None:
        message, party = ReceivedSipMessage(data), self.parties.get(address[0])
        self.last_message_at = self.scheduler.now
        if address[0] in self.abandoned_hosts:
            return
        if party is None or not node.has_address:
            self.problems.append(f"node {node.number} sends {message.start_line} to {address}")
            if address[0] == ACCOMPLICE_IP and needs_response(message):
                node.receive_datagram(to_sockaddr(address), respond_as_accomplice(message))
        elif not party.is_offline:
            self.scheduler.call_later(LATENCY_S, self._deliver_to_party, party, message)

    def send_frame(self, sender: SimulatedNode, peer: int, frame: bytes) -> None:
        self.scheduler.call_later(CLUSTER_LATENCY_S, self.nodes[peer - 1].receive_frame, frame)

    def disconnect(self, party: Party) -> None:
        """Do nothing, because UDP has no connections."""

    def end_all_calls(self) -> None:
        node = self.machine.node = self.nodes[0]
        tracker = node._processes[node.workers[0]].worker_context.dialog_tracker
        for key, _ in tracker.store.table.scan(0, 1_000)[0]:
            tracker.get_dialog(key).update(partial(mark_dialog_for_termination, now=tracker.store.wall))
        self.scheduler.run_until(self.scheduler.now + 1)  # until the next sweep

    def fail_some_writes(self, rng: Random) -> None:
        FailingWrites(self.nodes[0].tables.dialogs, rng, lambda error: self.trace(f"* a write fails with {error}"))

    def read_results(self) -> Results:
        cdrs = audit.read_cdrs(node.directory / setup.CDR_FILE for node in self.nodes)
        errors = [error for node in self.nodes for error in node.errors]
        return Results(cdrs, errors, sum(node.count_dialogs() for node in self.nodes))


class WholeNodeSimulation(Simulation):
    """A simulation with the processes of `tests/simulation/nodes`. `machine` must be installed."""

    network: ClusterNetwork

    def __init__(self, machine: Machine, scenario: Scenario, directory: Path, is_tracing: bool = False) -> None:
        self._machine = machine
        trouble = scenario.trouble if scenario.trouble in ("", *CULPRITS) else "both"
        scenario = scenario._replace(phone_transport=_SITE.transport, phone_network=_SITE.network, trouble=trouble)
        scenario = scenario._replace(trunk_transport=_SITE.transport, trunk_network=_SITE.network)
        super().__init__(scenario, directory, is_tracing)

    def _choose_sites(self) -> dict[str, Site]:
        return dict.fromkeys(TRUNK_HOSTS, _SITE)

    def _start_server(
        self, directory: Path, sites: dict[str, Site], dialogs: DialogSettings, is_tracing: bool
    ) -> Network:
        network = ClusterNetwork(self._machine, self.scenario.seed, self.misbehaviour, is_tracing)
        for number in setup.NODE_IPS:
            home = directory / str(number)
            settings = tomllib.loads(setup.build_config(number, home)) | {
                "workers": {"udp": 2},
                "listen": {"udp": [f"{_SITE.listener}={_SITE.server}"]},
                "gateways": {name: each | {"probe": 0} for name, each in describe_gateway_sets(sites).items()},
            }
            settings["dialog"] |= {
                "options_ping_interval": dialogs.options_ping_interval,
                "when_full": dialogs.when_full,
            }
            settings["cluster"]["tags"]["vip"]["address"] = PRIVATE_IP
            network.nodes.append(
                SimulatedNode(number, home, network, settings, build_policy_source(self.scenario.hiding))
            )
        return network

    def run(self) -> list[str]:
        self.network.nodes[0].set_destination_address(True)
        try:
            for node in self.network.nodes:
                node.start()
            self.wait(_SYNC_S)
            return self.run_calls()
        finally:
            for node in self.network.nodes:
                node.kill()

    def run_calls(self) -> list[str]:
        """Run the scenario through the started nodes, and return its violations."""
        return super().run()

    def wait(self, seconds: float) -> None:
        """Advance the simulated time. Stop early if all calls are long over, because idle nodes cost CPU time too."""
        network, end = self.network, self.network.scheduler.now + seconds
        while (left_s := end - network.scheduler.now) > LATENCY_S:
            super().wait(min(left_s, 5))
            is_quiet = network.scheduler.now > network.last_message_at + _QUIET_S
            if is_quiet and not self.list_connected_legs() and not network.nodes[0].count_dialogs():
                return
