"""Which node serves after a series of events, with and without a witness, and with each kind of router.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.lease_cases [--all] [--trace] [CASE ...]
"""

from __future__ import annotations

import argparse
import gc
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

import orjson

from proxy.shm.verdicts import Verdict, read_verdict
from tests.simulation.nodes.__main__ import TMPFS_DIR
from tests.simulation.nodes.keepalived import start_keepalived
from tests.simulation.nodes.network import KEEPALIVE_PHONE
from tests.simulation.nodes.service_monitor import ServiceMonitor
from tests.simulation.nodes.simulation import Scenario, Simulation
from tests.support.cluster.simulated_machine import Machine
from tests.support.cluster.simulated_node import CLUSTERER, SimulatedNode, to_sockaddr
from workers.runtime.internal_messages import InternalMessage

_ROUTERS: Final = (("TCP", "ARP"), ("ARP",), ())
_OPTIONS: Final = (
    b"OPTIONS sip:example.com SIP/2.0\r\nVia: SIP/2.0/UDP monitor.example.com;rport;branch=z9hG4bK%d\r\n"
    b"From: <sip:monitor@example.com>;tag=1\r\nTo: <sip:example.com>\r\nCall-ID: ping-%d\r\nCSeq: 1 OPTIONS\r\n\r\n"
)


def send_command(node: SimulatedNode, name: str, **arguments: object) -> None:
    request = orjson.dumps({"number": 1, "name": name, "arguments": arguments})
    node.send_to_clusterer(bytes((InternalMessage.CLUSTER_COMMAND,)) + request)


class Pair:
    """Two idle nodes under keepalived, of which `first` serves at the beginning."""

    def __init__(self, simulation: Simulation) -> None:
        self.network, self.scenario = simulation.network, simulation.scenario
        self.first, self.second = simulation.faults.active, simulation.faults.standby
        for node in self.network.nodes:
            node.start()
        self.wait(0.5)
        self.keepalived = {} if self.scenario.is_anycast else start_keepalived(self.network, 0.15)
        self.wait(0.5)

    def wait(self, seconds: float) -> None:
        self.network.scheduler.run_until(self.network.scheduler.now + seconds)

    def expect(self, node: SimulatedNode | None, within_s: float = 0.0) -> None:
        """Require that only `node` serves and has the virtual IP, at the latest after `within_s`."""
        deadline, expected = self.network.scheduler.now + within_s, [node] * bool(node)
        while (serving := [x for x in self.network.nodes if x.is_acting and x.has_address]) != expected:
            assert self.network.scheduler.now < deadline, f"at {deadline:.2f} s, {[x.number for x in serving]} serve"
            self.wait(0.05)

    def expect_no_change(self, seconds: float) -> None:
        """Require that no tag and no address changes for so long."""

        def read_state() -> object:
            states = (node.tables.cluster_state for node in self.network.nodes if node.tables and node.has_address)
            return [state.version_of_sharing_tag(b"vip") for state in states], len(self.network.address_changes)

        before = read_state()
        self.wait(seconds)
        assert read_state() == before, f"something has changed before {self.network.scheduler.now:.2f} s"

    def reboot(self, node: SimulatedNode) -> None:
        node.kill()
        self.wait(0.2)
        node.start()

    def read_outages(self, node: SimulatedNode) -> list[str]:
        return orjson.loads(node.tables.cluster_status.read())["outages"]

    def has_problem(self, text: str) -> bool:
        """Return True if the first node's status has a failover problem with this text."""
        return any(
            text in each for each in orjson.loads(self.first.tables.cluster_status.read())["failover"]["problems"]
        )

    def silence_voters(self) -> None:
        self.network.router_probes, self.network.is_witness_reachable = (), False


def power_failure(pair: Pair) -> None:
    pair.first.kill()
    pair.expect(pair.second, 1.25)
    pair.first.start()
    pair.expect_no_change(4)


def slow_clusterer(pair: Pair) -> None:
    """The workers keep serving while the clusterer is restarted, and the standby sees that."""
    for absence_s in (0.05, 4):
        pair.first.kill_process(CLUSTERER)
        pair.expect_no_change(absence_s)
        pair.first.start_process(CLUSTERER)
        pair.expect_no_change(2)
    pair.expect(pair.first)


def short_pause(pair: Pair) -> None:
    pair.first.paused_until = pair.network.scheduler.now + 0.4
    pair.expect_no_change(3)


