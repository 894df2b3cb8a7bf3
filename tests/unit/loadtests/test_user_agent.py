"""The user agent of the load tests: its messages and retransmission timers."""

from __future__ import annotations

import random

import pytest

from loadtests.phones.agents import OutgoingCall, TrafficCounters
from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import (
    RINGING_TIMEOUT_S,
    TRANSACTION_TIMEOUT_S,
    Dialog,
    ReceivedSipMessage,
    RetransmissionTimers,
    SharedPhoneSocket,
    build_cancel_or_failure_ack,
    build_response,
)
from proxy.sip.message import parse


def socket_at(address: str) -> SharedPhoneSocket:
    """Return a `SharedPhoneSocket` with the given address and no open socket."""
    line = SharedPhoneSocket(("192.0.2.9", 5060))
    line.address = address
    return line


@pytest.fixture
def call() -> OutgoingCall:
    credentials = Credentials("a", "p")
    line = socket_at("192.0.2.1:5070")
    return OutgoingCall(line, "b", "answer", TrafficCounters(), random.Random(1), credentials, "example.com")


def parsed(text: str) -> ReceivedSipMessage:
    """Return the text as a `ReceivedSipMessage`, asserting that the server's parser accepts it."""
    assert parse(text.encode()).is_request
    return ReceivedSipMessage(text.encode())


def target(packet: ReceivedSipMessage) -> str:
    return packet.start_line.split(" ")[1]


def sent_at(timers: RetransmissionTimers) -> list[float]:
    """Return the retransmission times of a request that gets no response."""
    times = []
    while not timers.has_timed_out(timers.next_event_time()):
        times.append(timers.next_event_time())
        assert timers.advance_if_retransmit_due(times[-1])
    return times


def test_invite_is_retransmitted_by_timer_a_until_timer_b():
    assert sent_at(RetransmissionTimers(10.0, is_invite=True)) == [10.5, 11.5, 13.5, 17.5, 25.5, 41.5]
    assert RetransmissionTimers(10.0, is_invite=True).deadline == 10.0 + TRANSACTION_TIMEOUT_S


def test_non_invite_is_retransmitted_by_timer_e_until_timer_f():
    assert sent_at(RetransmissionTimers(0.0)) == [0.5, 1.5, 3.5, 7.5, 11.5, 15.5, 19.5, 23.5, 27.5, 31.5]


def test_nothing_is_retransmitted_before_it_is_due():
    timers = RetransmissionTimers(0.0)
    assert not timers.advance_if_retransmit_due(0.49)
    assert timers.advance_if_retransmit_due(0.5)
    assert not timers.advance_if_retransmit_due(0.6)
    assert timers.retransmission_count == 1


def test_provisional_response_stops_invite_retransmissions():
    timers = RetransmissionTimers(0.0, is_invite=True)
    timers.on_provisional_response(1.0)
    assert timers.next_event_time() == 1.0 + RINGING_TIMEOUT_S
    assert not timers.advance_if_retransmit_due(40.0)
    assert not timers.has_timed_out(40.0)


def test_non_invite_is_retransmitted_every_t2_after_a_provisional():
    timers = RetransmissionTimers(0.0)
    timers.on_provisional_response(0.1)
    assert sent_at(timers)[:3] == [0.5, 4.5, 8.5]
    assert timers.deadline == TRANSACTION_TIMEOUT_S


RESPONSES = {
    "MD5": "8ca523f5e9506fed4657c9700eebdbec",
    "SHA-256": "753927fa0e85d155564e2e272a28d1802ca10daf4496794697cf8db5856cb6c1",
}


