"""Tests that emergency calls are recognised and bypass overload control and limits."""

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.emergency import DEFAULT_EMERGENCY_DESTINATIONS, MAX_DATAGRAM_BYTES_SEARCHED, EmergencyMatcher
from proxy.sip.message import parse
from proxy.sip.uri import parse_uri
from sipherd.testing import PolicyKit
from tests.support.calls.bench import overload, with_policy
from tests.support.calls.world import World, address

ALICE = address("192.0.2.1:5060")
PRIORITY_HEADER = "Resource-Priority: dsn.flash, esnet.1"


@pytest.mark.parametrize(
    ("uri", "headers", "for_help"),
    [
        ("sip:112@example.com", "", True),
        ("sip:+112@example.com;user=phone", "", True),
        ("tel:911", "", True),
        ("SIPS:911;phone-context=+1@example.com", "", True),
        ("sip:bob@example.com", "resource-priority: ESNET.1", True),
        ("sip:bob@example.com", "RESOURCE-PRIORITY: esnet.1", True),
        ("sip:0112@example.com", "", False),
        ("urn:service:sos", "", True),
        ("urn:service:sos.fire", "", True),
        ("sip:bob@example.com", PRIORITY_HEADER, True),
        ("sip:bob@example.com", "Resource-Priority: dsn.flash,esnet.1", True),
        ("sip:1123@example.com", "", False),
        ("sip:bob@example.com", "Resource-Priority: dsn.flash", False),
        ("sip:bob@112.example.com", "", False),
        ("urn:service:sosial", "", False),
        ("sip:bob@example.com", "Resource-Priority: dsn.flash|Resource-Priority\t : esnet.1", True),
        ("sip:bob@example.com", "Resource-Priority: 112.1, urn:service:sos.1", False),
    ],
)
def test_emergency_call_detection(uri, headers, for_help):
    names = EmergencyMatcher(DEFAULT_EMERGENCY_DESTINATIONS)
    data = ScriptedPhone("alice", ALICE).request("INVITE", uri, headers=headers)
    assert (names.matches_request(parse(data)), names.matches_datagram(data)) == (for_help, for_help)


@pytest.mark.parametrize(
    ("uri", "to"),
    [
        ("sip:bob@192.0.2.9", "To: <sip:112@x>"),
        ("sip:bob@192.0.2.9", "t: <tel:112>"),
        ("sip:bob@192.0.2.9", "To\t : <urn:service:sos>"),
        ("sip:bob@192.0.2.9", "To: urn:service:sos;x=1"),
        ("tel:112", "To: <sip:bob@x>"),
    ],
)
def test_emergency_is_detected_in_request_uri_or_to(uri, to):
    """The Request-URI may already have been rewritten to the emergency centre's address."""
    data = ScriptedPhone("alice", ALICE).request("INVITE", uri, to="<sip:a@b>")
    data = data.replace(b"To: <sip:a@b>", to.encode())
    names = EmergencyMatcher(DEFAULT_EMERGENCY_DESTINATIONS)
    assert (names.matches_request(parse(data)), names.matches_datagram(data)) == (True, True)


def test_raw_emergency_check_scans_only_start_of_message():
    datagrams = [
        b"x" * size + b"\nTo: tel:112;" for size in (MAX_DATAGRAM_BYTES_SEARCHED - 13, MAX_DATAGRAM_BYTES_SEARCHED)
    ]
    assert [*map(EmergencyMatcher(DEFAULT_EMERGENCY_DESTINATIONS).matches_datagram, datagrams)] == [True, False]


def test_service_urn_maps_to_emergency_number_for_gateways():
    names = EmergencyMatcher(DEFAULT_EMERGENCY_DESTINATIONS)
    assert names.dialled_number(parse_uri(b"urn:service:sos")) == b"112"
    assert names.dialled_number(parse_uri(b"sip:911@example.com")) == b"911"
    users = (b"112", b"+911", b"911;phone-context=+1", b"0112", b"1120")
    assert [names.is_emergency_number(user) for user in users] == [True, True, True, False, False]
    service = parse_uri(b"urn:service:sos")
    assert EmergencyMatcher([b"urn:service:sos"]).dialled_number(service) == service.user


