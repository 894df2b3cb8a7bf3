"""Trunks over UDP, TCP and TLS: registration, calls, authentication, failure, recovery."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.credentials import Credentials
from loadtests.phones.party import AutoReplyUserAgent, SharedStreamTransport, SharedUdpTransport
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, WAIT_TIMEOUT_S, Phone
from loadtests.phones.wire import Dialog, ReceivedSipMessage
from tests.e2e.conftest import run_server
from tests.support.streams.pki import certificate

pytestmark = pytest.mark.ours
TRANSPORTS = ("UDP", "TCP", "TLS")
OUR_NAME = "c1.sbc1.test:5061"  # the hostname by which one carrier knows the server
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.method == "REGISTER":
        request.save()
    elif request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "MESSAGE":
        request.reply(200, request.gateway.name if request.gateway else "stranger")
    elif request.gateway:
        request.record_route()
        request.relay(request.lookup())
    else:
        request.record_route()
        await request.relay_to(request.uri.user)
"""
GATEWAY_SET_TEMPLATE = """
[gateways.{name}]
probe = 1
[gateways.{name}.members]
{name} = {{ uri = "{uri}", username = "us", password = "secret", register_seconds = 20{more} }}
"""


@pytest.fixture(scope="module")
def trunks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, AutoReplyUserAgent]]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate(tmp_path_factory.mktemp("trunks"), "trunk.test"))
    switches = {
        "UDP": SharedUdpTransport(host="127.0.0.2"),
        "TCP": SharedStreamTransport("127.0.0.3"),
        "TLS": SharedStreamTransport("127.0.0.4", context),
        "NAMED": SharedStreamTransport("127.0.0.5", context),
    }
    yield {
        name: AutoReplyUserAgent("", switch, switch.host, required_credentials=Credentials("us", "secret"))
        for name, switch in switches.items()
    }
    for switch in switches.values():
        switch.close()


def uri(name: str, trunk: AutoReplyUserAgent) -> str:
    """Return a trunk's URI for the server's configuration."""
    if name == "TLS":
        return f"sips:{trunk.hostport}"
    return f"sip:{trunk.hostport};transport={trunk.transport}"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, trunks: dict[str, AutoReplyUserAgent]) -> Iterator[Sipherd]:
    directory = tmp_path_factory.mktemp("server")
    script: Path = directory / "trunks.py"
    script.write_text(POLICY)
    path, key = certificate(directory, "sip.test")
    extra_settings = {"NAMED": f', our_name = "{OUR_NAME}"'}
    sets = [
        GATEWAY_SET_TEMPLATE.format(name=name.lower(), uri=uri(name, trunk), more=extra_settings.get(name, ""))
        for name, trunk in trunks.items()
    ]
    settings = (
        f'[routing]\nscript = "{script}"\n[dialog]\nenabled = true\n'
        f'[tls]\ncertificate = "{path}"\nkey = "{key}"\nverify_servers = false\n'
    )
    streams = {name: [f"127.0.0.1:{find_free_port()}"] for name in ("tcp", "tls")}
    yield from run_server(directory, stream_listen_addresses=streams, settings=settings + "".join(sets))


def is_up(server: Sipherd, name: str) -> bool:
    """Return True if the server considers a gateway up."""
    is_up_by_name = {gateway["name"]: gateway["up"] for gateway in server.ctl("gateway_list")["Gateways"]}
    return bool(is_up_by_name[name])


def is_registered(server: Sipherd, registrar: str) -> bool:
    """Return True if the server is registered at this registrar."""
    states = {record["registrar"]: record["state"] for record in server.ctl("reg_list")["Records"]}
    return bool(states[registrar] == "REGISTERED_STATE")


