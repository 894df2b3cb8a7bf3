"""Each fault that docs/trouble.md lists has the same cause in the history, the log, the CDR and the metrics."""

from __future__ import annotations

import json
import re
import ssl
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone, hang_up
from tests.process.fault_provider import PASSWORD, Provider
from tests.support.servers.process_harness import SOURCES, wait_for

pytestmark = pytest.mark.compiled
SHORTEST_JUDGED_CALL_S = 2.1


def register_with(phone: Phone, headers: str = "", to_uri: str = "") -> None:
    phone.send(phone.build_request("REGISTER", headers=headers, to_uri=to_uri))
    phone.receive_final_response()


def register_briefly(provider: Provider, phone: Phone) -> None:
    phone.contact += ";expires=5"
    provider.register(phone)


def register_two_contacts(provider: Provider, phone: Phone) -> None:
    phone.contact += f", <sip:second@{phone.address}>"
    provider.register(phone)


def distrust_certificate(provider: Provider, _: Phone) -> None:
    with provider.connect("tls") as connection, pytest.raises(ssl.SSLCertVerificationError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(connection, server_hostname="example.com")


def send_bytes(provider: Provider, transport: str, data: bytes) -> None:
    with provider.connect(transport) as connection:
        connection.sendall(data)
        connection.recv(1_000)


def call_silent_phone(provider: Provider, phone: Phone) -> None:
    provider.register(provider.phone("silent-phone"))
    provider.call(phone, "silent-phone")


def call_disconnected_phone(provider: Provider, phone: Phone) -> None:
    with provider.phone("tcp-phone", over_tcp=True) as callee:
        provider.register(callee)
    wait_for(lambda: not any(row["registered"] for row in provider.server.ctl("streams_list")))
    provider.call(phone, "tcp-phone")


def talk(provider: Provider, phone: Phone, number: str, sends_ack: bool) -> None:
    call = provider.answer(phone, number, sends_ack)
    time.sleep(SHORTEST_JUDGED_CALL_S)
    hang_up(provider.carrier, phone, provider.carrier, call)


def exceed_duration(provider: Provider, phone: Phone) -> None:
    provider.answer(phone, "prepaid")
    for party in (phone, provider.carrier):
        party.respond(party.expect(method="BYE"), 200, "OK")


FOREIGN_CREDENTIALS = (
    f'Authorization: Digest username="a", realm="old", nonce="1", uri="sip:a", response="{"0" * 32}"\r\n'
)
# By cause: words of the history's sentence, and how a phone that is named after the cause provokes it.
Faults = dict[str, tuple[str, Callable[[Provider, Phone], object]]]
REGISTRATION_FAULTS: Faults = {
    "no_credentials": ("stopped at 401", lambda _, phone: register_with(phone)),
    "unusable_credentials": ("do not fit", lambda _, phone: register_with(phone, FOREIGN_CREDENTIALS)),
    "wrong_password": ("wrong password", lambda p, phone: p.register(phone, "typo")),
    "unknown_user": (
        "unknown user",
        lambda _, phone: phone.send_request_with_digest_auth("REGISTER", "", Credentials(phone.user, PASSWORD)),
    ),
    "wrong_identity": ("another user", lambda p, phone: p.register(phone, user="other")),
    "unknown_domain": ("not served", lambda _, phone: register_with(phone, to_uri=f"<sip:{phone.user}@typo.test>")),
    "expiry_too_short": ("too short", register_briefly),
    "too_many_contacts": ("too many contacts", register_two_contacts),
}
ANONYMOUS_FAULTS: Faults = {
    "tls_handshake": ("TLS handshake failed (TLSV1_ALERT_UNKNOWN_CA)", distrust_certificate),
    "websocket_handshake": ("WebSocket", lambda p, _: send_bytes(p, "ws", b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")),
    "wrong_transport": ("no readable SIP", lambda p, _: send_bytes(p, "tcp", b"\x16\x03\x01\x02\x00")),
    "invalid_request": ("malformed", lambda _, phone: phone.send(phone.build_invite("1")[:-20])),
}
CALL_FAULTS: Faults = {
    "not_registered": ("no phone is registered", lambda p, phone: p.call(phone, "absent-phone")),
    "phone_timeout": ("did not respond", call_silent_phone),
    "connection_closed": ("connection has closed", call_disconnected_phone),
    "no_ack": ("no ACK", lambda p, phone: talk(p, phone, "1", sends_ack=False)),
    "one_way_audio": ("only one party", lambda p, phone: talk(p, phone, "anchored", sends_ack=True)),
    "max_duration": ("maximum call duration", exceed_duration),
    "dns_failure": ("does not resolve", lambda p, phone: p.call(phone, "typo")),
    "unreachable": ("unreachable", lambda p, phone: p.call(phone, "closed")),
    "no_response": ("did not respond", lambda p, phone: p.call(phone, "mute")),
    "no_gateway": ("no gateway", lambda p, phone: p.call(phone, "off")),
    "trunk_credentials": ("password is wrong", lambda p, phone: p.call(phone, "1", 407, 407)),
    "forbidden": ("carrier: 403", lambda p, phone: p.call(phone, "1", 407, 403)),
    "unknown_number": ("sent as 0301", lambda p, phone: p.call(phone, "0301", 404)),
    "media_mismatch": ("carrier: 488", lambda p, phone: p.call(phone, "1", 488)),
    "loop": ("carrier: 483", lambda p, phone: p.call(phone, "1", 483)),
    "remote_error": ("rejected by gateway carrier", lambda p, phone: p.call(phone, "1", 407, 503)),
    "call_limit": ('"calls" was reached', lambda p, phone: p.call(phone, "limited")),
    "policy_error": ("error in the policy", lambda p, phone: p.call(phone, "bug")),
}
FAULTS = REGISTRATION_FAULTS | ANONYMOUS_FAULTS | CALL_FAULTS


def test_manual_lists_the_tested_faults():
    section = (SOURCES / "docs/trouble.md").read_text().partition("## Causes")[2].partition("\n## ")[0]
    assert {*re.findall(r"^\|.*\| `(\w+)` \|$", section, re.MULTILINE)} == FAULTS.keys()


def test_each_fault_has_its_cause_everywhere(tmp_path):
    with ExitStack() as stack:
        provider = Provider(tmp_path, stack)
        server, cdr_file = provider.server, tmp_path / "cdr.jsonl"
        provider.connect("tls").close()  # a health check is no fault
        for cause, (_, provoke) in FAULTS.items():
            provoke(provider, provider.phone(cause))
        wait_for(lambda: cdr_file.read_text().count("\n") == len(CALL_FAULTS))
        cdrs = map(json.loads, cdr_file.read_text().splitlines())
        assert {re.split("[:@]", cdr["caller"])[1]: cdr.get("cause") for cdr in cdrs} == {c: c for c in CALL_FAULTS}
        for cause, (words, _) in FAULTS.items():
            history = server.ctl("history", "127.0.0.1" if cause in ANONYMOUS_FAULTS else cause)
            assert [words in row["event"] for row in history["events"] if row["cause"] == cause] == [True], history
            assert history["remedies"][cause]
        assert sorted(re.findall(r" failed cause=(\w+) .* remedy=", server.log)) == sorted(FAULTS)
        with closing(HTTPConnection("127.0.0.1", provider.ports["metrics"])) as client:
            client.request("GET", "/metrics")
            samples = re.findall(
                r'sipherd_failures_total\{cause="(\w+)"\} ([1-9]\d*)', client.getresponse().read().decode()
            )
        assert dict(samples) == dict.fromkeys(FAULTS, "1")


def test_wrong_password_is_not_also_reported_as_missing(tmp_path):
    """Credentials may reach another worker than the challenged request. A new Call-ID forces that here."""
    with ExitStack() as stack:
        provider = Provider(tmp_path, stack)
        for number in range(8):
            phone, credentials = provider.phone(f"user{number}"), Credentials(f"user{number}", "typo")
            provider.add_user(phone.user)
            phone.send(invite := phone.build_invite("private"))
            phone.send_ack_for_failure(invite, challenge := phone.receive_final_response())
            credentials.store_challenge(challenge)
            assert phone.send_request_with_digest_auth("INVITE", "private", credentials).status == 407
        time.sleep(1.1)  # so that the next challenge is the last to time out
        register_with(provider.phone("last"), FOREIGN_CREDENTIALS)
        wait_for(lambda: "cause=unusable_credentials" in provider.server.log)
        assert "cause=no_credentials" not in provider.server.log
