"""Asterisk behind the edge: omitted Paths, rewritten addresses, push, passwords and draining."""

import re
from types import SimpleNamespace

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.core.next_hop.large_requests import TcpFallbackForLargeRequests
from proxy.features.policy_tools.services import PolicyServices
from proxy.shm.flows import FlowTable, FlowTables
from proxy.sip.address import address_with_transport
from sipherd.testing.fake_worker import Sent, address
from tests.examples.asterisk.set_ups import (
    PBX1,
    PBX2,
    SERVER,
    UNTRACKED,
    Leg,
    establish,
    host_of,
    make_kit,
    phone_of,
    send,
)

PUSH = ";pn-provider=fcm;pn-param=project;pn-prid=device-token"
CREDENTIALS = 'Digest username="101", realm="asterisk", nonce="1", uri="sip:example.com", response="0123"'
CHALLENGE = 'Digest realm="asterisk", nonce="2"'
ROUTES = ["path", "nothing", "outbound proxy"]


@pytest.fixture
def kit(tmp_path):
    return make_kit(tmp_path, "edge")


def register(kit, user, **headers):
    """Register a phone; return the REGISTER that the PBX got, and the 200 that the phone got."""
    request = send(kit, user, "REGISTER", "", **headers)
    return request, kit.answer(request, 200, headers={"Contact": f"<{stored_contact(request)}>;expires=120"})[-1]


def stored_contact(request):
    """Return the Contact of a REGISTER after `rewrite_contact`."""
    return re.sub("@[^;]*", f"@{SERVER}", re.search("<(.*?)>", request.header("Contact"))[1])


def from_pbx(kit, registration, route, method="INVITE"):
    """Send a request to a stored contact, and return what results apart from 100 Trying."""
    value = {"path": registration.header("Path"), "outbound proxy": f"<sip:{SERVER};lr>"}.get(route)
    sent = kit.request(method, stored_contact(registration), source=PBX1, headers={"Route": value} if value else {})
    return [each for each in sent if each.message.status != 100]


def reconnect(kit, slot):
    """Close the connection in the previous slot, and return the address of a new one."""
    if slot == 1:
        kit.flows = FlowTable.create(0, 7)
        kit.flows.reset()
        kit.world.worker.open_connection_tables = FlowTables([kit.flows])
    else:
        kit.flows.mark_connection_closed(slot - 1)
    source = address(f"203.0.113.9:4000{slot}")
    flow = kit.flows.add_connection(slot, FIRST_STREAM_LISTENER_ID, TCP, False, 0, source.sockaddr)
    return address_with_transport(source, TCP, flow).hostport_with_uri_params.decode()


# -- finding the phone -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("user", ["101", "101-0x55d0", "k3j4"])
def test_each_stored_contact_rings_only_its_own_phone(kit, route, user):
    contacts = {phone_of(host): f"sip:{user}@10.0.0.{host}:5062" for host in (7, 8)}
    stored = {source: register(kit, "101", source=source, Contact=uri) for source, uri in contacts.items()}
    for source, (request, response) in stored.items():
        assert response.header("Contact") == f"<{contacts[source]}>;expires=120"
        assert list(map(str, from_pbx(kit, request, route))) == [f"{source} INVITE {contacts[source]}"]


@pytest.mark.parametrize("route", ROUTES[1:])
def test_expired_binding_is_unavailable(kit, route):
    request, _ = register(kit, "101")
    kit.advance(121)
    assert from_pbx(kit, request, route)[-1].message.status == 480


@pytest.mark.parametrize("changes", [[], UNTRACKED])
@pytest.mark.parametrize("route", ROUTES[:2])
def test_bye_reaches_a_callee_that_has_reconnected(tmp_path, route, changes):
    kit = make_kit(tmp_path, "edge", changes=changes)
    request, _ = register(kit, "101", source=reconnect(kit, 1), Call_ID="phone")
    pbx, _ = establish(kit, *from_pbx(kit, request, route), "<sip:101-0x1@10.0.0.7:5062>")
    register(kit, "101", source=(source := reconnect(kit, 2)), Call_ID="phone")
    assert pbx.send("BYE").to == address(source)


