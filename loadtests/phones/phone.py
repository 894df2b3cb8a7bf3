"""A scripted phone on a raw UDP socket. The test controls every byte that it sends."""

from __future__ import annotations

import itertools
import socket
import time
from collections.abc import Callable
from typing import Any, Self

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN, hostport
from loadtests.phones import wire
from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import Dialog, ReceivedSipMessage

WAIT_TIMEOUT_S = 20.0  # generous, because the machine may be busy
# Softphones and relays send RTP to this port, so it lies below the ports that tests allocate.
SAMPLE_AUDIO_SDP = wire.SAMPLE_AUDIO_SDP.replace("m=audio 9 RTP/AVP 0", "m=audio 20998 RTP/AVP 0 8")
_unique_id_counter = itertools.count(1)


class Phone:
    """A scripted phone with its own socket, one AoR and one server."""

    transport = "UDP"

    def __init__(self, user: str, server: tuple[str, int], local: str = "127.0.0.1", port: int = 0) -> None:
        self.user = user
        self.server = server
        family = socket.AF_INET6 if ":" in local else socket.AF_INET
        self.sock = socket.socket(family, socket.SOCK_DGRAM)
        self.sock.bind((local, port or find_free_port()))
        host, self.port = self.sock.getsockname()[:2]
        self.address = hostport(host, self.port)
        self.aor = f"sip:{user}@{DOMAIN}"
        self.contact = f"<sip:{user}@{self.address}>"
        self.cseq = 0
        self.seen_datagrams: set[bytes] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    # --- raw traffic ---

    def send(self, data: str | bytes, destination: tuple[str, int] | None = None) -> None:
        """Send data unchanged to the server, or to `destination`."""
        raw = data.encode("utf-8", "surrogateescape") if isinstance(data, str) else data
        self.sock.sendto(raw, destination or self.server)

    def receive_raw(self, timeout: float = 2.0) -> bytes | None:
        """Return the next datagram, or None on timeout."""
        self.sock.settimeout(max(timeout, 0.001))
        try:
            return self.sock.recv(65_535)
        except (TimeoutError, ConnectionRefusedError):
            return None

    def expect(
        self, status: int = 0, method: str = "", timeout: float = WAIT_TIMEOUT_S, skip: tuple[int, ...] = (100,)
    ) -> ReceivedSipMessage:
        """Return the next message and assert that it has this status and method.

        Retransmissions, and the provisional responses listed in `skip`, are ignored.
        """
        packet = self.receive_matching(lambda each: each.status == status or each.status not in skip, timeout)
        assert packet is not None, f"{self.user} expected {status or ''} {method}, got nothing"
        is_expected = (not method or packet.method == method) and packet.status == status
        assert is_expected, f"{self.user} expected {status or ''} {method}, got:\n{packet.data!r}"
        return packet

    def expect_retransmission(self, original: ReceivedSipMessage) -> None:
        """Assert that the next message is an exact copy of one that `expect` has returned."""
        self.seen_datagrams.remove(original.data)
        assert self.expect(original.status, original.method).data == original.data

    def receive_matching(
        self, predicate: Callable[[ReceivedSipMessage], object], timeout: float = WAIT_TIMEOUT_S
    ) -> ReceivedSipMessage | None:
        """Return the next message that matches `predicate`, skipping others; None on timeout.

        No message is returned twice, because retransmissions arrive whenever this phone was slow to respond.
        """
        deadline = time.monotonic() + timeout
        while (data := self.receive_raw(deadline - time.monotonic())) is not None:
            if data not in self.seen_datagrams and predicate(packet := ReceivedSipMessage(data)):
                self.seen_datagrams.add(data)
                return packet
        return None

    def receive_final_response(self, method: str = "") -> ReceivedSipMessage:
        """Return the next final response of any status, skipping other messages."""
        packet = self.receive_matching(lambda each: each.status >= 200 and method in ("", each.method))
        assert packet is not None, f"{self.user} expected a final response"
        return packet

    def send_request_with_digest_auth(self, method: str, to_user: str, credentials: Credentials) -> ReceivedSipMessage:
        """Send a request, authenticate if challenged, and return the final response. The request is
        addressed to `to_user`, or to the domain if `to_user` is "".
        """
        uri = f"sip:{to_user}@{DOMAIN}" if to_user else f"sip:{DOMAIN}"
        to, call_id = (f"<{uri}>" if to_user else "", f"ask-{next(_unique_id_counter)}@{self.address}")
        contact = f"Contact: {self.contact}\r\n"
        while True:
            headers = contact + credentials.authorization_header(method, uri, "once")
            text = self.build_request(method, uri, to_uri=to, headers=headers, call_id=call_id)
            self.send(text)
            response = self.receive_final_response(method)
            if method == "INVITE" and response.status >= 300:
                self.send_ack_for_failure(text, response)
            if credentials.challenge or not credentials.store_challenge(response):
                return response

    def discard_received(self) -> None:
        """Discard all datagrams received so far."""
        while self.receive_raw(0.0) is not None:
            pass

    def expect_nothing(self, seconds: float = 0.3, skip: tuple[int, ...] = ()) -> None:
        """Assert that nothing arrives for `seconds`, except responses whose status code is in `skip`."""
        deadline = time.monotonic() + seconds
        while (data := self.receive_raw(deadline - time.monotonic())) is not None:
            assert ReceivedSipMessage(data).status in skip, f"{self.user} expected nothing, got:\n{data!r}"

    # --- messages ---

    def via(self) -> str:
        """Return a Via value with a new branch."""
        branch = f"z9hG4bK-e2e-{next(_unique_id_counter)}"
        return f"SIP/2.0/{self.transport} {self.address};branch={branch};rport"

    def build_request(
        self,
        method: str,
        uri: str = "",
        *,
        to_uri: str = "",
        headers: str = "",
        body: str = "",
        call_id: str = "",
        cseq: int = 0,
    ) -> str:
        """Build a request from this phone; `headers` are complete lines ending in CRLF."""
        self.cseq = cseq or self.cseq + 1
        serial = next(_unique_id_counter)
        call_id = call_id or f"e2e-{serial}-{self.user}@{self.address}"
        names = (f"<{self.aor}>;tag=f{serial}", to_uri or f"<{self.aor}>")
        rows = (headers, body, self.via())
        return wire.build_request(self, method, uri or f"sip:{DOMAIN}", call_id, self.cseq, *names, *rows)

    def register(
        self, expires: int = 3600, contact: str = "", call_id: str = "", status: int = 200
    ) -> ReceivedSipMessage:
        """Send a REGISTER, expect `status`, and return the response."""
        headers = f"Contact: {contact or self.contact}\r\nExpires: {expires}\r\n"
        call_id = call_id or f"reg-{self.user}@{self.address}"
        self.send(self.build_request("REGISTER", headers=headers, call_id=call_id))
        return self.expect(status, "REGISTER")

    def try_register(self, user: str, cseq: int = 1, timeout: float = WAIT_TIMEOUT_S, **options: Any) -> int:
        """Register `user` at this phone's port and return the status, or 0 on timeout."""
        self.send(wire.build_register(user, self.port, cseq, **options))
        name = (f"call-{user}", f"{cseq} REGISTER")
        is_response = lambda got: got.status and (got.get("call-id"), got.get("cseq")) == name  # noqa: E731
        if (response := self.receive_matching(is_response, timeout)) is None:
            return 0
        self.seen_datagrams.remove(response.data)  # the caller may repeat the request, and get the same response
        return response.status

    def build_invite(self, callee: str, headers: str = "", body: str = SAMPLE_AUDIO_SDP) -> str:
        """Build an INVITE with an SDP offer, without sending it."""
        aor = callee if callee.startswith("sip:") else f"sip:{callee}@{DOMAIN}"
        headers = f"Contact: {self.contact}\r\n{headers}"
        return self.build_request("INVITE", aor, to_uri=f"<{aor}>", headers=headers, body=body)

    def respond(
        self,
        request: ReceivedSipMessage,
        status: int,
        reason: str,
        tag: str = "",
        body: str = "",
        headers: str = "",
        destination: tuple[str, int] | None = None,
    ) -> None:
        """Send a response to a request."""
        tag, status_text = tag or f"t{self.user}", f"{status} {reason}"
        self.send(wire.build_response(self, request, status_text, tag, body, self.contact, headers), destination)

    def acknowledge(self, invite: str) -> ReceivedSipMessage:
        """Expect the 200 to an INVITE, send the ACK, and return the 200."""
        answer = self.expect(200, "INVITE")
        self.send(self.build_in_dialog_request("ACK", invite, answer, 0))
        return answer

    def send_ack_for_failure(self, invite: str, final_response: ReceivedSipMessage) -> None:
        """Send the hop-by-hop ACK for a failed INVITE."""
        self.send(wire.build_cancel_or_failure_ack(self, "ACK", invite, final_response.get("To")))

    def cancel(self, invite: str) -> None:
        """Send a CANCEL for an INVITE."""
        self.send(wire.build_cancel_or_failure_ack(self, "CANCEL", invite))

    def build_in_dialog_request(self, method: str, invite: str, answer: ReceivedSipMessage, cseq: int) -> str:
        """Build the caller's in-dialog request, using the route set from `answer`."""
        assert answer.contact_uri, f"no Contact in {answer.data!r}"
        return Dialog.for_caller(invite, answer).build_in_dialog_request(self, method, cseq, via=self.via())


