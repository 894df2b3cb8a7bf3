"""Call scenarios that are played identically to both servers to compare their routing."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, Protocol

from proxy.sip.header_ids import (
    CONTACT,
    CSEQ,
    FROM,
    PROXY_AUTHENTICATE,
    RECORD_ROUTE,
    TO,
    VIA,
    WWW_AUTHENTICATE,
)
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_ack, build_cancel
from workers.testing.policy_kit import credentials

PASSWORD: Final = "secret"
ALICE, BOB, EVE = "10.77.0.1", "10.77.0.2", "10.77.0.9"
NAMES: Final = {ALICE: "alice", BOB: "bob", EVE: "eve"}
PORT: Final = 5060


class CapturedDatagram(NamedTuple):
    """A datagram sent by the server under test, with its destination."""

    to: str
    port: int
    data: bytes


class ScenarioNetwork(Protocol):
    """Interface to the simulated network around the server under test."""

    def send(self, source: str, data: bytes) -> None:
        """Send a datagram to the server from the address `source`."""

    def collect_datagrams(self) -> list[CapturedDatagram]:
        """Return the datagrams received from the server, after waiting until no more arrive."""


class StepResult(NamedTuple):
    """The result of one scenario step: the SIP messages that the server under test sent.

    Each message is recorded as its recipient and start line.
    """

    step_name: str
    start_lines: list[str]


class ScenarioPlayer:
    """Simulates the user agents that send test scenarios to the server under comparison.

    It records the messages that the server sends in each step in `results`.
    """

    def __init__(self, network: ScenarioNetwork, domain: str) -> None:
        self.network = network
        self.domain = domain
        self.number = 0
        self.results: list[StepResult] = []

    def build_request(
        self, method: str, uri: str, caller: str = ALICE, *lines: str, to: str = "", hops: int = 70
    ) -> Message:
        """Build an out-of-dialog request from `caller`."""
        self.number += 1
        name = NAMES[caller]
        host = self.domain if caller != EVE else "example.net"
        target = to or uri
        head = [
            f"{method} {uri} SIP/2.0",
            f"Via: SIP/2.0/UDP {caller}:{PORT};branch=z9hG4bK-{self.number};rport",
            f"Max-Forwards: {hops}",
            f"From: <sip:{name}@{host}>;tag=t{self.number}",
            f"To: <{target}>",
            f"Call-ID: scene-{self.number}",
            f"CSeq: {self.number} {method}",
            f"Contact: <sip:{name}@{caller}:{PORT}>",
            *lines,
            "Content-Length: 0",
        ]
        return parse(("\r\n".join(head) + "\r\n\r\n").encode())

    def play_request_step(
        self, step: str, message: Message, caller: str = ALICE
    ) -> list[CapturedDatagram]:
        """Send a request, retrying with credentials if challenged, and record the result."""
        self.network.send(caller, message.data)
        found = self.network.collect_datagrams()
        for each in found:
            answer = parse(each.data)
            if not answer.is_request and (
                answer.has(WWW_AUTHENTICATE) or answer.has(PROXY_AUTHENTICATE)
            ):
                self._acknowledge(message, answer, caller)
                uri = message.request_uri.decode()
                said = credentials(answer, message.method, uri, NAMES[caller], PASSWORD)
                again = self._with_credentials(message, said)
                self.network.send(caller, again.data)
                found = self.network.collect_datagrams()
                message = again
                break
        self.record_step(step, found)
        for each in found:
            answer = parse(each.data)
            if not answer.is_request and answer.status >= 300:
                self._acknowledge(message, answer, caller)
        self.last = message
        return found

    def _with_credentials(self, message: Message, said: str) -> Message:
        self.number += 1
        text = message.data.decode().replace("z9hG4bK-", "z9hG4bK-again-", 1)
        text = re.sub(r"CSeq: \d+", f"CSeq: {self.number}", text)
        return parse(text.replace("Content-Length", f"{said}\r\nContent-Length").encode())

    def _acknowledge(self, request: Message, answer: Message, caller: str) -> None:
        if request.method == "INVITE":
            self.network.send(caller, build_ack(request, answer))

    def record_step(self, step: str, found: list[CapturedDatagram]) -> None:
        """Record each recipient and start line of a step, ignoring 100 Trying and
        retransmissions.
        """
        lines = {
            f"{NAMES.get(each.to, f'{each.to}:{each.port}')} < {summarize_start_line(each.data)}"
            for each in found
        }
        self.results.append(StepResult(step, sorted(line for line in lines if " 100 " not in line)))

    def play_response_step(
        self, step: str, request: Message, status: str, callee: str = BOB
    ) -> list[CapturedDatagram]:
        """Send the callee's response to `request` and record the result."""
        lines = [f"SIP/2.0 {status}"]
        lines += [f"Via: {value.decode()}" for value in request.headers(VIA)]
        lines += [f"Record-Route: {value.decode()}" for value in request.headers(RECORD_ROUTE)]
        tag = "" if request.to_tag else ";tag=callee"
        lines += [f"From: {_text(request, FROM)}", f"To: {_text(request, TO)}{tag}"]
        lines += [f"Call-ID: {request.call_id.decode()}", f"CSeq: {_text(request, CSEQ)}"]
        lines += [f"Contact: <sip:{NAMES[callee]}@{callee}:{PORT}>", "Content-Length: 0"]
        self.network.send(callee, ("\r\n".join(lines) + "\r\n\r\n").encode())
        found = self.network.collect_datagrams()
        self.record_step(step, found)
        return found

    def send_in_dialog(self, step: str, method: str, up: Message) -> list[CapturedDatagram]:
        """Send an in-dialog request, such as ACK or BYE, from the caller and record the result.

        `up` is the 200 response that established the dialog.
        """
        self.number += 1
        routes = [value.decode() for value in up.values(RECORD_ROUTE)][::-1]
        number = up.cseq if method == "ACK" else self.number
        contact = (up.header(CONTACT) or b"").decode().strip("<>").partition(">")[0]
        lines = [
            f"{method} {contact} SIP/2.0",
            f"Via: SIP/2.0/UDP {ALICE}:{PORT};branch=z9hG4bK-in-{self.number};rport",
            "Max-Forwards: 70",
            *(f"Route: {route}" for route in routes),
            f"From: {_text(up, FROM)}",
            f"To: {_text(up, TO)}",
            f"Call-ID: {up.call_id.decode()}",
            f"CSeq: {number} {method}",
            "Content-Length: 0",
        ]
        self.network.send(ALICE, ("\r\n".join(lines) + "\r\n\r\n").encode())
        found = self.network.collect_datagrams()
        self.record_step(step, found)
        return found

    def play_cancel_step(self, step: str) -> None:
        """Send a CANCEL for the last INVITE, and the callee's 200 for it."""
        self.network.send(ALICE, build_cancel(self.last))
        found = self.network.collect_datagrams()
        self.record_step(step, found)
        for each in found:
            message = parse(each.data)
            if message.is_request and message.method == "CANCEL":
                self.play_response_step(f"{step}, answered", message, "200 OK")