@pytest.mark.parametrize("route", ROUTES)
def test_suspended_app_stays_available_and_is_woken(kit, route):
    first, response = register(kit, "101", source=reconnect(kit, 1), Contact=f"<sip:app@10.0.0.7:1{PUSH}>")
    assert b"device-token" not in first.data
    assert 'sip.pns="fcm"' in response.header("Feature-Caps")
    source = reconnect(kit, 2)
    assert [each.line for each in from_pbx(kit, first, route, "OPTIONS")] == ["200 OK"]
    assert from_pbx(kit, first, route) == []
    assert [b"device-token" in body for _, body in kit.web.asked] == [True]
    contacts = f"<sip:app@10.0.0.7:2{PUSH}>, <sip:app@10.0.0.7:1{PUSH}>;expires=0"
    second, _ = register(kit, "101", source=source, Contact=contacts)
    assert second.header("Contact") == first.header("Contact")
    assert [each.to for each in kit.advance(0.3) if each.line.startswith("INVITE")] == [address(source)]


def test_unknown_push_service_is_left_to_the_pbx(kit):
    request, _ = register(kit, "101", Contact="<sip:app@10.0.0.7;pn-provider=other;pn-prid=1>")
    assert "pn-prid=1" in request.header("Contact")
    assert host_of(*from_pbx(kit, request, "nothing")) == phone_of(101)


# -- rewrite_contact ---------------------------------------------------------------------------------------------------


def rewritten(sent, header):
    """Return a request whose first address in a header has the source port of our connection."""
    data = re.sub(rb"(%b: <sip:[\d.]+):5060" % header, rb"\1:39298", sent.data, count=1)
    assert data != sent.data
    return Sent(sent.at, data, sent.to, sent.listener)


@pytest.mark.parametrize("changes", [[], UNTRACKED])
@pytest.mark.parametrize("transport", ["udp", "tcp"])
@pytest.mark.parametrize("statement", ["pass", "request.hide_topology()", "request.b2bua()"])
def test_dialog_works_although_the_pbx_changes_our_port(tmp_path, statement, transport, changes):
    kit = make_kit(tmp_path, "edge", statement, [("transport=udp", "transport=tcp"), *changes])
    invite = send(kit, "101", "INVITE", "600", source=reconnect(kit, 1) if transport == "tcp" else phone_of(101))
    phone, pbx = establish(kit, rewritten(invite, b"Record-Route" if statement == "pass" else b"Contact"))
    assert "39298" not in phone.dialog.route_headers
    assert host_of(phone.send("INFO")) == PBX1
    assert pbx.send("BYE").to == phone.source


@pytest.mark.parametrize("changes", [[], UNTRACKED])
def test_caller_can_hang_up_although_the_callee_does_not_copy_record_route(tmp_path, changes):
    kit = make_kit(tmp_path, "edge", changes=changes)
    invite = send(kit, "101", "INVITE", "600")
    bare = Sent(invite.at, re.sub(rb"Record-Route: .*\n", b"", invite.data), invite.to, invite.listener)
    phone, _ = establish(kit, bare)
    assert ";k=" in phone.dialog.route_headers
    assert host_of(phone.send("BYE")) == PBX1


def test_rewritten_route_needs_our_signature(tmp_path):
    kit = make_kit(tmp_path, "edge", changes=UNTRACKED)
    _, pbx = establish(kit, rewritten(send(kit, "101", "INVITE", "600"), b"Record-Route"))
    pbx.dialog.route_headers = re.sub(r"k=\w+", "k=" + "0" * 16, pbx.dialog.route_headers)
    assert pbx.send("BYE").message.status == 404


def test_transport_of_a_gateway_applies_to_large_requests(kit):
    kit.world.worker.tcp_selector_for_large_requests = TcpFallbackForLargeRequests(100)
    assert send(kit, "101", "INVITE", "600").to == address(PBX1)


def test_every_message_of_a_subscription_reaches_the_pbx_with_record_route(kit):
    subscribe = send(kit, "101", "SUBSCRIBE", "102", Event="dialog")
    phone = Leg(kit, kit.answer(subscribe, 200, headers={"Contact": f"<sip:{PBX1}>"})[-1])
    assert phone.send("SUBSCRIBE").header("Record-Route")
    notify = Leg(kit, subscribe).send("NOTIFY")
    bare = Sent(notify.at, re.sub(rb"Record-Route: .*\n", b"", notify.data), notify.to, notify.listener)
    assert kit.answer(bare, 200)[-1].header("Record-Route") == notify.header("Record-Route") is not None


