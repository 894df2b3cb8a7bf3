"""A gateway with `outbound_proxy` gets all requests at that proxy, with the carrier's domain in the Request-URI."""

from __future__ import annotations

import pytest

from proxy.features.gateways.addresses import GatewayAddresses
from proxy.features.gateways.health_check import GatewayProber
from proxy.features.gateways.registration import GatewayRegistration, TrunkRegistration
from sipherd.testing.policy_kit import PolicyKit
from workers.runtime.gateway_pools import expand_pool, list_pool_uris
from workers.runtime.gateways import gateway_entry_from_settings
from workers.settings.gateways import GatewaySetSettings, GatewaySettings

PROXY = "192.0.2.50:5070"
POLICY = """import sipherd
@sipherd.on_request("INVITE")
async def call(request):
    if request.gateway:
        request.reply(486)
    else:
        await request.relay_to("carriers")
"""


@pytest.fixture(params=[PROXY, "sbc.carrier.example"])
def member(request):
    return {"uri": "sip:carrier.example", "outbound_proxy": request.param, "username": "us", "password": "secret"}


def make_kit(directory, member, **options):
    (directory / "routing.py").write_text(POLICY)
    gateways = {"carriers": {"members": {"north": member}, **options}}
    kit = PolicyKit(directory / "routing.py", gateways=gateways, names={"sbc.carrier.example": [PROXY]})
    GatewayAddresses(kit.world.worker).refresh_addresses()
    kit.advance(0.1)
    return kit


def describe(sent):
    return [(each.to.hostport.decode(), each.line) for each in sent if not each.line[0].isdigit()]


@pytest.mark.parametrize(
    ("settings", "options", "uri"),
    [
        ({}, {}, "sip:+49@carrier.example"),
        ({"strip": 1, "prefix": "00"}, {}, "sip:0049@carrier.example"),
        ({"user": "agent"}, {}, "sip:agent@carrier.example"),
        ({}, {"keep_uri": True}, "sip:+49@example.com"),
    ],
)
def test_call_goes_through_the_proxy(tmp_path, member, settings, options, uri):
    kit = make_kit(tmp_path, member | settings, **options)
    sent = kit.request("INVITE", "sip:+49@example.com") + kit.advance(0.1)
    assert describe(sent) == [(PROXY, f"INVITE {uri}")]
    invite = next(each for each in sent if each.line.startswith("INVITE"))
    challenge = {"Proxy-Authenticate": 'Digest realm="carrier.example", nonce="1"'}
    sent = kit.answer(invite, 407, headers=challenge) + kit.advance(0.1)
    assert sorted(describe(sent)) == [(PROXY, f"ACK {uri}"), (PROXY, f"INVITE {uri}")]
    invite = next(each for each in sent if each.line.startswith("INVITE"))
    answer = kit.answer(invite, 200, headers={"Contact": f"<sip:leg@{PROXY}>"})[-1]
    assert describe(kit.follow_up(answer, "BYE")) == [(PROXY, f"BYE sip:leg@{PROXY}")]


def test_proxy_is_recognised_as_the_gateway(tmp_path, member):
    sent = make_kit(tmp_path, member).request("INVITE", "sip:+49@example.com", source=PROXY)
    assert sent[-1].line.startswith("486")


def test_ping_and_register_go_through_the_proxy(tmp_path, member):
    kit = make_kit(tmp_path, member)
    GatewayProber(kit.world.worker).send_options_ping(b"ping@node1\0north")
    assert describe(kit.advance(0.1)) == [(PROXY, "OPTIONS sip:carrier.example")]
    entry = gateway_entry_from_settings("north", GatewaySettings(**member, register_seconds=600))
    order = GatewayRegistration.decode(GatewayRegistration("register@node1", 1, 1, entry).as_json)
    TrunkRegistration(kit.world.worker, order).send_register()
    sent = kit.advance(0.1)
    assert describe(sent) == [(PROXY, "REGISTER sip:carrier.example")]
    assert sent[0].header("To") == "<sip:us@carrier.example>"


@pytest.mark.parametrize(
    ("uri", "proxy", "next_hop"),
    [
        ("sip:a.example", "", "sip:a.example"),
        ("sips:a.example", "b.example", "sip:b.example;transport=tls"),
        ("sip:a.example;transport=tcp", "b.example", "sip:b.example;transport=tcp"),
        ("sip:a.example;transport=tcp", "b.example;transport=tls", "sip:b.example;transport=tls"),
    ],
)
def test_proxy_without_a_transport_has_that_of_the_uri(uri, proxy, next_hop):
    assert GatewaySettings(uri=uri, outbound_proxy=proxy).next_hop_uri == next_hop


def test_each_address_of_the_proxy_is_a_gateway():
    member = GatewaySettings(uri="sip:a.example", outbound_proxy="b.example", each_address=True)
    (uri,) = list_pool_uris({"carriers": GatewaySetSettings(members={"north": member})})
    (entry,) = expand_pool(gateway_entry_from_settings("north", member), {uri: [PROXY]})
    assert (uri, entry.uri, entry.domain_uri) == ("sip:b.example", f"sip:{PROXY}", "sip:a.example")
