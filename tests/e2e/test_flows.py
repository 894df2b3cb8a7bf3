"""Byte-exact call flows over real sockets: what SIPp cannot time or check."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable

from loadtests.phones.phone import SAMPLE_AUDIO_SDP, WAIT_TIMEOUT_S, Phone, establish_call, hang_up
from loadtests.phones.wire import ReceivedSipMessage

MakePhone = Callable[..., Phone]


def registered_pair(phone: MakePhone, local: str = "127.0.0.1") -> tuple[Phone, Phone]:
    """Return a caller and a registered callee."""
    alice, bob = phone("alice", local), phone("bob", local)
    bob.register(0, contact="*")
    bob.register()
    return alice, bob


def test_call_is_record_routed_and_forwarded_faithfully(phone):
    alice, bob = registered_pair(phone)
    unusual_headers = "x-UnKnown:  kept   as it is \r\nSupported: 100rel,  timer\r\n"
    invite = alice.build_invite("bob", unusual_headers)
    alice.send(invite)
    received = bob.expect(method="INVITE")
    assert received.uri == f"sip:bob@{bob.address}"
    assert b"x-UnKnown:  kept   as it is \r\nSupported: 100rel,  timer\r\n" in received.data
    assert received.body == SAMPLE_AUDIO_SDP
    assert len(received.header_values("Via")) == 2
    assert received.get("Max-Forwards") == "69"
    assert ";lr" in received.get("Record-Route")
    bob.respond(received, 200, "OK", body=SAMPLE_AUDIO_SDP)
    response = alice.expect(200, "INVITE")
    assert len(response.header_values("Via")) == 1
    assert response.body == SAMPLE_AUDIO_SDP
    alice.send(alice.build_in_dialog_request("ACK", invite, response, 1))
    ack = bob.expect(method="ACK")
    assert not ack.header_values("Route")
    hang_up(alice, alice, bob, (invite, received, response))


def test_call_over_ipv6(phone):
    alice, bob = registered_pair(phone, "::1")
    call = establish_call(alice, bob)
    assert "[::1]" in call[1].get("Via")
    hang_up(alice, alice, bob, call)


def test_retransmitted_invite_is_absorbed(phone):
    alice, bob = registered_pair(phone)
    invite = alice.build_invite("bob")
    alice.send(invite)
    received = bob.expect(method="INVITE")
    bob.respond(received, 180, "Ringing")
    ringing = alice.expect(180, "INVITE")
    bob.discard_received()  # discard timer A retransmissions on a slow machine
    for _ in range(3):
        alice.send(invite)
        alice.expect_retransmission(ringing)  # the last provisional response is resent (§17.2.1)
    bob.expect_nothing(0.3)
    bob.respond(received, 486, "Busy Here")
    final = alice.expect(486, "INVITE")
    bob.expect(method="ACK")
    alice.send_ack_for_failure(invite, final)
    bob.discard_received()
    alice.send(invite)  # late duplicate: the transaction still absorbs it
    bob.expect_nothing(0.3)


def test_invite_is_retransmitted_until_callee_responds(phone):
    """Timer A of the client transaction; tests/scenarios checks the exact timing."""
    alice, bob = registered_pair(phone)
    invite = alice.build_invite("bob")
    alice.send(invite)
    alice.expect(100, skip=())
    received = bob.expect(method="INVITE")
    for _ in range(2):
        bob.expect_retransmission(received)
    bob.respond(received, 180, "Ringing")
    alice.expect(180, "INVITE")
    alice.cancel(invite)
    alice.expect(200, "CANCEL")
    bob.respond(bob.expect(method="CANCEL"), 200, "OK")
    bob.respond(received, 487, "Request Terminated")
    alice.send_ack_for_failure(invite, alice.expect(487, "INVITE"))
    bob.expect(method="ACK")


def test_2xx_retransmissions_are_forwarded(phone):
    """2xx retransmissions are end-to-end, so each one is forwarded (RFC 6026)."""
    alice, bob = registered_pair(phone)
    invite = alice.build_invite("bob")
    alice.send(invite)
    received = bob.expect(method="INVITE")
    bob.respond(received, 200, "OK", body=SAMPLE_AUDIO_SDP)
    response = alice.expect(200, "INVITE")
    for _ in range(2):
        bob.respond(received, 200, "OK", body=SAMPLE_AUDIO_SDP)
        alice.expect_retransmission(response)
    alice.send(alice.build_in_dialog_request("ACK", invite, response, 1))
    bob.expect(method="ACK")
    hang_up(alice, alice, bob, (invite, received, response))


def test_cancel_before_ringing_waits_for_a_provisional(phone):
    alice, bob = registered_pair(phone)
    invite = alice.build_invite("bob")
    alice.send(invite)
    received = bob.expect(method="INVITE")
    alice.cancel(invite)
    alice.expect(200, "CANCEL")
    bob.respond(received, 180, "Ringing")
    cancel = next(m for m in iter(lambda: bob.expect(method="CANCEL"), None))
    assert cancel.branch == received.branch
    bob.respond(cancel, 200, "OK")
    bob.respond(received, 487, "Request Terminated")
    alice.send_ack_for_failure(invite, alice.expect(487, "INVITE", skip=(100, 180)))


def test_parallel_fork_cancels_unanswered_branch(phone):
    alice, desk = registered_pair(phone)
    mobile = phone("bob")
    mobile.register(call_id="the-mobile")
    invite = alice.build_invite("bob")
    alice.send(invite)
    at_desk, at_mobile = desk.expect(method="INVITE"), mobile.expect(method="INVITE")
    assert at_desk.branch != at_mobile.branch
    desk.respond(at_desk, 180, "Ringing", tag="desk")
    alice.expect(180, "INVITE")
    mobile.respond(at_mobile, 180, "Ringing", tag="mobile")
    alice.expect(180, "INVITE")
    mobile.respond(at_mobile, 200, "OK", tag="mobile", body=SAMPLE_AUDIO_SDP)
    response = alice.expect(200, "INVITE")
    assert response.tag("To") == "mobile"
    desk.respond(desk.expect(method="CANCEL"), 200, "OK")
    desk.respond(at_desk, 487, "Request Terminated", tag="desk")
    desk.expect(method="ACK")
    alice.send(alice.build_in_dialog_request("ACK", invite, response, 1))
    mobile.expect(method="ACK")
    hang_up(alice, alice, mobile, (invite, at_mobile, response))
    mobile.register(0, call_id="the-mobile")


def test_max_forwards_zero_gets_483(phone):
    alice = phone("alice")
    alice.send(alice.build_request("OPTIONS", "sip:bob@example.com").replace("Forwards: 70", "Forwards: 0"))
    alice.expect(483, "OPTIONS")


def test_unregister_removes_binding(phone):
    alice, bob = registered_pair(phone)
    bob.register(0)
    invite = alice.build_invite("bob")
    alice.send(invite)
    alice.send_ack_for_failure(invite, alice.expect(404, "INVITE"))
    bob.expect_nothing(0.2)


# -- Non-SIP traffic from phones must be cheap and must not fill the log --------------------------


STUN_COOKIE = 0x2112A442


def ping_and_collect_non_sip(phone: Phone) -> list[bytes]:
    """Send OPTIONS, expect 200, and return the non-SIP datagrams received before it.

    The 200 shows that the server has processed everything sent earlier.
    """
    phone.send(phone.build_request("OPTIONS"))
    datagrams = []
    while (data := phone.receive_raw(WAIT_TIMEOUT_S)) is not None and not data.startswith(b"SIP/"):
        datagrams.append(data)
    assert data is not None
    assert (ReceivedSipMessage(data).status, ReceivedSipMessage(data).method) == (200, "OPTIONS"), data
    return datagrams


def all_non_sip_replies(phone: Phone) -> list[bytes]:
    """Return the non-SIP replies including late ones; by then the log is complete too."""
    return [*ping_and_collect_non_sip(phone), *iter(lambda: phone.receive_raw(0.3), None)]


def test_options_gets_200(phone):
    for local in ("127.0.0.1", "::1"):
        caller = phone("pinger", local)
        caller.send(caller.build_request("OPTIONS"))
        response = caller.expect(200, "OPTIONS")
        assert response.get("Call-ID").endswith(caller.address)
        assert response.tag("To")
        assert f";rport={caller.address.rpartition(':')[2]}" in response.get("Via")


def test_crlf_keepalives_are_not_logged(server, phone):
    alice = phone("alice")
    ping_and_collect_non_sip(alice)
    before = server.log
    for ping in (b"\r\n\r\n", b"\r\n", b"\0", b"\0\0\0\0", b" ", b"", b"\r\n\r\n\r\n\r\n"):
        for _ in range(20):
            alice.send(ping)
    assert set(all_non_sip_replies(alice)) <= {b"\r\n"}, "RFC 5626 defines only one response to a keepalive"
    assert server.log == before


def test_stun_binding_is_answered_or_ignored(server, phone):
    alice = phone("alice")
    ping_and_collect_non_sip(alice)
    before = server.log
    transaction = bytes(range(12))
    for body in (b"", struct.pack("!HHI", 0x8022, 4, 0)):
        alice.send(struct.pack("!HHI", 1, len(body), STUN_COOKIE) + transaction + body)
    for response in all_non_sip_replies(alice):
        kind, length, cookie = struct.unpack_from("!HHI", response)
        assert (kind, length, cookie) == (0x0101, len(response) - 20, STUN_COOKIE)
        assert response[8:20] == transaction
        assert mapped_address(response) == alice.sock.getsockname()
    assert server.log == before


def mapped_address(response: bytes) -> tuple[str, int]:
    """Return the XOR-MAPPED-ADDRESS of a STUN binding response (RFC 5389 §15.2)."""
    offset = 20
    while offset < len(response):
        kind, length = struct.unpack_from("!HH", response, offset)
        if kind == 0x0020:
            _, family, port, host = struct.unpack_from("!BBHI", response, offset + 4)
            assert family == 1
            plain = struct.pack("!I", host ^ STUN_COOKIE)
            return socket.inet_ntoa(plain), port ^ (STUN_COOKIE >> 16)
        offset += 4 + (length + 3) // 4 * 4
    raise AssertionError(f"no XOR-MAPPED-ADDRESS in {response!r}")


def test_server_survives_truncated_stun(phone):
    alice = phone("alice")
    for length in range(21):
        alice.send((struct.pack("!HHI", 1, 0, STUN_COOKIE) + bytes(range(12)))[:length])
    ping_and_collect_non_sip(alice)
