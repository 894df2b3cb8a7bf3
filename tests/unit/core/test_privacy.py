"""Tests for caller and callee privacy: which peers receive a withheld identity."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.core.privacy import is_anonymous_uri, proxy_authorization_realm
from proxy.features.gateways.failover import Gateways
from proxy.sip.uri import parse_uri
from sipherd.testing import PolicyKit
from tests.support.calls.bench import request, with_policy
from tests.support.calls.transcript import EXAMPLES

WITHHELD_IDENTITY = {"Privacy": "id", "P-Asserted-Identity": "<tel:+4930>"}
IDENTITY_HEADER_NAMES = ("P-Asserted-Identity", "P-Preferred-Identity", "Remote-Party-ID")
CARRIER = "198.51.100.50:5060"


@pytest.mark.parametrize(("status", "crashes"), [(200, False), (486, False), (200, True)])
@pytest.mark.parametrize("trusted", ["", "address", "gateway"])
def test_withheld_identity_is_sent_only_to_trusted_peers(trusted: str, status: int, crashes: bool) -> None:
    carriers = {"north": {"uri": f"sip:{CARRIER}"}} if trusted == "gateway" else {}
    kit = PolicyKit(EXAMPLES.parent / "routing.py", gateways={"carriers": {"members": carriers}})
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    *_, invite = kit.request("INVITE", "sip:bob@example.com", source=CARRIER, headers=WITHHELD_IDENTITY)
    assert invite.header("P-Asserted-Identity") is None
    *_, invite = kit.request("INVITE", "sip:bob@example.com", source=CARRIER)  # its topology is not hidden
    if crashes:
        gateways = kit.world.worker.features.get(Gateways)
        kit.world.start_worker()
        kit.world.worker.features[Gateways] = gateways
    kit.add_address(0, "192.0.2.2", port=5060)  # a PBX, because a phone's identity is never passed on
    if trusted == "address":
        kit.add_address(0, "198.51.100.50", port=5060)
    *_, response = kit.answer(invite, status, headers={**WITHHELD_IDENTITY, "Contact": "<sip:bob@10.0.0.7>"})
    assert (response.header("P-Asserted-Identity") is not None) == bool(trusted)
    assert (";callee=" in str(response.header("Record-Route"))) == (status == 200), (
        "the callee's public address is still recorded"
    )
    *_, invite = kit.request("INVITE", "sip:bob@example.com", source=CARRIER)
    *_, response = kit.answer(invite, status, headers={**WITHHELD_IDENTITY, "Privacy": "none"})
    assert response.header("P-Asserted-Identity") == "<tel:+4930>", "no privacy was requested"


@pytest.mark.parametrize("handler", ["", "@sipherd.on_reply\ndef on_reply(request, reply):\n    pass\n"])
def test_merged_challenge_does_not_leak_withheld_identity(tmp_path: Path, handler: str) -> None:
    kit = with_policy(tmp_path, "request.relay(request.lookup())", handler)
    for host in (2, 3):
        kit.register("sip:bob@example.com", f"sip:bob@192.0.2.{host}:5060")
    for invite in kit.request("INVITE", "sip:bob@example.com", source=CARRIER)[1:]:
        *_, response = kit.answer(invite, 401, headers={**WITHHELD_IDENTITY, "WWW-Authenticate": "Digest a=b"})
    assert len(response.message.named(b"WWW-Authenticate")) == 2
    assert response.header("P-Asserted-Identity") is None


@pytest.mark.parametrize(("work", "seen"), [("", "1"), ("; 1 / 0", None)])
def test_on_reply_does_not_leak_withheld_identity(tmp_path: Path, work: str, seen: str | None) -> None:
    """This also holds if the handler raises an exception."""
    handler = f"@sipherd.on_reply\ndef on_reply(request, reply):\n    reply.headers.add('X-Seen', '1'){work}\n"
    kit = with_policy(tmp_path, "request.relay(request.lookup())", handler)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    *_, invite = kit.request("INVITE", "sip:bob@example.com", source=CARRIER)
    twice = {**WITHHELD_IDENTITY, "p-asserted-identity": "<sip:+4930@example.com>"}
    *_, response = kit.answer(invite, 200, headers=twice)
    assert (response.header("X-Seen"), response.header("P-Asserted-Identity")) == (seen, None)


@pytest.mark.parametrize(
    ("trusted", "privacy", "is_disclosed"), [(False, "id", False), (True, "id", True), (False, "none", True)]
)
def test_privacy_applies_to_in_dialog_requests(trusted: bool, privacy: str, is_disclosed: bool) -> None:
    kit = PolicyKit(EXAMPLES.parent / "routing.py")
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    kit.add_address(1, "198.51.100.50")
    if trusted:
        kit.add_address(1, "192.0.2.2")
    *_, invite = kit.request("INVITE", "sip:bob@example.com", source=CARRIER)
    *_, response = kit.answer(invite, 200)
    names = "".join(f"{name}: {response.header(name)}\n" for name in ("From", "To", "Call-ID"))
    (sent,) = kit.receive(
        "INFO sip:bob@192.0.2.2:5060 SIP/2.0\n"
        f"Via: SIP/2.0/UDP {CARRIER};branch=z9hG4bK-within\n"
        f"Max-Forwards: 70\nRoute: {response.header('Record-Route')}\n{names}CSeq: 9 INFO\n"
        f"Privacy: {privacy}\n" + "".join(f"{name}: <tel:+4930>\n" for name in IDENTITY_HEADER_NAMES),
        source=CARRIER,
    )
    assert [sent.header(name) is not None for name in IDENTITY_HEADER_NAMES] == [is_disclosed] * len(
        IDENTITY_HEADER_NAMES
    )


@pytest.mark.parametrize(
    ("privacy", "is_disclosed"),
    [
        ("", True),
        (";privacy=off", True),
        (";party=calling;privacy=full", False),
        ("; Privacy = uri-network", False),
        (';privacy="name"', False),
    ],
)
def test_remote_party_id_is_withheld_by_its_privacy_parameter(privacy: str, is_disclosed: bool) -> None:
    kit = PolicyKit(EXAMPLES.parent / "routing.py")
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    kit.add_address(1, "198.51.100.50")
    headers = {"Remote-Party-ID": f"<sip:+4930@example.net>{privacy}"}
    *_, invite = kit.request("INVITE", "sip:bob@example.com", source=CARRIER, headers=headers)
    assert (invite.header("Remote-Party-ID") is not None) == is_disclosed


@pytest.mark.parametrize(
    ("privacy", "is_disclosed"),
    [
        ("none", True),
        ("session", True),
        ("ID", False),
        ("critical;id", False),
        ("session, user", False),
        ("header", False),
        ("full", False),
    ],
)
def test_which_privacy_values_withhold_identity(privacy: str, is_disclosed: bool) -> None:
    kit = PolicyKit(EXAMPLES.parent / "routing.py")
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    kit.add_address(1, "198.51.100.50")
    headers = {"Privacy": privacy, "P-Asserted-Identity": "<tel:+4930>"}
    *_, invite = kit.request("INVITE", "sip:bob@example.com", source=CARRIER, headers=headers)
    assert (invite.header("P-Asserted-Identity") is not None) == is_disclosed


@pytest.mark.parametrize("line", ["'Privacy', 'id'", f"'{IDENTITY_HEADER_NAMES[2]}', '<sip:1@a>;privacy=full'"])
def test_privacy_added_by_policy_strips_only_identity_headers(tmp_path: Path, line: str) -> None:
    policy = f"""
    (phone,) = request.lookup()
    request.headers.add("X-New", "1")
    request.headers["Subject"] = "2"
    request.headers.add({line})
    phone.add_header("X-Own", "3")
    phone.add_header("P-Asserted-Identity", "<tel:1>")
    request.relay([phone, sipherd.Target("sip:bob@192.0.2.50")])
    """
    kit = with_policy(tmp_path, policy)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    headers = {"Subject": "0", **dict.fromkeys(IDENTITY_HEADER_NAMES, "<tel:+4930>")}
    *_, phone, server = kit.request("INVITE", "sip:bob@example.com", headers=headers)
    seen = [phone.header(name) for name in ("X-New", "Subject", "X-Own", *IDENTITY_HEADER_NAMES)]
    assert seen == ["1", "2", "3", None, None, None]
    assert server.header(IDENTITY_HEADER_NAMES[0]) == "<tel:+4930>", "a target that the policy trusts gets the identity"


def test_identity_is_kept_for_initial_request_to_non_phone_target(tmp_path: Path) -> None:
    kit = with_policy(tmp_path, "request.relay()")
    *_, invite = kit.request("INVITE", "sip:bob@192.0.2.50", headers=WITHHELD_IDENTITY)
    assert invite.header("P-Asserted-Identity") == "<tel:+4930>"


@pytest.mark.parametrize("user", ["Anonymous@", "restricted@", "unavailable@", "unknown@", ""])
def test_anonymous_uris_are_recognised(user: str) -> None:
    assert is_anonymous_uri(parse_uri(f"sip:{user}example.com".encode()))
    assert not is_anonymous_uri(parse_uri(b"sip:alice@example.com"))
    assert is_anonymous_uri(parse_uri(b"sip:alice@anonymous.invalid"))


def test_anonymous_caller_realm_comes_from_first_parsable_credentials() -> None:
    digest = 'Digest username="a", realm="r", nonce="n", uri="sip:x", response="' + "0" * 32 + '"'
    lines = "|".join(f"Proxy-Authorization: {value}" for value in ("Bearer x", digest))
    assert proxy_authorization_realm(request(headers=lines)) == b"r"


def test_policy_may_remove_privacy_from_in_dialog_request(tmp_path: Path) -> None:
    kit = with_policy(tmp_path, "del request.headers['Privacy']; request.relay()")
    lines = "Privacy: id|P-Asserted-Identity: <tel:+4930>"
    (sent,) = kit.receive(request("INFO", headers=lines, to_tag="b").data)
    assert sent.header("P-Asserted-Identity") == "<tel:+4930>"