@pytest.mark.parametrize("algorithm", RESPONSES)
def test_digest_as_in_rfc_7616(algorithm):
    credentials = Credentials("Mufasa", "Circle of Life")
    nonce = "7ypf/xlj9XXwfDPEoM4URrv/xwf94BcCAzFZH4GiTo0v"
    challenge = f'realm="http-auth@example.org", qop="auth, auth-int", nonce="{nonce}"'
    answer = ReceivedSipMessage(
        "SIP/2.0 401 Unauthorized\r\n"
        f"WWW-Authenticate: Digest algorithm=SHA-512-256, {challenge}\r\n"
        f'WWW-Authenticate: Digest algorithm={algorithm}, {challenge}, opaque="op"\r\n\r\n'.encode()
    )
    assert credentials.authorization_header("GET", "/dir/index.html", "x") == ""
    assert credentials.store_challenge(answer)
    cnonce = "f2/wE4q74E6zIJEtWaHKaf5wv/H5QzzpXusqGemxURZJ"
    line = credentials.authorization_header("GET", "/dir/index.html", cnonce)
    assert line.startswith('Authorization: Digest username="Mufasa", ')
    assert f'response="{RESPONSES[algorithm]}"' in line
    assert 'opaque="op"' in line
    assert "nc=00000002" in credentials.authorization_header("GET", "/dir/index.html", cnonce)


def test_challenge_with_an_unknown_algorithm_is_not_accepted():
    challenge = b'SIP/2.0 407 No\r\nProxy-Authenticate: Digest realm="x", nonce="y", algorithm=X\r\n\r\n'
    assert not Credentials("a", "b").store_challenge(ReceivedSipMessage(challenge))


def answered(text: str, address: str = "192.0.2.2:5080") -> ReceivedSipMessage:
    """Return the callee's 200 OK, record-routed through two proxies."""
    routes = "Record-Route: <sip:p2;lr>, <sip:p1;lr>\r\n"
    invite = ReceivedSipMessage(text.replace("Max-Forwards", f"{routes}Max-Forwards", 1).encode())
    challenge = build_response(socket_at(address), invite, "200 OK", "totag", contact=f"<sip:b@{address}>")
    return ReceivedSipMessage(challenge.encode())


def test_ack_and_bye_follow_the_route_set(call):
    invite = call.transaction.request_text
    assert target(parsed(invite)) == "sip:b@example.com"
    assert parsed(invite).get("content-type") == "application/sdp"
    call.acknowledge(answered(invite))
    for text, cseq in (
        (call.ack_text, "1 ACK"),
        (call.dialog.build_in_dialog_request(call.phone_socket, "BYE", 2), "2 BYE"),
    ):
        packet = parsed(text)
        assert target(packet) == "sip:b@192.0.2.2:5080"
        assert packet.header_values("route") == ["<sip:p1;lr>", "<sip:p2;lr>"]
        assert packet.get("to").endswith(";tag=totag")
        assert packet.get("cseq") == cseq
        assert packet.branch != ReceivedSipMessage(invite.encode()).branch


def test_a_re_invite_does_not_change_the_route(call):
    call.acknowledge(answered(call.transaction.request_text))
    routes = call.dialog.route_headers
    call.acknowledge(answered(call.create_invite_transaction().request_text, "192.0.2.3:5090"))
    assert call.dialog.route_headers == routes
    assert call.dialog.target == "sip:b@192.0.2.3:5090"


def test_callee_builds_its_bye_from_the_invite(call):
    routes = "Record-Route: <sip:p2;lr>\r\nRecord-Route: <sip:p1;lr>\r\n"
    text = call.transaction.request_text.replace("Max-Forwards", f"{routes}Max-Forwards", 1)
    invite = ReceivedSipMessage(text.encode())
    bye = parsed(Dialog.for_callee(invite, "totag").build_in_dialog_request(call.phone_socket, "BYE"))
    assert target(bye) == "sip:a@192.0.2.1:5070"
    assert bye.header_values("route") == ["<sip:p2;lr>", "<sip:p1;lr>"]
    assert bye.get("from") == f"{invite.get('to')};tag=totag"
    assert bye.get("to") == invite.get("from")


@pytest.mark.parametrize("method", ["ACK", "CANCEL"])
def test_hop_by_hop_ack_and_cancel_match_the_invite(call, method):
    invite = call.transaction.request_text
    sent, packet = (parsed(invite), parsed(build_cancel_or_failure_ack(call.phone_socket, method, invite)))
    for name in ("via", "from", "call-id", "to"):
        assert packet.get(name) == sent.get(name)
    assert target(packet) == target(sent)
    assert packet.get("cseq") == f"1 {method}"
