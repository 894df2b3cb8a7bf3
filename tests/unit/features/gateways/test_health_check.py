"""Tests for OPTIONS pings to gateways: their format and their effect on gateway health."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.health_check import GatewayProber
from proxy.gateways import health
from proxy.shm.gateway_table import CONSECUTIVE_TIMEOUTS_FIELD, IS_DOWN_FIELD, LAST_RESPONSE_AT_FIELD
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, SharedClusterState
from sipherd.testing.fake_gateways import FakeGateways
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.world import World
from tests.support.cluster.peer_states import NODE_ISOLATED, set_peer_state
from tests.support.policy_text import EVERY_REQUEST

MEMBERS = {
    "north": {"uri": "sip:192.0.2.50", "listener": "192.0.2.100:5070"},
    "gone": {"uri": "sip:gone.example.net"},
    "pair": {"uri": "sip:pair.example.net", "listener": "192.0.2.100:5070"},
    "named": {"uri": "sip:192.0.2.51", "our_name": "sbc.example.net:5070"},
}
LISTENERS = ("192.0.2.100:5060", "192.0.2.100:5070")


class PingedGateway:
    """A worker that pings one gateway on the timekeeper's request."""

    def __init__(self, directory: Path, name: str = "north") -> None:
        script = directory / "routing.py"
        script.write_text(f"{EVERY_REQUEST}    request.reply(404)\n")
        self.kit = PolicyKit(script, gateways={"c": {"members": MEMBERS}}, listeners=LISTENERS)
        self.prober = GatewayProber(self.kit.world.worker)
        self.name = name
        self.number = 0

    def ping(self) -> list[Sent]:
        """Send the next OPTIONS ping and return the messages sent."""
        self.number += 1
        self.prober.send_options_ping(b"probe%d@here\0%b" % (self.number, self.name.encode()))
        return self.kit.world.collect_sent_messages()

    def state(self, field: int) -> int:
        """Return field `field` of the gateway's row in the shared table."""
        table = self.kit.world.worker.features[Gateways].state_table
        return table.read_u32(table.find_row(self.name.encode()), field)


def test_ping_is_sent_from_listener_of_gateway(tmp_path):
    (datagram,) = PingedGateway(tmp_path).ping()
    assert (str(datagram), datagram.listener) == ("192.0.2.50:5060 OPTIONS sip:192.0.2.50", 1)
    message = datagram.message
    assert (message.call_id, message.cseq, message.max_forwards) == (b"probe1@here", 1, 70)
    assert message.via.host == b"192.0.2.100"
    assert datagram.header("Contact") == "<sip:192.0.2.100:5070>"
    assert datagram.header("From") == "<sip:probe@192.0.2.100:5070>;tag=probe1"


def test_lost_ping_does_not_count_on_a_node_that_is_cut_off(tmp_path):
    probed = PingedGateway(tmp_path)
    world, cluster = probed.kit.world, SharedClusterState.create(None, 1)
    gateways, world.cluster = world.worker.features[Gateways], cluster
    world.start_worker()
    world.worker.features[Gateways], probed.prober = gateways, GatewayProber(world.worker)
    for state, failures in ((NODE_ISOLATED, 0), (PEERS_IN_SYNC, 1)):
        set_peer_state(cluster, state)
        probed.ping()
        probed.kit.advance(3)
        assert probed.state(CONSECUTIVE_TIMEOUTS_FIELD) == failures


def test_ping_uses_our_name_in_contact(tmp_path):
    (datagram,) = PingedGateway(tmp_path, "named").ping()
    assert datagram.header("Contact") == "<sip:sbc.example.net:5070>"


@pytest.mark.parametrize(("status", "misses"), [(200, 0), (404, 0), (503, 1)])
def test_any_response_but_503_counts_as_up(tmp_path, status, misses):
    probed = PingedGateway(tmp_path)
    (datagram,) = probed.ping()
    probed.kit.answer(datagram, status)
    assert probed.state(CONSECUTIVE_TIMEOUTS_FIELD) == misses
    table, now_ms = (probed.kit.world.worker.features[Gateways].state_table, int(probed.kit.world.now * 1_000))
    assert table.read_u64(table.find_row(b"north"), LAST_RESPONSE_AT_FIELD) == (0 if misses else now_ms)
    probed.kit.advance(40)
    assert probed.state(CONSECUTIVE_TIMEOUTS_FIELD) == misses, "a failed ping is counted once"


def test_gateway_is_down_after_3_timeouts_until_2_responses(tmp_path):
    probed = PingedGateway(tmp_path)
    for misses in (1, 2, 3):
        assert not probed.state(IS_DOWN_FIELD)
        probed.ping()
        probed.kit.advance(1.9)
        assert probed.state(CONSECUTIVE_TIMEOUTS_FIELD) == misses - 1
        probed.kit.advance(0.2)
        assert probed.state(CONSECUTIVE_TIMEOUTS_FIELD) == misses
    assert probed.kit.log == ["gateway is down {'gateway': 'north', 'reason': b'no answer'}"]
    for is_down in (1, 0):
        (datagram,) = [
            sent_message for sent_message in probed.ping() if sent_message.message.call_id.startswith(b"probe")
        ]
        probed.kit.answer(datagram, 200)
        assert probed.state(IS_DOWN_FIELD) == is_down
    assert probed.kit.log[-1] == "gateway is up again {'gateway': 'north'}"