# --- whole calls ---


# INVITE as sent, INVITE as received, and the 200
EstablishedCallMessages = tuple[str, ReceivedSipMessage, ReceivedSipMessage]


def make_two_calls(caller: Phone, callee: Phone) -> None:
    """Make two calls: the callee hangs up the first and the caller the second."""
    for bye_sender in (callee, caller):
        hang_up(bye_sender, caller, callee, establish_call(caller, callee))


def establish_call(caller: Phone, callee: Phone, invite: str = "") -> EstablishedCallMessages:
    """Set up a call, up to and including the ACK. `invite` replaces the default INVITE.

    Return the INVITE as sent, the INVITE as the callee received it, and the 200.
    """
    invite = invite or caller.build_invite(callee.user)
    caller.send(invite)
    packet = callee.expect(method="INVITE")
    callee.respond(packet, 180, "Ringing")
    caller.expect(180, "INVITE")
    callee.respond(packet, 200, "OK", body=SAMPLE_AUDIO_SDP)
    answer = caller.acknowledge(invite)
    callee.expect(method="ACK")
    return invite, packet, answer


def hang_up(bye_sender: Phone, caller: Phone, callee: Phone, call: EstablishedCallMessages) -> None:
    """End a call with a BYE from `bye_sender`, which is the caller or the callee."""
    invite, packet, answer = call
    if bye_sender is caller:
        caller.send(caller.build_in_dialog_request("BYE", invite, answer, cseq=caller.cseq + 1))
        callee.respond(callee.expect(method="BYE"), 200, "OK")
        caller.expect(200, "BYE")
    else:
        dialog = Dialog.for_callee(packet, answer.tag("To"))
        callee.send(dialog.build_in_dialog_request(callee, "BYE", via=callee.via()))
        caller.respond(caller.expect(method="BYE"), 200, "OK")
        callee.expect(200, "BYE")
