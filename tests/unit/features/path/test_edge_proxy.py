"""Tests for acting as edge proxy for another registrar, whose calls return along the Path."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.core.local_names import ServerIdentity
from proxy.registrar.binding import decode_bindings
from proxy.shm.flows import FlowTable, FlowTables
from proxy.sip.address import address_with_transport
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit

REGISTRAR = "192.0.2.50:5060"
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REGISTER":
        request.add_path()
        await request.relay_to("pbx")
    elif request.gateway:
        request.record_route()
        request.relay()
    else:
        request.reply(403)
"""
GATEWAYS = {"pbx": {"keep_uri": True, "members": {"pbx": {"uri": f"sip:{REGISTRAR}"}}}}


@pytest.fixture
def kit(tmp_path: Path) -> PolicyKit:
    script = tmp_path / "routing.py"
    script.write_text(POLICY)
    return PolicyKit(script, gateways=GATEWAYS)


def register(kit: PolicyKit, source: str = "203.0.113.9:40001", listener: int = 0, **headers: str) -> Sent:
    """Register a phone behind NAT and return the REGISTER that the registrar receives."""
    contact = {"Contact": "<sip:alice@10.0.0.7:5060>", "Expires": "600"}
    (sent,) = kit.request(
        "REGISTER",
        "sip:alice@example.com",
        caller="sip:alice@example.com",
        source=source,
        headers=contact | headers,
        listener=listener,
    )
    return sent


def call(kit: PolicyKit, route: str, source: str = REGISTRAR) -> list[Sent]:
    """Send an INVITE with `Privacy: id` from the registrar to the Contact, along the Path."""
    headers = {"Route": route, "Privacy": "id", "P-Asserted-Identity": "<sip:bob@example.com>"}
    contact, to = "sip:alice@10.0.0.7:5060", "sip:alice@example.com"
    sent = kit.request("INVITE", contact, to=to, source=source, headers=headers)
    return [datagram for datagram in sent if datagram.message.status != 100]


def test_call_along_path_reaches_nat_address_of_phone(kit: PolicyKit) -> None:
    sent = register(kit, Contact="<sip:alice@10.0.0.7:5060>", m="<sip:alice@10.0.0.8>, <sip:a@10.0.0.8>")
    assert sent.header("Supported") == "path"
    path = sent.header("Path")
    assert path is not None
    assert (path.count("<"), path.count(";phone=")) == (1, 2), "one Path entry, with no repeated parameter"
    (invite,) = call(kit, path)
    assert str(invite) == "203.0.113.9:40001 INVITE sip:alice@10.0.0.7:5060"
    assert [invite.header(name) for name in ("Route", "P-Asserted-Identity")] == [None, None]
    assert kit.answer(invite, 200)[0].line.startswith("200")


def test_path_is_removed_from_200_unless_phone_supports_it(kit: PolicyKit) -> None:
    for supported, path in (({}, None), ({"Supported": "Path, outbound"}, "<sip:x;lr>")):
        sent = register(kit, **supported)
        (answer,) = kit.answer(sent, 200, headers={"Path": "<sip:x;lr>"})
        assert answer.header("Path") == path


def test_path_of_unregister_has_no_flow_token(kit: PolicyKit) -> None:
    path = register(kit, Contact="*", Expires="0").header("Path")
    assert path is not None
    assert ";ob" in path
    assert "phone=" not in path


def test_accepted_register_stores_binding_for_nat_keepalive(kit: PolicyKit) -> None:
    kit.answer(register(kit), 403)
    assert not kit.world.worker.registrar.location_table.count
    kit.answer(register(kit), 200)
    ((_, payload),) = kit.world.worker.registrar.location_table.scan(0, 9)[0]
    (phone,) = decode_bindings(payload)
    assert (phone.received, phone.socket) == (b"203.0.113.9:40001", b"192.0.2.100:5060")


@pytest.mark.parametrize("change", [("203.0.113.9", "203.0.113.66"), ("~", "~0")])
def test_tampered_path_token_is_ignored(kit: PolicyKit, change: tuple[str, str]) -> None:
    path = str(register(kit).header("Path")).replace(*change)
    assert "203.0.113" not in str(call(kit, path)[0])