def call(phone: Phone, trunk: AutoReplyUserAgent, name: str = "") -> tuple[str, ReceivedSipMessage, ReceivedSipMessage]:
    """Call a trunk and return the INVITE as sent, the INVITE as received, and the 200."""
    before = len(trunk.received_requests("INVITE")), len(trunk.received_requests("ACK"))
    invite = phone.build_invite(name or trunk.transport)
    phone.send(invite)
    answer = phone.acknowledge(invite)
    trunk.expect("ACK", after=before[1])
    return invite, trunk.expect("INVITE", after=before[0]), answer


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_server_registers_and_pings_trunk(
    server: Sipherd, trunks: dict[str, AutoReplyUserAgent], transport: str
) -> None:
    trunk, name = trunks[transport], transport.lower()
    for method in ("REGISTER", "OPTIONS"):
        packet = trunk.expect(method)
        assert packet.get("Via").startswith(f"SIP/2.0/{transport} 127.0.0.1:")
        assert ("transport=" + name in packet.get("Contact")) == (transport != "UDP")
    assert wait_until(lambda: is_registered(server, uri(transport, trunk)), WAIT_TIMEOUT_S)
    assert is_up(server, name)
    assert "INVITE" in trunk.expect("OPTIONS").get("Allow")


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_incoming_request_is_identified_as_trunk(
    server: Sipherd, trunks: dict[str, AutoReplyUserAgent], transport: str
) -> None:
    trunk = trunks[transport]
    trunk.expect("OPTIONS")
    assert (
        trunk.request(trunk.new_leg("sip:bob@example.com"), "MESSAGE").start_line == f"SIP/2.0 200 {transport.lower()}"
    )


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_either_party_can_hang_up(server: Sipherd, trunks: dict[str, AutoReplyUserAgent], transport: str) -> None:
    trunk = trunks[transport]
    with Phone("caller", (server.host, server.port)) as phone:
        invite, packet, answer = call(phone, trunk)
        invites, byes = len(trunk.received_requests("INVITE")), len(trunk.received_requests("BYE"))
        phone.send(phone.build_in_dialog_request("INVITE", invite, answer, cseq=phone.cseq + 1))
        assert phone.expect(200, "INVITE")
        phone.send(phone.build_in_dialog_request("ACK", invite, answer, cseq=phone.cseq + 1))
        again = trunk.expect("INVITE", after=invites).get("CSeq").split()[0]
        trunk.expect("ACK", f"CSeq: {again} ACK")
        phone.send(phone.build_in_dialog_request("BYE", invite, answer, cseq=phone.cseq + 2))
        assert phone.expect(200, "BYE")
        assert trunk.expect("BYE", after=byes).get("Call-ID") == packet.get("Call-ID")

        call(phone, trunk)
        wait_for_response = trunk.begin_request(trunk.wait_for_incoming_dialog(), "BYE")
        phone.respond(phone.expect(method="BYE"), 200, "OK")
        assert wait_for_response().status == 200


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_dlg_end_dlg_sends_bye_to_trunk(server: Sipherd, trunks: dict[str, AutoReplyUserAgent], transport: str) -> None:
    trunk = trunks[transport]
    with Phone("caller", (server.host, server.port)) as phone:
        _, packet, _ = call(phone, trunk)
        byes = len(trunk.received_requests("BYE"))
        server.ctl("dlg_end_dlg", dialog_id=packet.get("Call-ID"))
        phone.respond(phone.expect(method="BYE"), 200, "OK")
        assert trunk.expect("BYE", after=byes).get("Via").startswith(f"SIP/2.0/{transport} ")


def test_failed_trunks_recover(server: Sipherd, trunks: dict[str, AutoReplyUserAgent]) -> None:
    failing = {transport.lower(): trunks[transport] for transport in TRANSPORTS}
    for change, up in ((None, True), ("close", False), ("start", True)):
        for trunk in failing.values() if change else ():
            getattr(trunk.shared_transport, change)()
        for name in failing:
            assert wait_until(lambda name=name, up=up: is_up(server, name) == up, WAIT_TIMEOUT_S)
    before = {name: len(trunk.received_requests("REGISTER")) for name, trunk in failing.items()}
    # A refresh comes within 20 s. If one fell into the outage, it is repeated after 60 s.
    assert wait_until(lambda: all(failing[name].received_requests("REGISTER")[n:] for name, n in before.items()), 100)
    with Phone("caller", (server.host, server.port)) as phone:
        for trunk in failing.values():
            call(phone, trunk)


