"""User agents that keep dialogs and put any header into a request, with or without sockets."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote

from proxy.dialog.call_detail import build_cdr
from proxy.dialog.cdr_fields import CallDetailRecord
from proxy.dialog.decoded import decode_dialog_record
from proxy.sip.message import Message, parse
from workers.testing.fake_worker import address
from workers.testing.policy_kit import PolicyKit, credentials

ROOT = Path(__file__).parents[3]
PASSWORD = "secret"
ALICE, BOB, CAROL, DAVE = (f"+493055510{digit}" for digit in range(4))
PREMIUM, LANDLINE = "+499004444444", "+4989333333"
SERVER, CARRIER, PBX, EDGE = "192.0.2.100", "192.0.2.50", "192.0.2.60", "192.0.2.70"
VOICEMAIL, TRUSTED = "192.0.2.20", "192.0.2.80"
SDP = "v=0\r\no=- 1 1 IN IP4 {0}\r\ns=-\r\nc=IN IP4 {0}\r\nt=0 0\r\nm=audio 4000 RTP/AVP 8\r\n"
_serial = count(1)


class Network(Protocol):
    """Carries messages between the agents and a server."""

    def attach(self, agent: Agent) -> None:
        """Deliver the messages for the agent's address to it."""

    def send(self, agent: Agent, data: bytes) -> None:
        """Send a message to the server."""

    def until(self, condition: Callable[[], Any]) -> Any:
        """Deliver messages until `condition` returns something, or nothing more is to come."""


def values(message: Message, name: str) -> list[str]:
    """Return the values of a header."""
    return [value.decode() for value in message.named(name.encode())]


def routes_in(message: Message) -> list[str]:
    """Return the Record-Route entries of a message."""
    return re.findall(r"<[^>]*>", ",".join(values(message, "Record-Route")))


def contact_in(message: Message) -> str:
    """Return the Contact URI of a message."""
    return "".join(re.findall(r"<([^>]*)>", "".join(values(message, "Contact")))[:1])


@dataclass
class Call:
    """One agent's side of a dialog. Tests change the fields to forge in-dialog requests."""

    agent: Agent
    call_id: str
    local: str
    remote: str
    target: str
    routes: list[str] = field(default_factory=list)
    status: int = 0
    cseq: int = 0

    def send(self, method: str, *headers: str, contact: str = "") -> int:
        """Send a request, answering a challenge; return the last status, or 0 without any."""
        lines = [*(f"Route: {route}" for route in self.routes), *headers]
        lines.append(f"Contact: <{contact or self.agent.contact}>")
        response = self._transact(method, lines)
        if response is not None and response.status in (401, 407) and self.agent.password:
            authorization = credentials(response, method, self.target, self.agent.user, self.agent.password)
            response = self._transact(method, [*lines, authorization])
        return 0 if response is None else response.status

    def refer(self, uri: str, replaces: Call | None = None) -> int:
        """Send a REFER, for an attended transfer if `replaces` is given."""
        if replaces is not None:
            to_tag, from_tag = (party.rpartition("=")[2] for party in (replaces.remote, replaces.local))
            uri += "?Replaces=" + quote(f"{replaces.call_id};to-tag={to_tag};from-tag={from_tag}")
        return self.send("REFER", f"Refer-To: <{uri}>")

    def _transact(self, method: str, lines: list[str]) -> Message | None:
        agent, branch = self.agent, f"z9hG4bK-{next(_serial)}"
        self.cseq += 1
        self._write(method, branch, self.remote, lines)
        expected = 180 if agent.stops_at_ringing else 200

        def responses() -> list[Message]:
            return [m for m in agent.received if m.status >= expected and m.branch == branch.encode()]

        matching = agent.network.until(responses)
        response: Message | None = matching[-1] if matching else None
        if response is None or method != "INVITE":
            return response
        if response.status >= 300:
            routes = [line for line in lines if line.startswith("Route")]
            self._write("ACK", branch, values(response, "To")[0], routes)
            return response
        if "tag=" not in self.remote:
            self.remote, self.routes = values(response, "To")[0], routes_in(response)[::-1]
            self.target = contact_in(response)
        if response.status >= 200:
            self._write("ACK", f"{branch}-ack", self.remote, [f"Route: {r}" for r in self.routes])
        return response

    def _write(self, method: str, branch: str, to: str, lines: list[str]) -> None:
        agent = self.agent
        head = [f"{method} {self.target} SIP/2.0", f"Via: SIP/2.0/UDP {agent.hostport};branch={branch}"]
        head += ["Max-Forwards: 70", f"From: {self.local}", f"To: {to}"]
        head += [f"Call-ID: {self.call_id}", f"CSeq: {self.cseq} {method}", *lines]
        agent.write(head, with_sdp=method == "INVITE")


