"""A URI that a user agent supplies leads to no gateway, trusted address or cluster node."""

from __future__ import annotations

import pytest

from loadtests.nodes.tutorial import insert_route
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from sipherd.testing.fake_gateways import FakeGateways
from tests.support.features.toll_fraud_agents import (
    ALICE,
    BOB,
    CARRIER,
    DAVE,
    DEFAULT_POLICY,
    EDGE,
    HIDING_POLICY,
    INNER_VIA,
    LANDLINE,
    PBX,
    PREMIUM,
    RESIDENTIAL_POLICY,
    SERVER,
    TRUSTED,
    Agent,
    Call,
    Site,
    tutorial_policy,
)

AT_CARRIER = f"sip:{PREMIUM}@{CARRIER}"
PEER = "192.0.2.101"


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def premium_requests(site):
    """Return the requests for the premium number that the server has sent to any address."""
    site.until(lambda: True)
    sent = [datagram for datagram in site.sent if datagram.message.is_request]
    return [datagram for datagram in sent if PREMIUM.encode() in datagram.message.request_uri]


@pytest.mark.parametrize(
    "host",
    [
        *(CARRIER, f"{CARRIER}:5080", f"198.51.100.4;maddr={CARRIER}", f"[::ffff:{CARRIER}]"),
        *("[64:ff9b::c000:232]", "evil.example", "sip.carrier.example", "192.0.2.51", TRUSTED),
        *(SERVER, "loop.example", "[2001:db8:0::100]", PEER),
    ],
)
def test_registered_contact_does_not_lead_to_a_protected_address(site, host):
    site.worker.features[GatewayAndTrustedAddresses].set_cluster_hosts([PEER.encode()])
    assert site.dave.register(f"sip:{PREMIUM}@{host}", INNER_VIA) == 200
    site.alice.dial(DAVE)
    assert premium_requests(site) == []
    assert site.voicemail.numbers() == [DAVE]
    assert site.kit.count("sipherd:forbidden_targets") == 1
    (event,) = [
        history_event
        for history_event in site.worker.log.history_events
        if history_event.rejected_by == b"forbidden target"
    ]
    assert event.callee_aor == f"{DAVE}@example.com".encode()


@pytest.mark.parametrize("host", ["evil.example", f"198.51.100.4;maddr={CARRIER}"])
def test_name_or_maddr_needs_no_second_via(site, host):
    site.dave.register(f"sip:{PREMIUM}@{host}")
    site.alice.dial(DAVE)
    assert premium_requests(site) == []


def test_forged_via_does_not_vouch_for_a_contact(site):
    site.dave.register(AT_CARRIER, f"Via: SIP/2.0/UDP {CARRIER};branch=z9hG4bK-x;received={CARRIER}")
    site.alice.dial(DAVE)
    assert premium_requests(site) == []


@pytest.mark.parametrize("hop", [CARRIER, EDGE, "evil.example", SERVER])
def test_path_does_not_lead_to_a_protected_address(site, hop):
    site.dave.register(f"sip:{PREMIUM}@198.51.100.4", f"Path: <sip:{hop};lr>")
    site.alice.dial(DAVE)
    assert premium_requests(site) == []


def test_gateway_added_after_the_registration_is_protected(site):
    site.dave.register(f"sip:{PREMIUM}@192.0.2.99", INNER_VIA)
    late = {"members": {"late": {"uri": "sip:192.0.2.99"}}}
    FakeGateways({"voicemail": late}, {}).install(site.kit.world)
    site.alice.dial(DAVE)
    assert premium_requests(site) == []


def test_denial_is_named_in_the_cdr(tmp_path):
    site = Site(tmp_path, DEFAULT_POLICY)
    site.dave.register(AT_CARRIER, INNER_VIA)
    assert site.outsider.dial(DAVE).status == 480
    assert [cdr["refused_by"] for cdr in site.cdrs()] == ["forbidden target"]