def test_our_name_is_used_in_via_contact_and_record_route(
    server: Sipherd, trunks: dict[str, AutoReplyUserAgent]
) -> None:
    trunk, us = trunks["NAMED"], f"@{OUR_NAME};transport=tls>"
    packet = trunk.expect("OPTIONS")
    assert packet.get("Contact") == f"<sip:{OUR_NAME};transport=tls>"
    assert packet.get("Via").startswith(f"SIP/2.0/TLS {OUR_NAME};")
    assert trunk.expect("REGISTER").get("Contact").startswith(f"<sip:us{us}")
    with Phone("named-phone", (server.host, server.port)) as phone:
        phone.register()
        for ends in ("phone", "trunk"):
            invite, received_invite, answer = call(phone, trunk, "named")
            assert received_invite.get("Contact") == f"<sip:{phone.user}{us}"
            assert received_invite.route[0].startswith(f"<sip:{OUR_NAME};transport=tls;lr;")
            byes = len(trunk.received_requests("BYE"))
            invites = len(trunk.received_requests("INVITE"))
            side, contact = Dialog.for_caller(invite, answer), f"Contact: {phone.contact}\r\n"
            phone.send(
                side.build_in_dialog_request(phone, "INVITE", side.cseq + 1, contact, SAMPLE_AUDIO_SDP, phone.via())
            )
            phone.expect(200, "INVITE")
            phone.send(side.build_in_dialog_request(phone, "ACK", side.cseq + 1, via=phone.via()))
            again = trunk.expect("INVITE", after=invites)
            assert again.get("Contact") == received_invite.get("Contact")
            assert again.get("Via").startswith(f"SIP/2.0/TLS {OUR_NAME};")
            if ends == "phone":
                phone.send(side.build_in_dialog_request(phone, "BYE", side.cseq + 2, via=phone.via()))
                assert phone.expect(200, "BYE")
                trunk.expect("BYE", after=byes)
            else:
                wait_for_response = trunk.begin_request(trunk.wait_for_incoming_dialog(), "BYE")
                received_bye = phone.expect(method="BYE")
                assert f"<{received_bye.uri}>" == phone.contact
                phone.respond(received_bye, 200, "OK")
                assert wait_for_response().status == 200

        for ends in ("phone", "trunk"):
            dialog = trunk.new_leg(f"sip:{phone.user}@{OUR_NAME}")
            wait_for_answer = trunk.begin_request(dialog, "INVITE")
            received_invite = phone.expect(method="INVITE")
            phone.respond(received_invite, 200, "OK", body=SAMPLE_AUDIO_SDP)
            answer = wait_for_answer()
            assert answer.route[-1].startswith(f"<sip:{OUR_NAME};transport=tls;lr;")
            phone.expect(method="ACK")
            if ends == "trunk":
                wait_for_response = trunk.begin_request(dialog, "BYE")
                phone.respond(phone.expect(method="BYE"), 200, "OK")
                assert wait_for_response().status == 200
            else:
                byes = len(trunk.received_requests("BYE"))
                trunk_dialog = Dialog.for_callee(received_invite, answer.tag("To"))
                phone.send(trunk_dialog.build_in_dialog_request(phone, "BYE", via=phone.via()))
                assert phone.expect(200, "BYE")
                trunk.expect("BYE", after=byes)


def test_trunk_is_pinged_during_calls(server: Sipherd, trunks: dict[str, AutoReplyUserAgent]) -> None:
    trunk = trunks["NAMED"]
    before = len(trunk.received_requests("OPTIONS"))
    with Phone("busy-phone", (server.host, server.port)) as phone:
        while len(trunk.received_requests("OPTIONS")) < before + 3:
            invite, _, answer = call(phone, trunk, "named")
            phone.send(phone.build_in_dialog_request("BYE", invite, answer, cseq=phone.cseq + 1))
            assert phone.expect(200, "BYE")
