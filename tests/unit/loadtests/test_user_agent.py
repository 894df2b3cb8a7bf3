"""The user agent of the load tests: its messages and retransmission timers."""

from __future__ import annotations

import pytest

from loadtests.phones.credentials import Credentials
from loadtests.phones.simple_agent import SimpleAgent
from loadtests.phones.wire import (
    TRANSACTION_TIMEOUT_S,
    Dialog,
    ReceivedSipMessage,
    build_cancel_or_failure_ack,
    build_response,
)
from loadtests.reliability.ledger.agent import TIMEOUT_PSEUDO_STATUS
from loadtests.reliability.ledger.scheduler import Scheduler
from proxy.sip.message import parse


class Caller(SimpleAgent):
    """An agent with one leg, which records when it sends each message and receives each status."""

    def __init__(self, method: str = "INVITE") -> None:
        self.sent, self.times, self.statuses = [], [], []
        super().__init__("a", "192.0.2.1:5070", Scheduler(), self._record)
        self.leg = self.new_leg("sip:b@example.com")
        self.request(method)

    def request(self, method: str) -> None:
        self.start_request(self.leg, method, lambda status, _: self.statuses.append((self.scheduler.now, status)))

    def respond(self, status: str, address: str = "192.0.2.2:5080") -> None:
        """Receive a response to the latest request, record-routed through two proxies."""
        routes = b"Record-Route: <sip:p2;lr>, <sip:p1;lr>\r\nMax-Forwards"
        request = ReceivedSipMessage(self.sent[-1].data.replace(b"Max-Forwards", routes))
        self.receive(build_response(self, request, status, "totag", contact=f"<sip:b@{address}>").encode())

    def _record(self, data: bytes) -> None:
        self.sent.append(parsed(data.decode()))
        self.times.append(self.scheduler.now)


def parsed(text: str) -> ReceivedSipMessage:
    """Return the text as a `ReceivedSipMessage`, asserting that the server's parser accepts it."""
    assert parse(text.encode()).is_request
    return ReceivedSipMessage(text.encode())


@pytest.mark.parametrize(
    ("method", "times"),
    [
        ("INVITE", [0.5, 1.5, 3.5, 7.5, 15.5, 31.5]),
        ("REGISTER", [0.5, 1.5, 3.5, 7.5, 11.5, 15.5, 19.5, 23.5, 27.5, 31.5]),
    ],
)
def test_request_is_retransmitted_by_timer_a_or_e_until_timer_b_or_f(method, times):
    caller = Caller(method)
    caller.scheduler.run_until(100)
    assert (caller.times[1:], caller.timer_retransmissions) == (times, len(times))
    assert caller.statuses == [(TRANSACTION_TIMEOUT_S, TIMEOUT_PSEUDO_STATUS)]


@pytest.mark.parametrize(("method", "is_retransmitted"), [("INVITE", False), ("REGISTER", True)])
def test_provisional_response_stops_only_the_timers_of_an_invite(method, is_retransmitted):
    caller = Caller(method)
    caller.respond("100 Trying")
    caller.scheduler.run_until(100)
    assert (caller.timer_retransmissions > 0) == is_retransmitted
    assert caller.statuses[1:] == [(TRANSACTION_TIMEOUT_S, TIMEOUT_PSEUDO_STATUS)] * is_retransmitted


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


def test_ack_and_bye_follow_the_route_set():
    caller = Caller()
    caller.respond("200 OK")
    caller.request("BYE")
    invite, ack, bye = caller.sent
    assert (invite.uri, invite.get("content-type")) == ("sip:b@example.com", "application/sdp")
    for packet, cseq in ((ack, "1 ACK"), (bye, "2 BYE")):
        assert packet.uri == "sip:b@192.0.2.2:5080"
        assert packet.header_values("route") == ["<sip:p1;lr>", "<sip:p2;lr>"]
        assert packet.get("to").endswith(";tag=totag")
        assert packet.get("cseq") == cseq
        assert packet.branch != invite.branch


def test_a_re_invite_does_not_change_the_route():
    caller = Caller()
    caller.respond("200 OK")
    caller.leg.route_set = ["<sip:p3;lr>"]
    caller.request("INVITE")
    caller.respond("200 OK", "192.0.2.3:5090")
    assert (caller.leg.route_set, caller.leg.remote_target) == (["<sip:p3;lr>"], "sip:b@192.0.2.3:5090")


def test_callee_builds_its_bye_from_the_invite():
    caller, routes = Caller(), b"Record-Route: <sip:p2;lr>\r\nRecord-Route: <sip:p1;lr>\r\nMax-Forwards"
    invite = ReceivedSipMessage(caller.sent[0].data.replace(b"Max-Forwards", routes))
    bye = parsed(Dialog.for_callee(invite, "totag").build_in_dialog_request(caller, "BYE", via=invite.get("via")))
    assert bye.uri == "sip:a@192.0.2.1:5070"
    assert bye.header_values("route") == ["<sip:p2;lr>", "<sip:p1;lr>"]
    assert bye.get("from") == f"{invite.get('to')};tag=totag"
    assert bye.get("to") == invite.get("from")


@pytest.mark.parametrize("method", ["ACK", "CANCEL"])
def test_hop_by_hop_ack_and_cancel_match_the_invite(method):
    caller = Caller()
    (sent,) = caller.sent
    packet = parsed(build_cancel_or_failure_ack(caller, method, sent.data.decode()))
    for name in ("via", "from", "call-id", "to"):
        assert packet.get(name) == sent.get(name)
    assert packet.uri == sent.uri
    assert packet.get("cseq") == f"1 {method}"