class Agent:
    """A phone, a PBX or a carrier. It responds to a new call with `status` and accepts the rest."""

    def __init__(self, network: Network, host: str, user: str = "", domain: str = "", port: int = 5060) -> None:
        self.network, self.host, self.user, self.domain = network, host, user, domain
        self.hostport = f"{host}:{port}"
        self.aor = f"sip:{user or '+4940111111'}@{domain or 'elsewhere.example'}"
        self.contact = f"sip:{user or 'peer'}@{self.hostport}"
        self.password = PASSWORD if domain else ""
        self.status = 200
        self.response_contact = ""  # instead of `contact`
        self.stops_at_ringing = False
        self.received: list[Message] = []
        self.calls: list[Call] = []  # incoming ones
        network.attach(self)

    def register(self, contact: str = "", *headers: str) -> int:
        """Register a contact; return the status."""
        local = f"<{self.aor}>;tag=r"
        call = Call(self, f"r{next(_serial)}", local, f"<{self.aor}>", f"sip:{self.domain}")
        return call.send("REGISTER", *headers, contact=contact)

    def dial(self, uri: str, *headers: str, caller: str = "", to: str = "", contact: str = "") -> Call:
        """Call a URI, or a number in example.com."""
        uri = uri if ":" in uri else f"sip:{uri}@example.com"
        serial = next(_serial)
        call = Call(self, f"c{serial}", f"<{caller or self.aor}>;tag=f{serial}", f"<{to or uri}>", uri)
        call.status = call.send("INVITE", *headers, contact=contact)
        return call

    def requests(self, *methods: str) -> list[Message]:
        """Return the requests received so far; with `methods`, only those."""
        self.network.until(lambda: True)
        return [m for m in self.received if m.is_request and (not methods or m.method in methods)]

    def numbers(self) -> list[str]:
        """Return the user parts of the INVITEs received, re-INVITEs included."""
        return [invite.uri.user.decode() for invite in self.requests("INVITE")]

    def receive(self, data: bytes) -> None:
        """Store a message and respond if it is a request."""
        message = parse(data)
        is_new = all(earlier.data != data for earlier in self.received)
        self.received += [message] * is_new
        if not message.is_request or message.method == "ACK":
            return
        to, status = values(message, "To")[0], 202 if message.method == "REFER" else 200
        if not message.to_tag:
            to += f";tag=t{self.host}-{message.from_tag.decode()}"
        if message.method == "INVITE" and not message.to_tag:
            status, remote = self.status, values(message, "From")[0]
            call = Call(self, message.call_id.decode(), to, remote, contact_in(message))
            call.routes = routes_in(message)
            self.calls += [call] * is_new
        head = [f"SIP/2.0 {status} Status", f"To: {to}"]
        for name in ("Via", "Record-Route", "From", "Call-ID", "CSeq"):
            head += [f"{name}: {value}" for value in values(message, name)]
        head.append(f"Contact: <{self.response_contact or self.contact}>")
        self.write(head, with_sdp=message.method == "INVITE" and status == 200)

    def write(self, head: list[str], with_sdp: bool) -> None:
        """Complete a message and send it."""
        body = SDP.format(self.host) if with_sdp else ""
        head = head + ["Content-Type: application/sdp"] * with_sdp
        text = "\r\n".join([*head, f"Content-Length: {len(body)}", "", body])
        self.network.send(self, text.encode())


def tutorial_policy() -> str:
    """Return the policy of docs/provider.md."""
    match = re.search(r"(?s)```python\n(.*?)```", (ROOT / "docs/provider.md").read_text())
    assert match
    return match[1]


