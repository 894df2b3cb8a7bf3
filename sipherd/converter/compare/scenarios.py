"""Call scenarios that are played identically to both servers to compare their routing."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_ack, build_cancel
from sipherd.testing.policy_kit import credentials

TEST_USER_PASSWORD: Final = "secret"
PHONE_HOSTS: Final = {"alice": "10.77.0.1", "bob": "10.77.0.2", "eve": "10.77.0.9", "probe": "10.77.0.8"}
SIP_PORT: Final = 5060
MAX_STEPS_PER_SCENARIO: Final = 60  # ends a scenario in which the server retries for ever
SDP_TEMPLATE: Final = (
    "v=0\r\no=- 1 1 IN IP4 {0}\r\ns=-\r\nc=IN IP4 {0}\r\nt=0 0\r\nm=audio 4000 RTP/AVP 8 0\r\n"
    "a=rtpmap:8 PCMA/8000\r\na=rtpmap:0 PCMU/8000\r\n"
)


class TransportFlow(NamedTuple):
    """The transport and the addresses between a simulated peer and the server."""

    transport: str
    peer: tuple[str, int]
    server: tuple[str, int]


class CapturedMessage(NamedTuple):
    """A message that the server under test has sent. `delay_s` is the time from the start of the
    scenario step until it arrived.
    """

    flow: TransportFlow
    data: bytes
    delay_s: float = 0.0


class ScenarioTransport(Protocol):
    """Interface to the simulated network around the server under test."""

    server: tuple[str, int]

    def send(self, flow: TransportFlow, data: bytes) -> None:
        """Send a message to the server."""

    def receive(self, wait_s: float) -> list[CapturedMessage]:
        """Return what the server has sent, waiting up to `wait_s` for the first message."""


class Scenario(NamedTuple):
    """A test call for comparing two servers: an initial request and the simulated callees' responses.

    `responses` has one entry per branch, and the last one repeats: status codes such as "180 486",
    "180 CANCEL" if the caller hangs up, or "" for no response. `in_dialog_requests` lists the
    requests that follow the ACK; "callee:BYE" comes from the callee. `wait_s` is how long to wait
    for a timer.
    """

    name: str
    method: str
    uri: str
    caller: str = "alice"
    headers: Sequence[str] = ()  # these replace the default headers of the same name
    responses: Sequence[str] = ("180 200",)
    wait_s: float = 0.0
    body: str | None = None  # by default, an INVITE has an SDP offer
    response_headers: Sequence[str] = ()
    in_dialog_requests: Sequence[str] = ("BYE",)
    transport: str = "udp"
    password: str = TEST_USER_PASSWORD
    source_ip: str = ""  # by default, that of the caller's phone
    outbound_proxy: bool = False  # in-dialog requests go to the server even without Record-Route
    includes_trying: bool = False  # the steps also have the server's 100 Trying


# what a peer sent, and what the server sent as a result
ScenarioStep = tuple[str, list[CapturedMessage]]


def _build_message(lines: list[str], replacements: Sequence[str], body: str) -> bytes:
    """Build a SIP message from `lines` and `body`. Each header in `replacements` replaces the one
    with the same name, or removes it if its value is empty.
    """
    lines += ["Content-Type: application/sdp"] if body.startswith("v=0") else []
    names = {item.partition(":")[0] for item in replacements}
    lines = [item for item in lines if item.partition(":")[0] not in names]
    lines += [item for item in replacements if not item.endswith(":")]
    return "\r\n".join([*lines, f"Content-Length: {len(body.encode())}", "", body]).encode()


def _header_value(message: Message, name: str) -> str:
    return b", ".join(message.named(name.encode())).decode("utf-8", "replace")


class ScenarioPlayer:
    """Simulates the caller and every peer that the server sends a request to."""

    def __init__(self, network: ScenarioTransport, domain: str, call_id_prefix: str = "scenario") -> None:
        self.network = network
        self.domain = domain
        self.call_id_prefix = call_id_prefix  # makes Call-IDs and branches unique among players
        self.scenario_number = 0
        self.seen_messages: set[tuple[TransportFlow, bytes]] = set()
        self.earlier_scenario_call_ids: set[bytes] = set()

    def play(self, scenario: Scenario) -> list[ScenarioStep]:
        """Play a scenario until no peer has anything left to send, and return its steps."""
        self.scenario, self.scenario_number, self.cseq = scenario, self.scenario_number + 1, 0
        source = scenario.source_ip or PHONE_HOSTS[scenario.caller], SIP_PORT
        self.flow = TransportFlow(scenario.transport, source, self.network.server)
        self.queue: deque[tuple[str, TransportFlow, bytes]] = deque()
        self.branches: dict[bytes, CapturedMessage | None] = {}  # by Via branch; None once it is final
        # the first INVITE to get 2xx, and that
        self.answer: tuple[CapturedMessage, Message] | None = None
        self.remaining_in_dialog_requests: list[str] = []
        self.is_pending = True
        self._send_initial_request()
        steps: list[ScenarioStep] = []
        while len(steps) < MAX_STEPS_PER_SCENARIO:
            if self.queue:
                name, flow, data = self.queue.popleft()
                self.network.send(flow, data)
                found = self._receive(0)
            elif self.is_pending and scenario.wait_s and (found := self._receive(scenario.wait_s)):
                name = "timer"
            else:
                break
            steps.append((name, found))
            for item in found:
                message = parse(item.data)
                (self._on_request if message.is_request else self._on_response)(item, message)
        self.earlier_scenario_call_ids |= {parse(data).call_id for _, data in self.seen_messages}
        return steps

    def _receive(self, wait_s: float) -> list[CapturedMessage]:
        """Return the messages that the server under test has newly sent, except 100 Trying and
        those that belong to earlier scenarios.
        """
        found: list[CapturedMessage] = []
        waited_s = 0.0
        while not found and waited_s <= wait_s and (got := self.network.receive(wait_s - waited_s)):
            for item in got:
                is_old = item[:2] in self.seen_messages or parse(item.data).call_id in self.earlier_scenario_call_ids
                self.seen_messages.add(item[:2])
                if item.data.startswith(b"OPTIONS ") and self.call_id_prefix.encode() not in item.data:
                    self.network.send(item.flow, self._build_response(item, 200))  # a ping
                elif not is_old and (self.scenario.includes_trying or not item.data.startswith(b"SIP/2.0 100 ")):
                    found.append(item._replace(delay_s=waited_s + item.delay_s))
            waited_s += got[-1].delay_s + 0.001
        return sorted(found, key=lambda item: (item.flow.peer, item.data.partition(b"\r\n")[0]))

    def _build_via_header(self, flow: TransportFlow) -> str:
        call = f"{self.call_id_prefix}-{self.scenario_number}"
        branch = f"z9hG4bK-{call}-{self.cseq}-{len(self.remaining_in_dialog_requests)}"
        host, port = flow.peer
        return f"Via: SIP/2.0/{flow.transport.upper()} {host}:{port};branch={branch};rport"

    def _send_initial_request(self, *extra_headers: str) -> None:
        self.cseq += 1
        scenario, host = self.scenario, self.flow.peer[0]
        aor = f"sip:{scenario.caller}@{'example.net' if scenario.caller == 'eve' else self.domain}"
        lines = [
            f"{scenario.method} {scenario.uri} SIP/2.0",
            self._build_via_header(self.flow),
            "Max-Forwards: 70",
            f"From: <{aor}>;tag=caller",
            f"To: <{aor if scenario.method == 'REGISTER' else scenario.uri}>",
            f"Call-ID: {self.call_id_prefix}-{self.scenario_number}",
            f"CSeq: {self.cseq} {scenario.method}",
            f"Contact: <sip:{scenario.caller}@{host}:{SIP_PORT}>",
        ]
        offer = SDP_TEMPLATE.format(host) if scenario.method == "INVITE" else ""
        body = offer if scenario.body is None else scenario.body
        self.initial_request = parse(_build_message(lines, [*scenario.headers, *extra_headers], body))
        name = scenario.method + (" with credentials" if extra_headers else "")
        self.queue.append((name, self.flow, self.initial_request.data))

    def _on_request(self, captured: CapturedMessage, request: Message) -> None:
        """Respond as the peer that received a request."""
        if request.method == "CANCEL" or (request.to_tag and request.method != "ACK"):
            self._respond(captured, 200)
            if request.method == "CANCEL" and (invite := self.branches.get(request.branch)):
                self._respond(invite, 487)
        elif request.method != "ACK":
            planned = self.scenario.responses
            words = planned[min(len(self.branches), len(planned) - 1)].split()
            is_final = any(word.isdigit() and int(word) >= 200 for word in words)
            self.branches[request.branch] = None if is_final else captured
            for word in words:
                if word == "CANCEL":
                    self.queue.append((word, self.flow, build_cancel(self.initial_request)))
                elif request.method == "INVITE" or int(word) >= 200:
                    self._respond(captured, int(word))

    def _respond(self, captured: CapturedMessage, status: int) -> None:
        method, data = parse(captured.data).method, self._build_response(captured, status)
        if method == "INVITE" and status == 200 and self.answer is None:
            self.answer = captured, parse(data)
        name = f"{status} to {method} from {captured.flow.peer[0]}"
        self.queue.append((name, captured.flow, data))

    def _build_response(self, captured: CapturedMessage, status: int) -> bytes:
        request, (host, port) = parse(captured.data), captured.flow.peer
        lines = [f"SIP/2.0 {status} Peer"]
        for name in ("Via", "Record-Route", "From", "Call-ID", "CSeq"):
            lines += [f"{name}: {item.decode()}" for item in request.named(name.encode())]
        tag = "" if request.to_tag else f";tag=callee-{host}-{port}"
        lines.append(f"To: {_header_value(request, 'To')}{tag}")
        is_invite = request.method == "INVITE"
        lines += [f"Contact: <sip:callee@{host}:{port}>"] if is_invite and status < 300 else []
        body = SDP_TEMPLATE.format(host) if is_invite and status in (183, 200) else ""
        return _build_message(lines, self.scenario.response_headers, body)

    def _on_response(self, captured: CapturedMessage, response: Message) -> None:
        """Handle a response from the server as the simulated user agent would: send an ACK, retry
        with credentials, or send the scenario's next in-dialog request.
        """
        if response.status < 200 or response.cseq_method == "CANCEL":
            return
        is_initial = response.branch == self.initial_request.branch
        if is_initial and response.cseq_method == "INVITE" and response.status >= 300:
            self.queue.append(("ACK", self.flow, build_ack(self.initial_request, response)))
        is_challenge = response.named(b"WWW-Authenticate") or response.named(b"Proxy-Authenticate")
        if is_challenge and self.cseq == 1 and self.scenario.password:
            _, method, uri, user, *_ = self.scenario
            proof = credentials(response, method, uri, user, self.scenario.password)
            self._send_initial_request(proof)
            return
        if is_initial and self.is_pending and self.answer and response.status < 300:
            self.dialog, self.remaining_in_dialog_requests = (response, list(self.scenario.in_dialog_requests))
        self.is_pending = False
        if self.remaining_in_dialog_requests and response.cseq_method == "INVITE" and response.status < 300:
            self._send_in_dialog("ACK" if captured.flow.peer == self.flow.peer else "callee:ACK")
        if self.remaining_in_dialog_requests:
            self._send_in_dialog(self.remaining_in_dialog_requests.pop(0))

    def _send_in_dialog(self, name: str) -> None:
        """Send an in-dialog request, such as BYE, to the server under test. Send nothing if the
        dialog's route set and Contact bypass that server, unless it is the outbound proxy.
        """
        assert self.answer is not None
        is_callee, _, method = name.rpartition(":")
        flow, learned = self.flow, parse(self.answer[0].data) if is_callee else self.dialog
        routes = [item.decode() for item in learned.values(RECORD_ROUTE)]
        parties = [_header_value(self.answer[1] if is_callee else learned, n) for n in ("From", "To")]
        if is_callee:
            flow, routes, parties = self.answer[0].flow, routes[::-1], parties[::-1]
        target = re.sub(r"^.*?<|>.*", "", _header_value(learned, "Contact"))
        if not (routes or flow.server[0] in target or self.scenario.outbound_proxy):
            return
        self.cseq += method != "ACK"
        lines = [f"{method} {target} SIP/2.0", self._build_via_header(flow), "Max-Forwards: 70"]
        lines += [f"Route: {item}" for item in reversed(routes)]
        lines += [f"From: {parties[0]}", f"To: {parties[1]}", f"CSeq: {self.cseq} {method}"]
        lines += [f"Call-ID: {learned.call_id.decode()}"]
        body = SDP_TEMPLATE.format(flow.peer[0]) if method == "INVITE" else ""
        lines += [f"Contact: <sip:moved@{flow.peer[0]}:{flow.peer[1]}>"] if body else []
        self.queue.append((f"in-dialog {name}", flow, _build_message(lines, (), body)))


def standard_scenarios(domain: str, additional: list[Scenario], wait_s: float) -> list[Scenario]:
    """Return the test scenarios for comparing two servers: registrations, calls and rejected
    requests. The `additional` ones run while bob is registered.
    """
    server, bob, failures = f"sip:{domain}", f"sip:bob@{domain}", ("503", "180 200")
    scanner, number = ["User-Agent: friendly-scanner"], f"sip:0049301234567@{domain}"
    return [
        Scenario("OPTIONS to the server", "OPTIONS", server),
        Scenario("OPTIONS to a user", "OPTIONS", bob),
        Scenario("call to an unregistered user", "INVITE", bob),
        Scenario("call between foreign domains", "INVITE", "sip:x@192.0.2.50", "eve"),
        Scenario("Max-Forwards 0", "MESSAGE", bob, headers=["Max-Forwards: 0"]),
        Scenario("OPTIONS from a scanner", "OPTIONS", f"sip:100@{domain}", "eve", scanner),
        Scenario("wrong password", "REGISTER", server, password="wrong"),
        Scenario("registration", "REGISTER", server, "bob", ["Expires: 600"]),
        Scenario("answered call", "INVITE", bob),
        Scenario("re-INVITE, callee hangs up", "INVITE", bob, in_dialog_requests=["INVITE", "callee:BYE"]),
        Scenario("call through an outbound proxy", "INVITE", bob, outbound_proxy=True),
        Scenario("busy call", "INVITE", bob, responses=["486"]),
        Scenario("cancelled call", "INVITE", bob, responses=["180 CANCEL"]),
        Scenario("call from a foreign domain", "INVITE", bob, "eve"),
        Scenario("MESSAGE to a user", "MESSAGE", bob),
        Scenario("call with failover", "INVITE", number, responses=failures),
        *additional,
        Scenario("ring timeout", "INVITE", bob, responses=["180", "200"], wait_s=wait_s),
        Scenario("response timeout", "INVITE", bob, responses=["", "200"], wait_s=wait_s),
        Scenario("unregistration", "REGISTER", server, "bob", ["Expires: 0"]),
    ]
