"""Tests for outbound REGISTER to carriers: authentication, 423, expiry and unregistering."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.registration import REGISTRATION_STATE_NAMES, GatewayRegistration, TrunkRegistration
from proxy.gateways.gateway import GatewayEntry
from proxy.shm.gateway_table import (
    CONSECUTIVE_TIMEOUTS_FIELD,
    LAST_RESPONSE_AT_FIELD,
    REGISTER_CSEQ_FIELD,
    REGISTERED_UNTIL_FIELD,
    REGISTRATION_STATE_FIELD,
)
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.policy_text import EVERY_REQUEST

LISTENERS = ("192.0.2.100:5060", "192.0.2.100:5070")
NORTH = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50", "username": "us"}}}}
REGISTRATION = GatewayRegistration(
    call_id="reg-1@node1",
    cseq=8,
    attempt_number=1,
    gateway=GatewayEntry(
        "north",
        "sip:192.0.2.50",
        registrar="sip:provider.example",
        aor="sip:us@provider.example",
        register=300,
        username="us",
        password="secret",
    ),
)
MESSAGE = (  # the same format in every release
    b'["reg-1@node1",8,"north",1,"sip:provider.example","sip:192.0.2.50",'
    b'"sip:us@provider.example","","","",300,"","us","secret"]'
)
CHALLENGE = {"WWW-Authenticate": 'Digest realm="provider.example", nonce="n1", qop="auth"'}


class Carrier:
    """A simulated carrier registrar that receives the proxy's REGISTERs and responds to them."""

    def __init__(self, directory: Path) -> None:
        script = directory / "routing.py"
        script.write_text(f"{EVERY_REQUEST}    request.reply(200)\n")
        self.kit = PolicyKit(script, gateways=NORTH, listeners=LISTENERS)
        self.table = self.kit.world.worker.features[Gateways].state_table
        self.row = self.table.find_row(b"north")

    def register(self, cseq: int = REGISTRATION.cseq, attempt: int = 1, **more: object) -> Sent:
        expected = REGISTRATION._replace(
            cseq=cseq, attempt_number=attempt, gateway=REGISTRATION.gateway._replace(**more)
        )
        assert GatewayRegistration.decode(expected.as_json) == expected
        self.table.write_u32(self.row, REGISTER_CSEQ_FIELD, expected.cseq)
        TrunkRegistration(self.kit.world.worker, expected).send_register()
        (sent,) = self.kit.world.collect_sent_messages()
        return sent

    def respond(self, sent: Sent, status: int, **headers: str) -> list[Sent]:
        lines = {name.replace("_", "-"): value for name, value in headers.items()}
        return self.kit.answer(sent, status, headers={"Contact": "<sip:x@192.0.2.9>"} | lines)

    @property
    def state(self) -> str:
        return REGISTRATION_STATE_NAMES[self.table.read_u32(self.row, REGISTRATION_STATE_FIELD)].removesuffix("_STATE")

    @property
    def seconds(self) -> int:
        """The remaining lifetime of the registration in seconds."""
        return self.table.read_u64(self.row, REGISTERED_UNTIL_FIELD) - self.kit.world.worker.wall


@pytest.fixture
def carrier(tmp_path: Path) -> Carrier:
    return Carrier(tmp_path)


def our_contact(seconds: int, port: int = 5060) -> str:
    return f"<sip:us@192.0.2.100:{port}>;expires={seconds}"


def test_timekeeper_registration_message_format_is_unchanged() -> None:
    assert REGISTRATION.as_json == MESSAGE


@pytest.mark.parametrize("part", ["registrar", "aor", "contact", "password"])
def test_which_setting_changes_create_a_different_binding(part: str) -> None:
    other = REGISTRATION._replace(gateway=REGISTRATION.gateway._replace(**{part: "sip:x@other.example"}))
    assert (other.registrar_aor_and_contact == REGISTRATION.registrar_aor_and_contact) == (part == "password")


def test_gateway_may_be_removed_while_register_is_pending(carrier: Carrier) -> None:
    sent, worker = carrier.register(), carrier.kit.world.worker
    worker.features[Gateways] = Gateways({}, carrier.table, worker.features[Gateways].random_float_function)
    assert (carrier.respond(sent, 200), carrier.kit.log) == ([], [])


