"""A request that fails before it has left the node counts neither for nor against a gateway."""

import pytest

from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.health_check import GatewayProber
from proxy.shm import gateway_table as fields
from sipherd.testing.fake_worker import address
from tests.support.calls.bench import with_policy
from tests.support.features.fake_media_relay import FakeRelaySet, sdp
from tests.support.features.gateway_calls import requests

NORTH = "192.0.2.50:5060"


class Node:
    def __init__(self, directory, uri=f"sip:{NORTH}"):
        body = "request.anchor_media()\nawait request.relay_to('trunk')"
        self.kit = with_policy(directory, body, gateways={"trunk": {"members": {"north": {"uri": uri}}}})
        self.relay = FakeRelaySet(self.kit.world).relay
        self.layer = self.kit.world.worker.transaction_layer

    def call(self, before_relay_responds=lambda: None, **headers):
        """Place a call that nobody responds to, and return the INVITEs that were sent."""
        self.relay.defers_responses = True
        headers = {"Content-Type": "application/sdp", **{k.replace("_", "-"): v for k, v in headers.items()}}
        sent = self.kit.request("INVITE", "sip:+4930@example.com", headers=headers, body=sdp(4000))
        before_relay_responds()
        self.relay.respond()
        return requests(sent + self.kit.advance(0.01) + self.kit.advance(40))

    def charges(self):
        """Return the gateway's attempts, timeouts and consecutive failed health checks."""
        table = self.kit.world.worker.features[Gateways].state_table
        row = table.find_row(b"north")
        counters = (fields.CALLS_ATTEMPTED_COUNTER, fields.RESPONSE_TIMEOUTS_COUNTER)
        return (
            *(table.read_counter(row, each) for each in counters),
            table.read_u32(row, fields.CONSECUTIVE_TIMEOUTS_FIELD),
        )


def dead_relay(node):
    node.relay.is_unresponsive = True
    return node.call()


def relay_without_ports(node):
    node.relay.failure = b"Ran out of ports"
    return node.call()


def transaction_limit(node):
    return node.call(lambda: setattr(node.layer, "capacity", 0))


def exhausted_max_breadth(node):
    return node.call(Max_Breadth="0")


@pytest.mark.parametrize("fail", [dead_relay, relay_without_ports, transaction_limit, exhausted_max_breadth])
def test_local_failure_is_not_charged(tmp_path, fail):
    node = Node(tmp_path)
    assert (fail(node), node.charges()) == ([], (0, 0, 0))


def test_silent_gateway_is_charged(tmp_path):
    node = Node(tmp_path)
    assert node.call()
    assert node.charges() == (1, 1, 1)


@pytest.mark.parametrize("uri", [f"sip:{NORTH}", "sip:gone.example.net"])
def test_unusable_address_fails_the_health_check_but_is_no_attempt(tmp_path, uri):
    node = Node(tmp_path, uri)
    node.kit.world.unreachable_addresses.add(address(NORTH))
    assert (node.call(), node.charges()) == ([], (0, 0, 1))


def test_ping_at_the_transaction_limit_is_not_charged(tmp_path):
    node = Node(tmp_path)
    node.layer.capacity = 0
    GatewayProber(node.kit.world.worker).send_options_ping(b"probe@here\0north")
    assert (node.kit.advance(3), node.charges()) == ([], (0, 0, 0))
