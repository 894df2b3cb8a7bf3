"""Automatic user agents that accept any request and can forge any of their own, with or without sockets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from loadtests.nodes.tutorial import edit_step, service_for, tutorial_policy
from loadtests.phones.credentials import Credentials
from loadtests.phones.simple_agent import SimpleAgent, format_refer_to
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import Leg, Transaction
from loadtests.reliability.ledger.scheduler import Scheduler
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.cdr_fields import CallDetailRecord
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.sip.message import Message, parse
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import PolicyKit

ROOT = Path(__file__).parents[3]
PASSWORD = "secret"
ALICE, BOB, CAROL, DAVE = (f"+493055510{digit}" for digit in range(4))
PREMIUM, LANDLINE = "+499004444444", "+4989333333"
SERVER, CARRIER, PBX, EDGE = "192.0.2.100", "192.0.2.50", "192.0.2.60", "192.0.2.70"
VOICEMAIL, TRUSTED = "192.0.2.20", "192.0.2.80"
SDP = "v=0\r\no=- 1 1 IN IP4 {0}\r\ns=-\r\nc=IN IP4 {0}\r\nt=0 0\r\nm=audio 4000 RTP/AVP 8\r\n"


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


class Call(Leg):
    """One agent's side of a dialog. Tests change the fields to forge in-dialog requests."""

    agent: Agent

    @property
    def status(self) -> int:
        """The final status of the initial INVITE, or 0 without any."""
        return self.invite_final_status

    def send(self, method: str, *headers: str, contact: str = "") -> int:
        """Send a request, responding to a challenge; return the last status, or 0 without any."""
        lines = "".join(f"{line}\r\n" for line in (*headers, f"Contact: <{contact or self.agent.contact}>"))
        responses, lowest = [], 180 if self.agent.stops_at_ringing else 200
        self.agent.start_request(self, method, lambda _, response: responses.append(response), lines)
        if not self.agent.network.until(lambda: responses and responses[-1].status >= lowest):
            return 0
        if responses[-1].status < 200:
            self.establish_dialog(responses[-1])
        return responses[-1].status

    def refer(self, uri: str, replaces: Call | None = None) -> int:
        """Send a REFER, for an attended transfer if `replaces` is given."""
        return self.send("REFER", format_refer_to(uri, replaces).rstrip())

    def refresh_target(self, message: ReceivedSipMessage) -> None:
        """Keep the target, which may be forged."""


class Agent(SimpleAgent):
    """A phone, a PBX or a carrier. It responds to a new call with `status`, accepts the rest and runs no timers."""

    leg_class = Call

    def __init__(self, network: Network, host: str, user: str = "", domain: str = "", port: int = 5060) -> None:
        super().__init__(user, f"{host}:{port}", Scheduler(), partial(network.send, self), domain)
        self.network, self.host, self.sdp = network, host, SDP.format(host)
        self.aor = f"sip:{user or '+4940111111'}@{domain or 'elsewhere.example'}"
        self.contact = f"sip:{user or 'peer'}@{self.hostport}"
        self.credentials = Credentials(user, PASSWORD, ("MD5",)) if domain else None
        self.status = 200
        self.connection = 0  # the number of its TCP connection to a `Site`; 0 means UDP
        self.response_contact = ""  # instead of `contact`
        self.stops_at_ringing = False
        self.received: list[Message] = []
        self.calls: list[Call] = []  # incoming ones
        self.on_incoming_call = self._respond_to_call
        network.attach(self)

    def register(self, contact: str = "", *headers: str) -> int:
        """Register a contact; return the status."""
        return self.new_registration().send("REGISTER", *headers, contact=contact)

    def dial(self, uri: str, *headers: str, caller: str = "", to: str = "", contact: str = "") -> Call:
        """Call a URI, or a number in example.com."""
        call = self.new_leg(uri if ":" in uri else f"sip:{uri}@example.com", to)
        call.from_header = call.from_header.replace(self.aor, caller or self.aor)
        call.send("INVITE", *headers, contact=contact)
        return call

    def requests(self, *methods: str) -> list[Message]:
        """Return the requests received so far; with `methods`, only those."""
        self.network.until(lambda: True)
        return [m for m in self.received if m.is_request and (not methods or m.method in methods)]

    def numbers(self) -> list[str]:
        """Return the user parts of the INVITEs received, re-INVITEs included."""
        return [invite.uri.user.decode() for invite in self.requests("INVITE")]

    def receive(self, data: bytes) -> None:
        if all(earlier.data != data for earlier in self.received):
            self.received.append(parse(data))
        super().receive(data)

    def _respond_to_call(self, call: Call, _: ReceivedSipMessage) -> None:
        self.calls.append(call)
        if self.status == 180:
            self.send_180_ringing(call)
        else:
            self.send_final_response(call, self.status)

    def _on_in_dialog_request(self, transaction: Transaction) -> None:
        """Accept it even in an unknown or ended dialog, so that only the server can stop a forgery."""
        transaction.leg = Leg(self, "", "", "", "")  # for the SDP answer
        self._respond(transaction, 202 if transaction.request.method == "REFER" else 200)

    def _response_contact(self, request: ReceivedSipMessage) -> str:
        return f"<{self.response_contact or self.contact}>"


class Site:
    """A simulated provider with four users, a carrier, a PBX, an edge proxy and an outsider."""

    def __init__(self, directory: Path, policy: str = "", tracked: bool = True, settings: str = "") -> None:
        (directory / "sipherd.toml").write_text(settings + "\n[tables.spent]\n" * ("tables.spent" not in settings))
        (directory / "policy.py").write_text(policy or tutorial_policy())
        members = {"carriers": CARRIER, "mobile": CARRIER, "voicemail": VOICEMAIL}
        members |= {"pbx": PBX, "edge": EDGE, "named": "sip.carrier.example"}
        sets = {name: {"members": {name: {"uri": f"sip:{at}"}}} for name, at in members.items()}
        names = {"evil.example": [f"{CARRIER}:5060"], "loop.example": [f"{SERVER}:5060"]}
        names |= {"sip.carrier.example": ["192.0.2.51:5060"], "pbx.example": [f"{PBX}:5060"]}
        self.kit = PolicyKit(
            directory / "policy.py",
            settings=directory / "sipherd.toml" if settings else None,
            domains=["example.com", "example.net"],
            listeners=[f"{SERVER}:5060", "[2001:db8::100]:5060"],
            users=dict.fromkeys((ALICE, BOB, CAROL, DAVE), PASSWORD),
            names=names,
            profiles=["caller"] if tracked else None,
            gateways=sets if tracked else None,
            service=service_for(policy or tutorial_policy()),
        )
        for user in (ALICE, BOB, CAROL, DAVE):  # the tutorial's barring would hide a call to PREMIUM
            self.kit.users.settings[user] = {"allowed": ["premium"]}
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
        source, listener = agent.hostport, 0
        if agent.connection:
            source += f";transport=tcp;flow={agent.connection}"
            listener = self.worker.server_identity.listener_by_socket[f"{SERVER}:5060;transport=tcp".encode()]
        self._queue += self.kit.world.deliver(data, address(source), listener)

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

    def confine_user(self, name: str, domain: str) -> None:
        """Let a user exist in one domain only, instead of in both."""
        self.kit.users.passwords[f"{name}@{domain}"] = self.kit.users.passwords.pop(name)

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
HIDING_POLICY = edit_step(
    tutorial_policy(), "prepare", (r"request.screen_caller_id", r"request.hide_topology(call_id=True), \g<0>")
)