def test_register_targets_account_domain_via_gateway(carrier: Carrier) -> None:
    sent = carrier.register()
    assert sent.line == "REGISTER sip:provider.example"
    assert sent.to.host == b"192.0.2.50"
    assert (sent.header("To"), sent.header("Expires")) == ("<sip:us@provider.example>", "300")
    assert sent.header("From") == "<sip:us@provider.example>;tag=reg-1"
    assert sent.header("Contact") == "<sip:us@192.0.2.100:5060>"


def test_third_party_registration_with_contact_parameters(carrier: Carrier) -> None:
    params = ';reg-id=1;+sip.instance="<urn:uuid:1>"'
    sent = carrier.register(
        third_party_registrant="sip:admin@provider.example", contact="sip:us@192.0.2.7", contact_params=params
    )
    assert (sent.header("From") or "").startswith("<sip:admin@provider.example>;tag=")
    assert sent.header("To") == "<sip:us@provider.example>"
    assert sent.header("Contact") == "<sip:us@192.0.2.7>" + params


def test_challenge_is_retried_once_and_again_for_stale_nonce(carrier: Carrier) -> None:
    first = carrier.register()
    carrier.respond(first, 100)
    (second,) = carrier.respond(first, 401, **CHALLENGE)
    assert second.message.cseq == 9
    assert second.message.branch != first.message.branch
    assert 'uri="sip:provider.example"' in (second.header("Authorization") or "")
    assert carrier.state == "AUTHENTICATING"
    stale = {"WWW-Authenticate": CHALLENGE["WWW-Authenticate"].replace("n1", "n2") + ", stale=true"}
    (third,) = carrier.respond(second, 401, **stale)
    assert not carrier.respond(third, 401, **CHALLENGE)
    assert carrier.state == "WRONG_CREDENTIALS"
    fields = {"gateway": "north", "status": 401, "times": 1}
    assert carrier.kit.log == [f"registration at gateway failed {fields}"]


def test_failures_are_logged_with_backoff_and_keep_current_expiry(carrier: Carrier) -> None:
    carrier.respond(carrier.register(), 200, Contact=our_contact(60))
    last_response_ms = carrier.table.read_u64(carrier.row, LAST_RESPONSE_AT_FIELD)
    carrier.kit.advance(10)
    for attempt in (3, 10):
        carrier.respond(carrier.register(8 * attempt, attempt), 300, Min_Expires="660")
        assert (carrier.state, carrier.seconds) == ("REGISTRAR_ERROR", 50)
    assert carrier.table.read_u64(carrier.row, LAST_RESPONSE_AT_FIELD) == last_response_ms
    fields = {"gateway": "north", "status": 300, "times": 10}
    assert carrier.kit.log == [f"registration at gateway failed {fields}"]


def test_423_is_retried_with_min_expires(carrier: Carrier) -> None:
    (second,) = carrier.respond(carrier.register(), 401, **CHALLENGE)
    (third,) = carrier.respond(second, 423, Min_Expires="660")
    assert third.header("Expires") == "660"
    assert "nc=00000002" in (third.header("Authorization") or "")
    # no expires: the requested time applies
    carrier.respond(third, 202, Contact="<sip:us@192.0.2.100>")
    assert (carrier.state, carrier.seconds) == ("REGISTERED", 660)


@pytest.mark.parametrize(
    ("status", "state"), [(401, "WRONG_CREDENTIALS"), (403, "WRONG_CREDENTIALS"), (404, "REGISTRAR_ERROR")]
)
def test_rejected_register_sets_error_state(carrier: Carrier, status: int, state: str) -> None:
    """A challenge also counts as a rejection when no credentials are configured."""
    assert not carrier.respond(carrier.register(username=""), status, **CHALLENGE)
    assert carrier.state == state


