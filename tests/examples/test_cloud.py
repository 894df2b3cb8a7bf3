"""The examples of conf/examples/cloud against simulated peers; `user` and `sources` of gateways."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from pydantic import ValidationError

from proxy.constants import TLS
from proxy.features.gateways.failover import Gateways
from proxy.sip.address import address_with_transport
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.transcript import EXAMPLES
from tests.support.streams.pki import certificate
from workers.settings.gateways import GatewaySettings

CARRIER, NUMBER = "192.0.2.50:5060", "sip:+4930111@127.0.0.1"
TEAMS_HOST = "sip.pstnhub.microsoft.com"
NAMES = {TEAMS_HOST: ["52.114.0.1:5061"], "sip.api.openai.com": ["203.0.113.70:5061"]}


def example(name: str, directory: Path) -> PolicyKit:
    for path in (EXAMPLES / "cloud").glob(f"{name}.*"):
        shutil.copy(path, directory)
    certificate(directory, "sbc1.example.com", stem="tls")
    return PolicyKit(settings=directory / f"{name}.toml", names=NAMES)


def over_tls(kit: PolicyKit, source: str, text: str) -> list[Sent]:
    """Deliver a request, given without Via, over a TLS connection from `source`."""
    line, _, headers = text.partition("\n")
    via = f"Via: SIP/2.0/TLS {source};branch=z9hG4bK{abs(hash(text))}"
    data = f"{line} SIP/2.0\n{via}\nMax-Forwards: 70\n{headers}\nContent-Length: 0\n\n"
    peer = address_with_transport(address(source), TLS)
    listener = kit.world.worker.server_identity.find_compatible_listener(peer, 0)
    return kit.world.deliver(data.replace("\n", "\r\n").encode(), peer, listener)


def invite_over_tls(kit: PolicyKit, source: str) -> Sent:
    return over_tls(
        kit,
        source,
        f"INVITE sip:+4930222@sbc1.example.com:5061\nFrom: <sip:+4930111@{TEAMS_HOST}>;tag=1\n"
        f"To: <sip:+4930222@sbc1.example.com>\nCall-ID: {source}\nCSeq: 1 INVITE\n"
        f"Contact: <sip:{source};transport=tls>",
    )[-1]


def refer_from_callee(kit: PolicyKit, refer_to: str) -> list[Sent]:
    """Answer a call from the carrier, send the callee's REFER, and return the new INVITEs."""
    invite = kit.request("INVITE", NUMBER, source=CARRIER, caller="sip:+4940555@192.0.2.50")[-1]
    answer = kit.answer(invite, 200)[-1]
    kit.follow_up(answer, "ACK")
    routes = b", ".join(invite.message.named(b"Record-Route")).decode()
    sent = over_tls(
        kit,
        invite.to.hostport.decode(),
        f"REFER {str(invite.header('Contact')).strip('<>')}\nRoute: {routes}\n"
        f"From: {answer.header('To')}\nTo: {invite.header('From')}\n"
        f"Call-ID: {invite.header('Call-ID')}\nCSeq: 1 REFER\n"
        f"Contact: <{invite.message.request_uri.decode()}>\nRefer-To: <{refer_to}>",
    )
    assert any(datagram.line.startswith("202") for datagram in sent), [*map(str, sent)]
    sent += kit.answer(sent[-1], 200) + kit.advance(0.2)  # the first NOTIFY
    assert kit.count("sipherd:policy_errors") == 0, kit.log
    return [datagram for datagram in sent if datagram.line.startswith("INVITE") and not datagram.message.to_tag]


def test_teams_is_recognised_anywhere_in_its_networks_but_only_over_tls(tmp_path):
    kit = example("teams", tmp_path)
    for source in ("52.112.0.1:7000", "52.123.255.254:7000"):
        assert str(invite_over_tls(kit, source)) == f"{CARRIER} INVITE sip:+4930222@192.0.2.50"
    assert invite_over_tls(kit, "52.116.0.1:7000").message.status == 403
    assert kit.request("INVITE", NUMBER, source="52.112.0.1:5060")[-1].message.status == 403