def _text(message: Message, header: int) -> str:
    return (message.header(header) or b"").decode()


def summarize_start_line(data: bytes) -> str:
    """Return a SIP message's start line in the form in which both servers are compared.

    The SIP version is removed. For a response to CANCEL, the reason phrase is left out as well.
    """
    message = parse(data)
    if not message.is_request and message.cseq_method == "CANCEL":
        return f"{message.status} to the CANCEL"
    line = data.partition(b"\r\n")[0].decode("utf-8", "replace")
    return line.replace("SIP/2.0", "").strip()


def iter_invites(found: list[CapturedDatagram]) -> Iterator[Message]:
    """Yield the INVITE requests among the datagrams."""
    for each in found:
        message = parse(each.data)
        if message.is_request and message.method == "INVITE":
            yield message


def play_scenarios(
    phones: ScenarioPlayer, numbers: list[str], methods: list[str]
) -> list[StepResult]:
    """Play all scenarios: registrations, calls, rejections and the script's numbers and methods."""
    host = phones.domain
    make, play = phones.build_request, phones.play_request_step
    play("OPTIONS to the server", make("OPTIONS", f"sip:{host}"))
    play("OPTIONS to a user", make("OPTIONS", f"sip:bob@{host}"))
    play("INVITE to an unregistered user", make("INVITE", f"sip:bob@{host}"))
    play("INVITE from and to foreign domains", make("INVITE", "sip:x@example.org", EVE), EVE)
    play("Max-Forwards 0", make("MESSAGE", f"sip:bob@{host}", hops=0))
    scanner = make("OPTIONS", f"sip:100@{host}", EVE, "User-Agent: friendly-scanner")
    play("OPTIONS from a scanner", scanner, EVE)
    account = f"sip:bob@{host}"
    play(
        "REGISTER of a phone", make("REGISTER", f"sip:{host}", BOB, "Expires: 600", to=account), BOB
    )
    _play_calls(phones, play, make)
    play("INVITE from a foreign domain", make("INVITE", f"sip:bob@{host}", EVE), EVE)
    for number in numbers:
        play(f"INVITE to {number}", make("INVITE", f"sip:{number}@{host}"))
    for method in methods:
        user = "alice" if method == "PUBLISH" else "bob"  # a user publishes their own state
        play(method, make(method, f"sip:{user}@{host}", ALICE, "Event: presence"))
    last = make("REGISTER", f"sip:{host}", BOB, "Expires: 0", to=account)
    play("REGISTER with Expires 0", last, BOB)
    return phones.results


def _play_calls(
    phones: ScenarioPlayer,
    play: Callable[[str, Message], list[CapturedDatagram]],
    make: Callable[[str, str], Message],
) -> None:
    """Play an answered call, a busy call, a cancelled call and a MESSAGE."""
    uri = f"sip:bob@{phones.domain}"
    for invite in iter_invites(play("first call", make("INVITE", uri))):
        phones.play_response_step("180 to the first call", invite, "180 Ringing")
        answered = phones.play_response_step("200 to the first call", invite, "200 OK")
        for up in (parse(each.data) for each in answered if b" 200 " in each.data[:12]):
            phones.send_in_dialog("ACK", "ACK", up)
            for each in phones.send_in_dialog("BYE", "BYE", up):
                message = parse(each.data)
                if message.is_request:
                    phones.play_response_step("200 to the BYE", message, "200 OK")
        break
    for invite in iter_invites(play("second call", make("INVITE", uri))):
        phones.play_response_step("486 to the second call", invite, "486 Busy Here")
        break
    for invite in iter_invites(play("third call", make("INVITE", uri))):
        phones.play_response_step("180 to the third call", invite, "180 Ringing")
        phones.play_cancel_step("CANCEL")
        phones.play_response_step("487 to the third call", invite, "487 Request Terminated")
        break
    play("MESSAGE to a user", make("MESSAGE", uri))