def test_emergency_names_are_case_insensitive():
    data = ScriptedPhone("alice", ALICE).request("INVITE", "urn:service:sos")
    assert EmergencyMatcher([b"URN:Service:SOS"]).matches_request(parse(data))


def test_resource_priority_is_ignored_without_configured_namespace():
    headers = "Resource-Priority: dsn.flash"
    data = ScriptedPhone("alice", ALICE).request("INVITE", "sip:bob@example.com", headers=headers)
    names = EmergencyMatcher([b"112"])
    assert (names.matches_request(parse(data)), names.matches_datagram(data)) == (False, False)


@pytest.mark.parametrize("desk", ["112", "911"])
@pytest.mark.parametrize("uri", ["sip:112@example.com", "urn:service:sos"])
def test_overloaded_server_accepts_emergency_call(tmp_path, uri, desk):
    world = World(tmp_path)
    help_desk = ScriptedPhone(desk, address("192.0.2.9:5060"))
    world.deliver(help_desk.register(), help_desk.at)
    alice = ScriptedPhone("alice", ALICE)
    *_, unknown = world.deliver(alice.request("INVITE", "sip:bob@example.com"), ALICE)
    assert unknown.message.status == 404, "an ordinary call is not routed as an emergency call"
    overload(world)
    refused = world.deliver(alice.request("INVITE", "sip:bob@example.com"), ALICE)
    assert [str(datagram) for datagram in refused] == ["192.0.2.1:5060 503 Service Unavailable"]
    sent = world.deliver(alice.request("INVITE", uri), ALICE)
    assert str(sent[-1]) == f"192.0.2.9:5060 INVITE sip:{desk}@192.0.2.9:5060"


POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.join_profile("trunk", "a", limit=1) and request.rate_limit("calls", 1):
        request.relay("sip:192.0.2.8")
    else:
        request.reply(503)
"""


def test_emergency_call_bypasses_policy_limits(tmp_path):
    script = tmp_path / "limits.py"
    script.write_text(POLICY)
    kit = PolicyKit(script, profiles=["trunk"])
    uris = ["sip:bob@example.com"] * 2 + ["sip:112@example.com"] * 20
    seen = [kit.request("INVITE", uri)[-1].line.split()[0] for uri in uris]
    assert seen == ["INVITE", "503", *["INVITE"] * 20]


@pytest.mark.parametrize("marking", [{"To": "<tel:112>"}, {"Resource-Priority": "esnet.0"}])
@pytest.mark.parametrize(("source", "line"), [("192.0.2.1", "503"), ("192.0.2.50", "INVITE")])
def test_emergency_headers_lift_limits_only_for_a_gateway(tmp_path, marking, source, line):
    script = tmp_path / "limits.py"
    script.write_text(POLICY)
    gateways = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}
    kit = PolicyKit(script, profiles=["trunk"], gateways=gateways)
    kit.request("INVITE", "sip:+4930123@example.com")
    sent = kit.request("INVITE", "sip:+4930123@example.com", headers=marking, source=f"{source}:5060")
    assert sent[-1].line.split()[0] == line


def test_emergency_number_is_recognised_in_any_notation():
    names = EmergencyMatcher([b"112", b"urn:service:sos"])
    written = (b"112", b"+112", b"112;phone-context=+49", b"1120", b"sos")
    assert [names.is_emergency_number(user) for user in written] == [True, True, True, False, False]


@pytest.mark.parametrize("uri", ["sip:112@example.com", "urn:service:sos"])
def test_service_urn_is_routed_like_emergency_number(tmp_path, uri):
    gateways = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}
    body = "await request.relay_to(request.routes())"
    kit = with_policy(tmp_path, body, gateways=gateways, routes={"112": ["north"]})
    assert str(kit.request("INVITE", uri)[-1]) == "192.0.2.50:5060 INVITE sip:112@192.0.2.50"


def test_other_service_urns_are_not_dialled_as_emergency():
    names = EmergencyMatcher([b"112", b"urn:service:rescue"])
    services = (b"SOS.fire", b"rescue", b"counseling", b"sosial", b"sos-test")
    dialled = [names.dialled_number(parse_uri(b"urn:service:" + service)) == b"112" for service in services]
    assert dialled == [True, True, False, False, False]