def test_call_to_teams_names_this_server(tmp_path):
    invite = example("teams", tmp_path).request("INVITE", NUMBER, source=CARRIER)[-1]
    assert invite.line == f"INVITE sip:+4930111@{TEAMS_HOST}:5061;transport=tls"
    assert "@sbc1.example.com:5061" in str(invite.header("Contact"))


def test_agent_gets_its_project_in_the_request_uri_and_the_number_in_to(tmp_path):
    kit = example("voice_agent", tmp_path)
    invite = kit.request("INVITE", NUMBER, source=CARRIER)[-1]
    assert invite.line == "INVITE sip:proj_ID@sip.api.openai.com;transport=tls"
    assert invite.header("To") == f"<{NUMBER}>"
    assert invite_over_tls(kit, "198.51.100.1:7000").message.status == 403


@pytest.mark.parametrize(("number", "is_called"), [("+4930123456", True), ("+49900123", False)])
def test_agent_transfers_only_to_listed_numbers(tmp_path, number, is_called):
    invites = refer_from_callee(example("voice_agent", tmp_path), f"sip:{number}@example.com")
    assert [*map(str, invites)] == [f"{CARRIER} INVITE sip:{number}@192.0.2.50"] * is_called


def test_agent_cannot_call_a_listed_number_without_a_transfer(tmp_path):
    kit = example("voice_agent", tmp_path)
    sent = kit.request("INVITE", "sip:+4930123456@example.com", source="198.51.100.1:5060")
    assert sent[-1].line == "403 Forbidden"


SOURCES = {
    "wide": {"uri": "sip:192.0.2.60", "sources": ["198.51.100.0/24", "2001:db8:5::/48"]},
    "narrow": {"uri": "sip:192.0.2.61", "sources": ["198.51.100.16/28"]},
    "single": {"uri": "sip:198.51.100.17"},
}


@pytest.fixture
def provider() -> PolicyKit:
    return PolicyKit(EXAMPLES.parent / "routing.py", gateways={"cloud": {"members": SOURCES}})


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("198.51.100.1:9", "wide"),
        ("[2001:db8:5::1]:9", "wide"),
        ("198.51.100.18:9", "narrow"),
        ("198.51.100.17:9", "single"),
        ("198.51.101.1:9", None),
    ],
)
def test_most_specific_source_identifies_the_gateway(provider, source, name):
    gateway = provider.world.worker.features[Gateways].index_by_source_address.find_gateway(address(source), b"")
    assert (gateway and gateway.name) == name


@pytest.mark.parametrize("host", ["198.51.100.99", "[::ffff:198.51.100.99]", "[2001:db8:5::9]"])
def test_registered_contact_cannot_point_into_gateway_sources(provider, host):
    provider.register("sip:bob@example.com", f"sip:+49900123@{host}", source="203.0.113.9:5060")
    provider.register("sip:eve@example.com", "sip:1@10.0.0.1", source="203.0.113.9:5060", path=f"<sip:{host};lr>")
    assert provider.request("INVITE", "sip:bob@example.com")[-1].to.host == b"203.0.113.9"
    assert provider.request("INVITE", "sip:eve@example.com")[-1].message.status == 480
    assert provider.count("sipherd:forbidden_targets") == 1


@pytest.mark.parametrize(
    "setting",
    [
        {"user": "a@b"},
        {"user": "a\r\nX: y"},
        {"sources": ["0.0.0.0/0"]},
        {"sources": ["52.112.0.1/14"]},
        {"sources": ["sip.example.com"]},
    ],
)
def test_invalid_user_or_sources_is_rejected(setting):
    with pytest.raises(ValidationError):
        GatewaySettings.model_validate({"uri": "sip:192.0.2.50", **setting})


@pytest.mark.parametrize("user", ["+4930333@", ""])
def test_transfer_by_teams_goes_back_to_teams_unchanged(tmp_path, user):
    target = f"sip:{user}{TEAMS_HOST}:5061;transport=tls;x-m=8:orgid:1"
    (invite,) = refer_from_callee(example("teams", tmp_path), target)
    assert str(invite) == f"52.114.0.1:5061 INVITE {target}"


def test_agent_transfers_to_a_tel_uri(tmp_path):
    (invite,) = refer_from_callee(example("voice_agent", tmp_path), "tel:+49-30-123456")
    assert str(invite) == f"{CARRIER} INVITE sip:+4930123456@192.0.2.50"
