"""Calls that return to an edge proxy through a registrar that record-routes."""

import re
from unittest.mock import Mock

import pytest

from sipherd.testing import configured
from sipherd.testing.fake_worker import address
from tests.examples.asterisk.set_ups import PBX1, SERVER, UNTRACKED, Leg, host_of, make_kit, phone_of, send

OTHER_EDGE = "192.0.2.101:5060"
PBX_ROUTE = "<sip:192.0.2.31;lr>"


def proxy_back(kit, sent, uri="", new_headers=""):
    """Act as a proxy at the PBX's address that sends a request back to the edge; return what the edge then sends.

    Like Kamailio, it takes a Request-URI in its own domain for the work of a strict router.
    """
    assert host_of(sent) == PBX1
    first_line, rest = sent.data.decode().split("\r\n", 1)
    method, target, _ = first_line.split()
    routes = re.findall("<.*?>", b"".join(sent.message.named(b"Route")).decode().replace(PBX_ROUTE, ""))
    if not uri and target.endswith("@example.com"):
        uri = routes.pop()[1:-1]
    via = f"Via: SIP/2.0/UDP {PBX1};branch=z9hG4bKpbx{sent.message.branch.decode()}\r\n"
    head = f"{method} {uri or target} SIP/2.0\r\n{via}{new_headers}" + "".join(f"Route: {each}\r\n" for each in routes)
    return kit.receive((head + re.sub("(?m)^Route: .*\n", "", rest)).encode(), source=PBX1)[-1]


def respond_through_proxy(kit, request, contact):
    """Respond with 200 to a request that `proxy_back` has returned, and return what its sender gets."""
    response = kit.answer(request, 200, headers={"Contact": f"<{contact}>"})[-1]
    return kit.receive(re.sub(rb"Via: [^\n]*z9hG4bKpbx.*\n", b"", response.data), source=PBX1)[-1]


def test_offer_of_a_reinvite_passes_the_media_relay_once(tmp_path, monkeypatch):
    kit = make_kit(tmp_path, "edge", "request.anchor_media()")
    request = send(kit, "102", "REGISTER", "")
    kit.answer(request, 200)
    contact, route = re.search("<(.*?)>", request.header("Contact"))[1], f"Route: {request.header('Path')}\r\n"
    invite = proxy_back(kit, send(kit, "101", "INVITE", "102"), contact, f"Record-Route: {PBX_ROUTE}\r\n{route}")
    caller = Leg(kit, respond_through_proxy(kit, invite, "sip:102@10.0.0.7:5062"))
    proxy_back(kit, caller.send("ACK"))
    relay = Mock(wraps=configured.respond_as_media_relay)
    monkeypatch.setattr(configured, "respond_as_media_relay", relay)
    for phone in (caller, Leg(kit, invite)):
        relay.reset_mock()
        reinvite = proxy_back(kit, phone.send("INVITE", direction="sendonly"))
        assert relay.call_count == 1
        respond_through_proxy(kit, reinvite, "sip:101@10.0.0.7:5062")


@pytest.mark.parametrize("changes", [[], UNTRACKED], ids=["tracked", "untracked"])
@pytest.mark.parametrize("callee_listener", [SERVER, OTHER_EDGE])
@pytest.mark.parametrize("host", ["10.0.0.7:5062", "example.com"])
@pytest.mark.parametrize("hangs_up", ["101", "102"])
def test_either_phone_ends_a_call_that_spirals(tmp_path, changes, callee_listener, host, hangs_up):
    kit = make_kit(tmp_path, "edge", changes=[(f'udp = ["{SERVER}"]', f'udp = ["{SERVER}", "{OTHER_EDGE}"]'), *changes])
    listener, aor, uri = [SERVER, OTHER_EDGE].index(callee_listener), "sip:102@example.com", f"sip:102@{host}"
    flow = {"source": phone_of(102), "listener": listener}
    request = kit.request("REGISTER", "sip:example.com", to=aor, headers={"Contact": f"<{uri}>"}, **flow)
    contact, path = re.search("<(.*?)>", request[-1].header("Contact"))[1], request[-1].message.named(b"Path")
    kit.answer(request[-1], 200)
    routes = "".join(f"Route: {each.decode()}\r\n" for each in path)
    outgoing = send(kit, "101", "INVITE", "102", Contact=f"<sip:101@{host}>")
    invite = proxy_back(kit, outgoing, contact, f"Record-Route: {PBX_ROUTE}\r\n{routes}")
    answer = respond_through_proxy(kit, invite, uri)
    legs = {"101": Leg(kit, answer), "102": Leg(kit, invite)}
    assert str(proxy_back(kit, legs["101"].send("ACK"))) == f"{phone_of(102)} ACK {uri}"
    (other,) = legs.keys() - {hangs_up}
    update = proxy_back(kit, legs[hangs_up].send("UPDATE", f"Contact: <sip:{hangs_up}@{host}>\r\n"))
    assert update.to == address(phone_of(other))
    assert respond_through_proxy(kit, update, f"sip:{other}@{host}").header("Contact") == f"<sip:{other}@{host}>"
    assert proxy_back(kit, legs[other].send("INFO")).to == address(phone_of(hangs_up))
    bye = proxy_back(kit, legs[hangs_up].send("BYE"))
    assert (bye.to, bye.line) == (address(phone_of(other)), f"BYE sip:{other}@{host}")
    assert (bye.listener, bye.header("Route")) == (listener if other == "102" else 0, None)