class TcpPhone:
    """A phone that is connected to the proxy over TCP."""

    def __init__(self, kit: PolicyKit) -> None:
        self.kit = kit
        self.flows = FlowTable.create(0, 7)
        self.flows.reset()
        self.connect(1)
        self.prepare()

    def connect(self, number: int) -> None:
        source = address("203.0.113.9:40001")
        self.flow = self.flows.add_connection(number, FIRST_STREAM_LISTENER_ID, TCP, False, 0, source.sockaddr)
        self.address = address_with_transport(source, TCP, self.flow)

    def prepare(self) -> None:
        worker = self.kit.world.worker
        listener = address("192.0.2.100:5060")
        worker.server_identity = ServerIdentity([listener], (b"example.com",), (address_with_transport(listener, TCP),))
        worker.open_connection_tables = FlowTables([self.flows])

    def register(self) -> Sent:
        text = register(self.kit).message.data.partition(b"\r\nVia")[2].partition(b"\r\n")[2]
        data = b"REGISTER sip:alice@example.com SIP/2.0\r\n"
        data += b"Via: SIP/2.0/TCP 10.0.0.7;branch=z9hG4bK%x" % self.flow
        data += b"\r\n" + text.partition(b"\r\nMax")[2]
        (sent,) = self.kit.world.deliver(data, self.address, FIRST_STREAM_LISTENER_ID)
        return sent


def test_closed_connection_yields_430(kit: PolicyKit) -> None:
    """The registrar is told that the flow has failed (RFC 5626 §5.3)."""
    phone = TcpPhone(kit)
    sent = phone.register()
    assert not phone.flows.has_registration(phone.flow)
    kit.answer(sent, 200)
    assert phone.flows.has_registration(phone.flow)  # so it is not closed as unused
    ((_, payload),) = kit.world.worker.registrar.location_table.scan(0, 9)[0]
    assert decode_bindings(payload)[0].socket == b"192.0.2.100:5060;transport=tcp"
    path = sent.header("Path")
    assert path is not None
    (invite,) = call(kit, path)
    assert invite.to.flow == phone.flow
    assert [flow.flow_id for flow in phone.flows.list_open_flows()] == [phone.flow]
    kit.world.unreachable_addresses.add(invite.to)  # the failure is detected on writing
    assert call(kit, path)[-1].line == "430 Flow Failed"
    phone.flows.mark_connection_closed(1)
    assert phone.flows.list_open_flows() == []
    kit.world.unreachable_addresses.clear()
    assert call(kit, path)[-1].line == "430 Flow Failed"


def test_reconnected_phone_is_called_over_its_new_connection(kit: PolicyKit) -> None:
    phone = TcpPhone(kit)
    sent = phone.register()
    kit.answer(sent, 200)
    phone.flows.mark_connection_closed(1)
    phone.connect(2)
    kit.answer(phone.register(), 200)
    (invite,) = call(kit, str(sent.header("Path")))
    assert invite.to.flow == phone.flow


def test_replacement_worker_responds_over_same_connection(kit: PolicyKit) -> None:
    phone = TcpPhone(kit)
    sent = phone.register()
    assert f";i=tcp-{phone.flow:x}" in str(sent.header("Via"))  # the same format in every release
    kit.world.start_worker()
    phone.prepare()
    (answer,) = kit.answer(sent, 200)
    assert (answer.message.status, answer.to.flow) == (200, phone.flow)


@pytest.mark.parametrize("listener", [0, 1])
def test_phone_is_called_from_listener_it_registered_with(tmp_path: Path, listener: int) -> None:
    """The REGISTER arrived on one listener and left by another, so the Path names both."""
    script = tmp_path / "routing.py"
    script.write_text(POLICY)
    listeners = ["192.0.2.100:5060", "192.0.2.100:5070"]
    inside, outside = listeners[1 - listener], listeners[listener]
    member = {"uri": f"sip:{REGISTRAR}", "listener": inside}
    gateways = {"pbx": {"keep_uri": True, "members": {"pbx": member}}}
    kit = PolicyKit(script, gateways=gateways, listeners=listeners)
    first, second = map(bytes.decode, register(kit, listener=listener).message.named(b"Path"))
    assert first.startswith(f"<sip:{inside};lr;")
    assert second == f"<sip:{outside};lr>"
    headers = {"Route": f"{first}, {second}"}
    uri = "sip:alice@10.0.0.7:5060"
    *_, invite = kit.request("INVITE", uri, source=REGISTRAR, headers=headers, listener=1 - listener)
    assert (str(invite), invite.listener) == (f"203.0.113.9:40001 INVITE {uri}", listener)