def machine_pauses(pair: Pair) -> None:
    """When it resumes, neither its old VRRP priority nor its release of the tag disturbs the new holder."""
    pair.wait(3)  # after its start alone, the holder has a raised priority
    pair.first.paused_until = pair.network.scheduler.now + 2
    pair.network.set_links(pair.first, 0, 0)
    pair.expect(pair.second, 1.25)
    state = pair.second.tables.cluster_state
    epoch = state.version_of_sharing_tag(b"vip")
    pair.wait(pair.first.paused_until - pair.network.scheduler.now)
    pair.network.set_links(pair.first, 1, 1)
    pair.network.is_link_up = False  # VRRP is back before the TCP connections are
    pair.wait(0.3)
    pair.network.is_link_up = True
    pair.wait(3)
    pair.expect(pair.second)
    assert state.version_of_sharing_tag(b"vip") == epoch, "the tag was activated again"


def last_node_goes_on(pair: Pair) -> None:
    """The peer dies, the other voters fall silent, and then the node pauses and its clusterer is restarted."""
    pair.second.kill()
    pair.expect_no_change(3)
    pair.silence_voters()
    pair.expect_no_change(6)
    pair.first.paused_until = pair.network.scheduler.now + 2
    pair.expect_no_change(2.1)
    pair.expect(pair.first)
    pair.first.kill_process(CLUSTERER)
    pair.first.start_process(CLUSTERER)
    pair.expect_no_change(4)
    pair.expect(pair.first)


def all_voters_fail_at_once(pair: Pair) -> None:
    pair.second.kill()
    pair.silence_voters()
    pair.expect_no_change(7)


def last_node_boots(pair: Pair) -> None:
    pair.first.kill()
    pair.network.is_witness_reachable = False
    pair.reboot(pair.second)
    pair.expect(pair.second, 4 if pair.scenario.has_witness else 2.2)


def last_node_boots_without_its_router(pair: Pair) -> None:
    pair.first.kill()
    pair.silence_voters()
    pair.reboot(pair.second)
    pair.expect(pair.second, 7)


def takeover_after_voters_have_failed(pair: Pair) -> None:
    pair.silence_voters()
    pair.expect_no_change(7)
    pair.first.kill()
    pair.expect(pair.second, 1.25)


def takeover_with_stopped_witness(pair: Pair) -> None:
    pair.first.kill()
    pair.network.machine.witness.is_running = False
    pair.expect(pair.second, 1.25)


def witness_lost_with_the_peer(pair: Pair) -> None:
    pair.first.kill()
    pair.network.is_witness_reachable = False
    pair.expect(pair.second, 1.25 if pair.scenario.router_probes else 5)
    pair.expect_no_change(6)


def witness_restarts_in_a_partition(pair: Pair) -> None:
    """Both nodes may serve while the witness is silent, but only one does once it is back."""
    if not pair.scenario.has_witness:
        return
    pair.network.can_nodes_reach_each_other = False
    pair.expect_no_change(2)
    pair.network.is_witness_reachable = False
    pair.network.machine.witness.keys = {}
    pair.wait(3)
    pair.network.is_witness_reachable = True
    pair.wait(2)
    assert sum(node.is_acting and node.has_address for node in pair.network.nodes) == 1
    pair.expect_no_change(3)


def deaf_standby_reboots(pair: Pair) -> None:
    """It tries the address now and then, which must disturb neither the holder nor, for long, the traffic."""
    if not pair.scenario.router_probes:
        return
    pair.network.set_links(pair.second, 1, 0)
    pair.reboot(pair.second)
    monitor = ServiceMonitor(pair.network)
    pair.wait(16)
    assert len(pair.network.address_changes) == 1 + 2 * 2, "the first holder, and two trials"
    assert (monitor.overlaps, monitor.idle_times[pair.first]) == ([], [])
    assert monitor.longest_outage_s <= 0.2


def nothing_responds_but_the_phones(pair: Pair) -> None:
    """The trial finds the phones. Without them, the operator's word is enough."""
    pair.first.kill()
    pair.silence_voters()
    pair.network.do_gateways_respond = False
    if pair.scenario.has_witness:
        pair.wait(3)
        send_command(pair.second, "activate", tag="vip")
        pair.expect(pair.second, 1)
    else:
        pair.network.send_keepalives()
        pair.expect(pair.second, 6)
    pair.expect_no_change(11)