class Site:
    """A simulated provider with four users, a carrier, a PBX, an edge proxy and an outsider."""

    def __init__(self, directory: Path, policy: str = "", tracked: bool = True) -> None:
        (directory / "policy.py").write_text(policy or tutorial_policy())
        members = {"carriers": CARRIER, "mobile": CARRIER, "voicemail": VOICEMAIL}
        members |= {"pbx": PBX, "edge": EDGE, "named": "sip.carrier.example"}
        sets = {name: {"members": {name: {"uri": f"sip:{at}"}}} for name, at in members.items()}
        names = {"evil.example": [f"{CARRIER}:5060"], "loop.example": [f"{SERVER}:5060"]}
        names |= {"sip.carrier.example": ["192.0.2.51:5060"], "pbx.example": [f"{PBX}:5060"]}
        self.kit = PolicyKit(
            directory / "policy.py",
            domains=["example.com", "example.net"],
            listeners=[f"{SERVER}:5060", "[2001:db8::100]:5060"],
            users=dict.fromkeys((ALICE, BOB, CAROL, DAVE), PASSWORD),
            names=names,
            profiles=["caller"] if tracked else None,
            gateways=sets if tracked else None,
        )
        self.worker = self.kit.world.worker
        self.kit.add_address(1, CARRIER)
        self.kit.add_address(2, TRUSTED)
        self.agents: dict[str, Agent] = {}
        self.sent: list[Any] = []  # everything that the server has sent
        self._queue: list[Any] = []
        self.carrier, self.pbx, self.edge = (Agent(self, at) for at in (CARRIER, PBX, EDGE))
        self.voicemail, self.outsider = Agent(self, VOICEMAIL), Agent(self, "203.0.113.99")
        self.alice, self.bob, self.carol, self.dave = (
            Agent(self, f"198.51.100.{index}", user, "example.com")
            for index, user in enumerate((ALICE, BOB, CAROL, DAVE), 1)
        )
        for phone in (self.alice, self.bob, self.carol):
            assert phone.register() == 200

    def attach(self, agent: Agent) -> None:
        """Deliver the messages for the agent's address to it."""
        self.agents[agent.hostport] = agent

    def send(self, agent: Agent, data: bytes) -> None:
        """Hand a message to the server."""
        self._queue += self.kit.world.deliver(data, address(agent.hostport))

    def until(self, condition: Callable[[], Any]) -> Any:
        """Deliver messages until none is left; return what `condition` returns then."""
        self._queue += self.kit.world.collect_sent_messages() + self.kit.world.wait(0.01)
        while self._queue:
            sent = self._queue.pop(0)
            self.sent.append(sent)
            if agent := self.agents.get(sent.to.hostport.decode()):
                agent.receive(sent.data)
            if not self._queue:
                self._queue += self.kit.world.wait(0.01)
        return condition()

    def wait(self, seconds: float) -> None:
        """Advance the time and run the dialog actions that are due, as the timekeeper would."""
        self._queue += self.kit.world.wait(seconds)
        for key, _ in self._records():
            self.kit.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(key)
        self.until(lambda: True)

    def cdrs(self) -> list[CallDetailRecord]:
        """Return the CDR of every tracked call as it would be written now."""
        return [build_cdr(decode_dialog_record(key, payload)) for key, payload in self._records()]

    def billed(self, number: str) -> list[object]:
        """Return the billed account of each answered call to this number."""
        return [cdr["billed_to"] for cdr in self.cdrs() if cdr["number"] == number and cdr["answer"]]

    def _records(self) -> Sequence[tuple[bytes, bytes]]:
        assert self.worker.dialog_tracker is not None
        return self.worker.dialog_tracker.store.table.scan(0, 10_000)[0]


INNER_VIA = "Via: SIP/2.0/UDP 10.0.0.5;branch=z9hG4bK-inner"
DEFAULT_POLICY = (ROOT / "conf/routing.py").read_text()
RESIDENTIAL_POLICY = (ROOT / "conf/examples/residential.py").read_text()
HIDING_POLICY = tutorial_policy().replace("request.record_route()", "request.hide(call_id=True)")