# -- the PBX authenticates ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "credentials", "status", "challenge", "is_counted"),
    [
        ("REGISTER", CREDENTIALS, 401, CHALLENGE, True),
        ("INVITE", CREDENTIALS, 401, CHALLENGE, True),
        ("REGISTER", CREDENTIALS, 403, "", True),
        ("INVITE", CREDENTIALS, 403, "", True),
        ("SUBSCRIBE", CREDENTIALS, 403, "", True),
        ("REGISTER", CREDENTIALS, 401, CHALLENGE + ", stale=TRUE", False),
        ("REGISTER", CREDENTIALS.replace("asterisk", "other"), 401, CHALLENGE, False),
        ("REGISTER", CREDENTIALS.replace("0123", ""), 401, CHALLENGE, False),
    ],
)
def test_wrong_password_counts_towards_a_ban(kit, method, credentials, status, challenge, is_counted):
    counted = []
    kit.world.worker.features[PolicyServices].bans = SimpleNamespace(count_wrong_password=counted.append)
    request = send(kit, "101", method, "102" * (method == "INVITE"), Authorization=credentials)
    kit.answer(request, status, headers={"WWW-Authenticate": challenge} if challenge else {})
    assert counted == ["203.0.113.101"] * is_counted


@pytest.mark.parametrize(
    ("registered_as", "calls_as", "caller", "headers", "is_counted"),
    [
        ("", "101", "", {}, True),
        ("", "101", "", {"Reason": "Q.850;cause=21"}, False),
        ("101", "101", "", {}, False),
        ("101", "101", "sip:anonymous@anonymous.invalid", {}, False),
        ("101", "102", "", {}, True),
        ("x7Gq", "x7Gq", "", {}, False),
        ("x7Gq", "102", "", {}, True),
    ],
)
def test_barred_number_is_no_wrong_password(kit, registered_as, calls_as, caller, headers, is_counted):
    counted = []
    kit.world.worker.features[PolicyServices].bans = SimpleNamespace(count_wrong_password=counted.append)
    if registered_as:
        register(kit, "101", Authorization=CREDENTIALS.replace("101", registered_as))
    identity = {"From": f"<{caller}>;tag=1"} if caller else {}
    request = send(kit, "101", "INVITE", "0900", Authorization=CREDENTIALS.replace("101", calls_as), **identity)
    kit.answer(request, 403, headers=headers)
    assert counted == ["203.0.113.101"] * is_counted


@pytest.mark.parametrize(("user", "is_logged"), [("101", False), ("102", True)])
def test_registered_phone_may_reuse_its_nonce_but_not_guess_for_others(kit, user, is_logged):
    register(kit, "101")
    request = send(kit, "101", "REGISTER", "", Authorization=CREDENTIALS.replace("101", user))
    kit.answer(request, 401, headers={"WWW-Authenticate": CHALLENGE})
    assert any("login refused" in line for line in kit.log) == is_logged


@pytest.mark.parametrize(
    ("headers", "result"), [({"Reason": "Q.850;cause=34"}, "480"), ({}, "500"), ({"Retry-After": "5"}, "INVITE")]
)
def test_authenticated_call_fails_over_only_from_an_overloaded_pbx(kit, headers, result):
    sent = kit.answer(send(kit, "101", "INVITE", "104", Authorization=CREDENTIALS), 503, headers=headers)
    assert {each.line.split()[0] for each in sent} == {"ACK", result}


@pytest.mark.parametrize("arguments", ['"pbx"', '"pbx", key=request.uri.host'])
def test_calls_follow_the_registrations_while_a_pbx_is_drained_and_returns(tmp_path, arguments):
    kit = make_kit(tmp_path, "edge", changes=[('relay_to("pbx"', f"relay_to({arguments}")])
    (home,) = {host_of(register(kit, user)[0]) for user in ("101", "102")}
    name, other = ("pbx1", PBX2) if home == PBX1 else ("pbx2", PBX1)
    kit.gateway(name, enabled=False)
    assert host_of(send(kit, "101", "INVITE", "102")) == home
    assert host_of(register(kit, "102")[0]) == other
    for is_enabled in (False, True):
        kit.gateway(name, enabled=is_enabled)
        assert host_of(send(kit, "101", "INVITE", "102")) == other
        assert host_of(send(kit, "102", "INVITE", "101")) == home
    kit.gateway(name, up=False)
    assert host_of(send(kit, "101", "INVITE", "600")) == other