def _send_requests(pair: Pair, numbers: range) -> None:
    for number in numbers:
        pair.first.receive_datagram(to_sockaddr(KEEPALIVE_PHONE), _OPTIONS % (number, number))
        pair.expect_no_change(0.05)


def _leave_holder_alone(pair: Pair) -> None:
    """Stop the standby, and let the holder handle requests for so long that it stops probing the gateways."""
    pair.wait(3)
    pair.second.kill()
    _send_requests(pair, range(140))
    pair.network.send_keepalives()


def last_node_closes_its_firewall(pair: Pair) -> None:
    """Its VRRP advertisements still leave, so it has to give up the address before a peer that boots can serve."""
    if pair.scenario.router_probes:
        _leave_holder_alone(pair)
        pair.network.close_host_firewall(pair.first)
        pair.second.start()
        pair.expect(pair.second, 15)


def last_node_outlasts_a_pause_of_its_router(pair: Pair) -> None:
    """The false alarm. While requests still arrive, the router may ignore the probes for any time."""
    _leave_holder_alone(pair)
    for seconds in (3, 6):
        pair.network.is_router_up = False
        pair.expect_no_change(seconds)
        pair.network.is_router_up = True
        pair.expect_no_change(3)
    pair.network.is_router_up = False
    _send_requests(pair, range(200, 500))
    pair.expect(pair.first)


def last_node_goes_deaf(pair: Pair) -> None:
    """The fault that looks the same: its VRRP advertisements still leave, and a peer boots."""
    if pair.scenario.router_probes:
        _leave_holder_alone(pair)
        pair.network.set_links(pair.first, 1, 0)
        pair.second.start()
        pair.expect(pair.second, 15)


def address_is_configured_on_both_nodes(pair: Pair) -> None:
    """The lease keeps the standby from serving, so that is no split brain."""
    pair.wait(3)
    assert not pair.has_problem("static"), "a false alarm"
    pair.keepalived[pair.second].is_running = False
    pair.network.set_address(pair.second, True)
    pair.wait(5)
    pair.expect(pair.first)
    assert pair.has_problem("static network configuration"), "the cause is not named"
    assert not any(map(pair.has_problem, ("split brain", "VRRP"))), "the advice is wrong"


def last_node_has_no_traffic(pair: Pair) -> None:
    """The false alarm: nothing is wrong, but no SIP message arrives."""
    _leave_holder_alone(pair)
    pair.expect_no_change(12)


def last_node_has_bursts_of_traffic(pair: Pair) -> None:
    """Whenever the traffic ends, the gateways must be probed again before their silence counts."""
    pair.wait(3)
    pair.second.kill()
    for count in range(10, 100, 7):
        _send_requests(pair, range(100 * count, 101 * count))
        pair.expect_no_change(3)


def last_node_loses_its_gateways(pair: Pair) -> None:
    """If only the gateways gave round trips, the node releases the address once, and a trial then finds the phones."""
    _leave_holder_alone(pair)
    pair.network.do_gateways_respond = False
    pair.wait(13)
    pair.expect(pair.first)
    pair.expect_no_change(12)


def standby_boots_behind_a_firewall(pair: Pair) -> None:
    pair.network.is_link_up = pair.network.is_vrrp_allowed = False
    pair.second.kill()
    pair.second.erase_disk()
    pair.second.start()
    pair.expect_no_change(7)
    pair.first.kill()
    pair.expect(pair.second, 1.25)


def older_holder_wins(pair: Pair) -> None:
    pair.network.can_nodes_reach_each_other = False
    pair.wait(3)
    pair.network.can_nodes_reach_each_other = True
    pair.wait(1)
    pair.expect(pair.first, 1)
    pair.expect_no_change(6)


def last_holder_returns_without_its_router(pair: Pair) -> None:
    """It leaves the lease to its better connected peer, which must not leave it to the last holder in turn."""
    if pair.scenario.has_witness or "TCP" not in pair.scenario.router_probes:
        return  # the case needs a network in which the router alone gives round trips
    pair.wait(6)
    pair.first.reaches_router = False
    for node in pair.network.nodes:
        pair.network.set_links(node, 0, 0)
    pair.wait(2)
    pair.network.set_links(pair.second, 1, 1)
    pair.keepalived[pair.first].is_running = False  # or it may win before the nodes have compared their links
    pair.network.set_links(pair.first, 1, 1)
    pair.expect(pair.second, 4)
    pair.expect_no_change(6)