@pytest.mark.parametrize("contact", [f"sip:{DAVE}@{PBX}", f"sip:{DAVE}@pbx.example"])
@pytest.mark.parametrize("headers", [(), (INNER_VIA,)])
def test_pbx_that_registers_from_its_gateway_address_is_called(site, contact, headers):
    pbx = Agent(site, PBX, DAVE, "example.com")
    assert pbx.register(contact, *headers) == 200
    call = site.alice.dial(DAVE)
    assert (call.send("INVITE"), pbx.calls[0].send("INVITE"), call.send("BYE")) == (200, 200, 200)
    assert site.kit.count("sipherd:forbidden_targets") == 0


@pytest.mark.parametrize(
    ("contact", "more_path", "is_called"),
    [
        (f"sip:{DAVE}@10.0.0.5", "", True),
        (AT_CARRIER, "", False),
        (f"sip:{PREMIUM}@{EDGE}", "", False),
        (f"sip:{PREMIUM}@10.0.0.5", f", <sip:{CARRIER};lr>", False),
    ],
)
def test_edge_proxy_that_is_a_gateway(site, contact, more_path, is_called):
    edge = Agent(site, EDGE, DAVE, "example.com")
    assert edge.register(contact, INNER_VIA, f"Path: <sip:{EDGE};lr>{more_path}") == 200
    site.alice.dial(DAVE)
    assert len(edge.calls) == is_called


@pytest.mark.parametrize("policy", ["", HIDING_POLICY], ids=["plain", "hidden"])
def test_in_dialog_requests_of_a_carrier_call_pass(tmp_path, policy):
    site = Site(tmp_path, policy)
    site.carrier.contact = f"sip:0049893@{CARRIER}"
    outgoing, incoming = site.alice.dial(LANDLINE), site.carrier.dial(BOB)
    for call in (outgoing, site.carrier.calls[0], incoming, site.bob.calls[0]):
        assert (call.send("INVITE"), call.send("INFO")) == (200, 200)
    assert (outgoing.send("BYE"), site.bob.calls[0].send("BYE")) == (200, 200)
    assert site.kit.count("sipherd:forbidden_targets") == 0


@pytest.mark.parametrize("policy", ["", HIDING_POLICY], ids=["plain", "hidden"])
@pytest.mark.parametrize("method", ["INVITE", "REFER", "BYE"])
def test_contact_of_the_callee_does_not_lead_to_the_carrier(tmp_path, policy, method):
    site = Site(tmp_path, policy)
    site.bob.response_contact = AT_CARRIER
    site.carrier.dial(BOB).send(method, "Refer-To: <sip:1@example.com>")
    assert premium_requests(site) == []


@pytest.mark.parametrize("tracked", [True, False])
@pytest.mark.parametrize("forgery", ["target", "route", "tag", "ended"])
def test_in_dialog_invite_is_not_steered_to_the_carrier(tmp_path, tracked, forgery):
    site = Site(tmp_path, DEFAULT_POLICY, tracked)
    call = site.outsider.dial(BOB)
    if forgery == "ended":
        call.send("BYE")
    call.remote_target = f"sip:{PREMIUM}@198.51.100.2" if forgery == "route" else AT_CARRIER
    call.route_set += [f"<sip:{CARRIER};lr>"] * (forgery == "route")
    call.to_header += "x" * (forgery == "tag")
    assert call.send("INVITE") in (403, 481)
    assert site.carrier.requests("INVITE") == []


@pytest.mark.parametrize("tag", ["", "x"])
def test_carrier_call_is_not_reused_for_another_number(site, tag):
    call = site.alice.dial(LANDLINE)
    call.remote_target, call.to_header = AT_CARRIER, call.to_header + tag
    assert call.send("INVITE") == (403 if tag else 200)
    assert site.carrier.numbers() == ([LANDLINE] if tag else [LANDLINE, "peer"])  # the carrier's own Contact