def test_gateway_that_ignores_options_but_takes_calls_stays_up(tmp_path):
    probed = PingedGateway(tmp_path)
    table = probed.kit.world.worker.features[Gateways].state_table
    health.record_gateway_success(table, table.find_row(b"north"), 1, 1)  # a response to a call
    for takes_calls, is_down in ((False, 0), (True, 1)):
        if takes_calls:
            probed.kit.answer(probed.ping()[-1], 200)
        for _ in range(3):
            probed.ping()
            probed.kit.advance(2.1)
        assert probed.state(IS_DOWN_FIELD) == is_down


@pytest.mark.parametrize(("name", "reason"), [("gone", b"no address"), ("north", b"no answer")])
def test_down_reason_distinguishes_dns_failure_from_503(tmp_path, name, reason):
    probed = PingedGateway(tmp_path, name)
    for _ in range(3):
        assert [probed.kit.answer(datagram, 503) for datagram in probed.ping()] == [[]] * (name == "north")
    assert probed.kit.log == [f"gateway is down { {'gateway': name, 'reason': reason} }"]


def test_dns_timeout_is_not_reported_as_no_address(tmp_path):
    probed = PingedGateway(tmp_path, "gone")
    probed.kit.world.is_dns_delayed = True
    for _ in range(3):
        probed.ping(), probed.kit.advance(2.1)
    assert probed.kit.log == ["gateway is down {'gateway': 'gone', 'reason': b'no answer'}"]


@pytest.mark.parametrize("first", [0, 503])
@pytest.mark.parametrize(("second", "misses"), [(200, 0), (503, 1), (0, 1)])
def test_gateway_is_up_while_any_of_its_addresses_is(tmp_path, first, second, misses):
    """Like calls, pings fail over to the next address (RFC 3263 §4.3)."""
    probed, addresses = (PingedGateway(tmp_path, "pair"), (address("192.0.2.60:5060"), address("192.0.2.61:5060")))
    kit = probed.kit
    kit.world.names[b"pair.example.net"] = addresses
    (sent_message,) = probed.ping()
    again = (kit.answer(sent_message, first) if first else kit.advance(2.1))[-1]
    assert ((sent_message.to, again.to), again.listener, probed.state(CONSECUTIVE_TIMEOUTS_FIELD)) == (addresses, 1, 0)
    assert again.message.branch != sent_message.message.branch
    if second:
        kit.answer(again, second)
    kit.advance(40)
    assert probed.state(CONSECUTIVE_TIMEOUTS_FIELD) == misses


def test_each_address_is_pinged_once_with_its_own_timeout(tmp_path):
    probed, addresses = (PingedGateway(tmp_path, "pair"), (*map(address, ("192.0.2.60:5060", "192.0.2.61:5060")),))
    kit = probed.kit
    kit.world.names[b"pair.example.net"] = addresses
    (datagram,) = probed.ping()
    kit.advance(1.5)
    kit.world.names[b"pair.example.net"] = addresses[::-1]  # SRV records are reordered on each lookup
    (again,) = kit.answer(datagram, 503)
    assert [datagram.to for datagram in (again, *kit.advance(1))] == [addresses[1]] * 2, "retransmitted after T1"
    assert (kit.answer(again, 200), probed.state(CONSECUTIVE_TIMEOUTS_FIELD)) == ([], 0)


def test_removed_gateway_is_not_pinged_and_its_response_is_ignored(tmp_path):
    assert PingedGateway(tmp_path, "another").ping() == []
    probed = PingedGateway(tmp_path)
    (datagram,), worker = probed.ping(), probed.kit.world.worker
    worker.features[Gateways] = Gateways(
        {}, worker.features[Gateways].state_table, worker.features[Gateways].random_float_function
    )
    assert (probed.kit.answer(datagram, 200), probed.kit.log) == ([], [])


def test_refused_connection_counts_although_the_gateway_has_never_responded_to_a_ping(tmp_path):
    world = World(tmp_path, streams=("tcp:192.0.2.100:5060",))
    FakeGateways({"c": {"members": {"north": {"uri": "sip:192.0.2.50;transport=tcp"}}}}, {}).install(world)
    table = world.worker.features[Gateways].state_table
    health.record_gateway_success(table, table.find_row(b"north"), 1, 1)  # a response to a call
    world.unreachable_addresses.add(address("192.0.2.50:5060;transport=tcp"))
    for number in range(3):
        GatewayProber(world.worker).send_options_ping(b"probe%d@here\0north" % number)
        assert not world.collect_sent_messages()
    assert world.log.events == [("warning", "gateway is down", {"gateway": "north", "reason": b"unreachable"})]