def handover(pair: Pair) -> None:
    for holder, successor in ((pair.first, pair.second), (pair.second, pair.first)):
        send_command(holder, "hand_over")
        pair.expect(successor, 0.6)
        assert pair.network.address_changes[-1] - pair.network.address_changes[-2] < 0.2
        pair.expect_no_change(1)


def takeover_awaits_traffic(pair: Pair) -> None:
    """On an ordinary network the standby's probes end the wait at once. If nothing ever arrives, it lasts a minute."""

    def read_verdict_after(seconds: float, node: SimulatedNode) -> Verdict:
        pair.wait(seconds)
        return read_verdict(node.tables.cluster_state, b"").verdict

    send_command(pair.first, "hand_over")
    assert read_verdict_after(1.2, pair.second) is Verdict.SOLE, "a false alarm"
    pair.network.cloud_delay_s = 100
    send_command(pair.second, "hand_over")
    assert read_verdict_after(55, pair.first) is Verdict.ISOLATED, "the node does not wait"
    assert read_verdict_after(7, pair.first) is Verdict.SOLE, "the wait does not end"


def handover_to_stopped_keepalived(pair: Pair) -> None:
    pair.keepalived[pair.second].is_running = False
    send_command(pair.first, "hand_over")
    pair.wait(1)
    pair.expect(pair.first, 5.5)


def lossy_link(pair: Pair) -> None:
    """Loss at both nodes moves nothing. Loss that follows the traffic moves the address there and back only once."""
    for node in pair.network.nodes:
        pair.network.set_links(node, 1, 0.8, is_public_only=True)  # as if the router limited its responses
    pair.expect_no_change(6)
    for holder, standby, moves in (
        (pair.first, pair.second, 1),
        (pair.second, pair.first, 1),
        (pair.first, pair.second, 0),
    ):
        pair.network.set_links(standby, 1, 1)
        pair.network.set_links(holder, 0.8, 0.8, is_public_only=True)
        if not (moves and pair.scenario.router_probes):
            pair.expect_no_change(11)
            return
        pair.expect(standby, 11)


def maintenance(pair: Pair) -> None:
    send_command(pair.first, "maintenance", status=True)
    pair.expect(pair.second, 0.6)
    pair.reboot(pair.first)
    pair.second.kill()
    pair.wait(4)
    pair.expect(None)
    send_command(pair.first, "maintenance", status=False)
    pair.expect(pair.first, 1)


def outage_is_reported(pair: Pair) -> None:
    read_outages = partial(pair.read_outages, pair.second)
    send_command(pair.second, "maintenance", status=True)
    pair.wait(7)
    assert read_outages() == []
    pair.first.kill()
    pair.wait(7)
    remedy = "run `sipherd cluster maintenance off`"
    assert read_outages() == [f"no node serves 192.0.2.100: this node is in maintenance; {remedy}"], read_outages()
    send_command(pair.second, "maintenance", status=False)
    pair.expect(pair.second, 1)
    assert read_outages() == []


def paused_standby_reports_no_outage(pair: Pair) -> None:
    pair.wait(6)
    pair.second.paused_until = pair.network.scheduler.now + 13
    pair.network.set_links(pair.second, 0, 0)
    pair.wait(13.5)  # the holder's messages arrive only after it has resumed
    pair.network.set_links(pair.second, 1, 1)
    for _ in range(30):
        assert pair.read_outages(pair.second) == [], pair.read_outages(pair.second)
        pair.wait(0.1)


def keepalived_starts_late(pair: Pair) -> None:
    """A script has a minute to start it once the node is healthy."""
    pair.keepalived[pair.second].is_running = False
    pair.first.kill()
    pair.wait(1)  # its key at the witness expires
    pair.reboot(pair.second)
    pair.wait(55)
    assert pair.read_outages(pair.second) == []
    pair.wait(7)
    assert ["restart keepalived" in text for text in pair.read_outages(pair.second)] == [True]


def _lose_router(pair: Pair, attribute: str) -> None:
    """The holder's health check gives way, but not to a standby that has lost the router too."""

    def read_successor() -> int:
        return orjson.loads(pair.first.tables.cluster_status.read())["hand_over_to"]

    pair.wait(6)
    setattr(pair.second, attribute, False)
    pair.expect_no_change(8)
    assert pair.has_problem("lost its router"), "the standby's fault is not reported"
    setattr(pair.first, attribute, False)
    pair.expect_no_change(8)
    assert read_successor() == 0, "the holder gives way to a node without a router"
    setattr(pair.second, attribute, True)
    pair.wait(9)
    assert read_successor() == pair.second.number, "the holder does not give way"