def test_contact_of_a_pbx_does_not_lead_to_the_carrier(site):
    site.pbx.dial(BOB, contact=AT_CARRIER)
    assert site.bob.calls[0].send("INVITE") == 403
    assert premium_requests(site) == []


def test_carrier_continues_a_dialog_on_another_of_its_hosts(site):
    second = Agent(site, TRUSTED)
    site.carrier.response_contact = second.contact
    assert site.alice.dial(LANDLINE).send("INVITE") == 200
    assert len(second.requests("INVITE")) == 1


def test_untracked_carrier_calls_keep_their_reinvites(tmp_path):
    site = Site(tmp_path, DEFAULT_POLICY, tracked=False)
    outgoing = site.alice.dial(f"sip:{LANDLINE}@{CARRIER}")
    site.carrier.dial(BOB)
    assert (outgoing.send("INVITE"), site.bob.calls[0].send("INVITE")) == (200, 200)


def test_call_that_another_home_tracks_keeps_its_in_dialog_requests(tmp_path):
    site = Site(tmp_path, DEFAULT_POLICY)
    site.worker.features[GatewayAndTrustedAddresses].set_cluster_hosts([PEER.encode()])
    site.worker.features[RegistrarNodeRouter] = RegistrarNodeRouter(
        site.worker.branch_and_route_signer, f"{SERVER}:5060".encode(), {2: PEER.encode()}
    )
    peer = Agent(site, PEER)
    call = Call(peer, "c", f"<{peer.aor}>;tag=1", f"<{site.bob.aor}>", site.bob.aor)
    mac = site.worker.branch_and_route_signer.sign_record_route(b"c", b"1", f"home:{SERVER}:5060".encode()).decode()
    route = f"Route: <sip:{SERVER}:5060;lr;home={mac}>"
    assert call.send("INVITE", route, f"Record-Route: <sip:{PEER};lr>", contact=AT_CARRIER) == 200
    call.route_set = call.route_set[1:]
    for side in (call, site.bob.calls[0]):
        assert (side.send("INVITE"), side.refer(site.carol.aor)) == (200, 202)


def test_server_sends_no_reinvite_to_a_forged_contact(site):
    site.bob.response_contact = AT_CARRIER
    site.carrier.dial(BOB).refer(f"sip:{ALICE}@example.com")
    site.wait(3)
    assert premium_requests(site) == []


@pytest.mark.parametrize("host", [CARRIER, "evil.example", "loop.example"])
def test_redirect_does_not_bypass_the_routing_of_the_policy(tmp_path, host):
    site = Site(tmp_path, RESIDENTIAL_POLICY)
    site.bob.status, site.bob.response_contact = 302, f"sip:{PREMIUM}@{host}"
    site.outsider.dial("sip:" + BOB + "@example.com")
    assert premium_requests(site) == []
    assert site.kit.count("sipherd:forbidden_targets") == 1


@pytest.mark.parametrize("policy", [DEFAULT_POLICY, RESIDENTIAL_POLICY], ids=["default", "residential"])
def test_refer_to_does_not_bypass_the_routing_of_the_policy(tmp_path, policy):
    site = Site(tmp_path, policy)
    site.outsider.dial(BOB)
    assert site.bob.calls[0].refer(AT_CARRIER) == 202
    assert premium_requests(site) == []
    assert site.kit.count("sipherd:forbidden_targets") == 1


def test_contact_of_a_call_pickup_does_not_lead_to_the_carrier(tmp_path):
    site = Site(tmp_path, insert_route(tutorial_policy(), 'dialled == "*8"', f'await request.pick_up("{BOB}")'))
    site.bob.status = 180
    site.carrier.dial(BOB)
    site.dave.dial("*8", contact=AT_CARRIER)
    site.wait(1)
    assert premium_requests(site) == []
    assert site.kit.count("sipherd:forbidden_targets") == 1