@pytest.mark.parametrize(("seconds", "min_expires"), [(300, "300"), (0, "60"), (300, "more"), (300, "")])
def test_423_without_larger_min_expires_is_an_error(carrier: Carrier, seconds: int, min_expires: str) -> None:
    """A 423 to an unregister request is not retried either."""
    lines = {"Min-Expires": min_expires} if min_expires else {}
    assert not carrier.respond(carrier.register(register=seconds), 423, **lines)
    assert carrier.state == "REGISTRAR_ERROR"


def test_endless_423_responses_stop_after_eight_requests(carrier: Carrier) -> None:
    """Each registration attempt has eight CSeq numbers; the next attempt starts after them."""
    sent, numbers = [carrier.register()], []
    while sent:
        numbers.append(sent[0].message.cseq)
        sent = carrier.respond(sent[0], 423, Min_Expires=str(1_000 * len(numbers)))
    assert numbers == [*range(8, 16)]
    assert carrier.state == "REGISTRAR_ERROR"


def test_register_counts_as_health_check_and_uses_gateway_listener(carrier: Carrier) -> None:
    carrier.table.write_u32(carrier.row, CONSECUTIVE_TIMEOUTS_FIELD, 2)
    sent = carrier.register(socket=LISTENERS[1])
    assert sent.listener == 1
    carrier.respond(sent, 200, Contact="<sip:us@192.0.2.77>;expires=3500, " + our_contact(60, 5070))
    assert (carrier.table.read_u32(carrier.row, CONSECUTIVE_TIMEOUTS_FIELD), carrier.seconds) == (0, 60)
    last_response_ms = carrier.table.read_u64(carrier.row, LAST_RESPONSE_AT_FIELD)
    assert last_response_ms == int(carrier.kit.world.now * 1_000)


def test_200_with_zero_expires_is_an_error(carrier: Carrier) -> None:
    carrier.respond(carrier.register(), 200, Contact=our_contact(0))
    assert carrier.state == "REGISTRAR_ERROR"
    fields = {"gateway": "north", "status": 200, "times": 1}
    assert carrier.kit.log == [f"registration at gateway failed {fields}"]


@pytest.mark.parametrize(
    ("uri", "state"), [("sip:192.0.2.50", "REGISTER_TIMEOUT"), ("sip:gone.example.net", "INTERNAL_ERROR")]
)
def test_timeout_is_distinguished_from_dns_failure(carrier: Carrier, uri: str, state: str) -> None:
    carrier.table.write_u32(carrier.row, REGISTER_CSEQ_FIELD, REGISTRATION.cseq)
    expected = REGISTRATION._replace(gateway=REGISTRATION.gateway._replace(uri=uri))
    TrunkRegistration(carrier.kit.world.worker, expected).send_register()
    for sent in carrier.kit.world.collect_sent_messages():
        carrier.respond(sent, 100)
    carrier.kit.advance(40)
    assert carrier.state == state


def test_attempts_rotate_addresses_and_credentials_go_to_challenger(carrier: Carrier) -> None:
    """The resolver reorders SRV records on each lookup, and a nonce is valid on one server only."""
    one, other = address("192.0.2.60:5060"), address("192.0.2.61:5060")
    names, uri = carrier.kit.world.names, "sip:pair.example.net"
    names[b"pair.example.net"] = (one, other)
    sent = [carrier.register(8 * attempt, attempt, uri=uri) for attempt in (1, 2, 3)]
    assert [datagram.to for datagram in sent] == [one, other, one]
    names[b"pair.example.net"] = (other, one)
    assert [datagram.to for datagram in carrier.respond(sent[2], 401, **CHALLENGE)] == [one]


def test_unregister_is_authenticated_like_register(carrier: Carrier) -> None:
    first = carrier.register(register=0)
    assert (first.header("Expires"), carrier.state) == ("0", "UNREGISTERING")
    (second,) = carrier.respond(first, 401, **CHALLENGE)
    assert carrier.state == "AUTHENTICATING_UNREGISTER"
    carrier.respond(second, 200)
    assert carrier.state == "NOT_REGISTERED"


def test_response_to_earlier_register_is_ignored(carrier: Carrier) -> None:
    first = carrier.register()
    carrier.register(cseq=16)
    carrier.respond(first, 403)
    assert carrier.state == "REGISTERING"