def default_route_is_lost(pair: Pair) -> None:
    _lose_router(pair, "has_routes")


def only_the_router_is_cut_off(pair: Pair) -> None:
    if "ARP" in pair.scenario.router_probes:
        _lose_router(pair, "reaches_router")


def sip_port_is_blocked(pair: Pair) -> None:
    pair.wait(6)
    assert not pair.has_problem("has stopped responding"), "a false alarm"
    pair.second.send_address_probe = lambda _: None
    pair.expect_no_change(7)
    assert pair.has_problem("has stopped responding"), "the silent address is not reported"


def maintenance_of_the_last_node(pair: Pair) -> None:
    pair.second.kill()
    pair.wait(1)
    send_command(pair.first, "maintenance", status=True)
    pair.expect_no_change(2)
    pair.second.start()
    pair.expect(pair.second, 2)


def anycast_router(pair: Pair) -> None:
    """A node that reaches only its peer times nothing out. A router that stops responding to probes changes nothing."""

    def expect_cut_off(*nodes: SimulatedNode) -> None:
        pair.wait(6)
        states = {node: read_verdict(node.tables.cluster_state, b"").verdict for node in pair.network.nodes}
        assert [x for x in states if states[x] is Verdict.ISOLATED] == [*nodes], states.values()

    pair.network.set_links(pair.first, 0, 0, is_public_only=True)
    expect_cut_off(*[pair.first] * bool(pair.scenario.router_probes))
    pair.network.set_links(pair.first, 1, 1)
    expect_cut_off()
    pair.silence_voters()
    expect_cut_off()


CASES: Final[dict[str, Callable[[Pair], None]]] = {
    case.__name__: case
    for case in (
        *(power_failure, slow_clusterer, short_pause, last_node_goes_on, all_voters_fail_at_once, last_node_boots),
        *(last_node_boots_without_its_router, takeover_after_voters_have_failed, takeover_with_stopped_witness),
        *(witness_lost_with_the_peer, witness_restarts_in_a_partition, deaf_standby_reboots),
        *(last_holder_returns_without_its_router, last_node_has_bursts_of_traffic),
        *(nothing_responds_but_the_phones, outage_is_reported, keepalived_starts_late, machine_pauses),
        *(standby_boots_behind_a_firewall, older_holder_wins, handover, handover_to_stopped_keepalived),
        *(lossy_link, maintenance, maintenance_of_the_last_node, anycast_router),
        *(default_route_is_lost, only_the_router_is_cut_off, sip_port_is_blocked),
        *(last_node_closes_its_firewall, last_node_has_no_traffic, last_node_loses_its_gateways),
        *(last_node_outlasts_a_pause_of_its_router, last_node_goes_deaf, address_is_configured_on_both_nodes),
        *(takeover_awaits_traffic, paused_standby_reports_no_outage),
    )
}


def _run(name: str, scenario: Scenario, machine: Machine, directory: Path, is_tracing: bool) -> list[str]:
    simulation = Simulation(replace(scenario, is_anycast=name.startswith("anycast")), machine, directory, is_tracing)
    try:
        CASES[name](Pair(simulation))
        problems = [error for node in simulation.network.nodes for error in node.errors]
    except AssertionError as failure:
        problems = [str(failure)]
    for node in simulation.network.nodes:
        node.kill()
    for _, line, _ in simulation.network.lines or () if problems else ():
        print(line)
    return [f"{name}, {scenario}: {problem}" for problem in problems]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=CASES)
    parser.add_argument("--all", action="store_true", help="every router, instead of two in turn")
    parser.add_argument("--trace", action="store_true", help="print the logs of the failed cases")
    options, machine, problems = parser.parse_args(), Machine(), []
    gc.freeze()
    with tempfile.TemporaryDirectory(dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None) as directory, machine.installed():
        for seed, (name, has_witness) in enumerate(product(options.cases, (False, True))):
            for router in _ROUTERS if options.all else [_ROUTERS[seed % len(_ROUTERS)]]:
                scenario = Scenario(seed, (), False, 1, has_witness=has_witness, router_probes=router)
                problems += _run(name, scenario, machine, Path(directory), options.trace)
    print(*problems, sep="\n")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
