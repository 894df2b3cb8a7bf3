"""A user agent at a site, which routes by the headers that it has received and is as strict as a carrier."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN, Leg, ResponseHandler, Transaction, UserAgent
from loadtests.reliability.ledger.scheduler import Scheduler
from proxy.sip.address import Address
from tests.simulation.billing.node import trunk_name
from tests.simulation.billing.sites import OUR_NAME, Site

_URI_PATTERN = re.compile(r"sip:(?:[^@>;]*@)?(\[[^\]]+\]|[^:;>]+)(?::(\d+))?([^>]*)")


def _endpoint_of(uri: str) -> tuple[str, str]:
    """Return the host and port, and the transport, to which the first URI in a text leads."""
    match = _URI_PATTERN.search(uri)
    host, port, parameters = match.groups() if match else ("", "", "")
    transport = parameters.partition(";transport=")[2][:3] or "udp"
    return f"{host}:{port or Site(transport, '').port}", transport


def build_response(request: ReceivedSipMessage, status: int, headers: str = "") -> bytes:
    """Return a response for which no user agent keeps state."""
    copied = "".join(
        f"{name}: {value}\r\n" for name, value in request.headers if name in ("via", "from", "call-id", "cseq")
    )
    to = request.get("to") + ("" if request.tag("to") else ";tag=stateless")
    return f"SIP/2.0 {status} Status\r\n{copied}To: {to}\r\n{headers}Content-Length: 0\r\n\r\n".encode()


class Party(UserAgent):
    """A phone or a trunk. `legs` is its ledger."""

    def __init__(
        self, role: str, user: str, site: Site, number: int, scheduler: Scheduler, send: Callable[[Any, bytes], object]
    ) -> None:
        self.site, self.host, self.is_phone = site, site.host(number), role == "phone"
        own_host = {"nat": "192.168.1.2", "dns": trunk_name(role), "cloud": "core.invalid"}.get(site.network, self.host)
        super().__init__(role, user, (own_host, site.port), scheduler, send)
        self.contact_uri = f"sip:{user}@{own_host}:{site.port}{site.uri_parameter}"
        self._contact = f"Contact: <{self.contact_uri}>\r\n"
        self._edge = f"<sip:{trunk_name(role)}:{site.port}{site.uri_parameter};lr>" * (site.network == "cloud")
        self.connection: Address | None = None
        self.ignores_cancel = False
        self._last_ringing: ReceivedSipMessage | None = None
        self._initial_branches: set[str] = set()
        self.is_bystander = False  # it takes part in no call
        self._device_name = self._instance_parameter = ""
        self._registrations: dict[str, Leg] = {}

    @property
    def legs(self) -> list[Leg]:
        return [*self._legs.values()]

    def keep_identity(self, name: str, has_instance: bool) -> None:
        """Register with a constant `+sip.instance`, or else with a constant Call-ID."""
        self._device_name, self._instance_parameter = name, f';+sip.instance="<urn:uuid:{name}>"' * has_instance

    def move(self, number: int, knows: bool) -> None:
        """Change to another IP address, without closing the connection. Unless the phone `knows`, its Contact stays."""
        self.host, self.connection = self.site.host(number), None
        if knows:
            self._hostport = f"{f'192.168.{number}.2' if self.site.network == 'nat' else self.host}:{self.site.port}"
            self.contact_uri = f"sip:{self.user}@{self._hostport}{self.site.uri_parameter}"
            self._contact = f"Contact: <{self.contact_uri}>\r\n"

    def register(self, on_response: ResponseHandler, expires_s: int = 3_600) -> None:
        self.register_as(self.user, on_response, expires_s)

    def register_as(self, user: str, on_response: ResponseHandler, expires_s: int = 3_600) -> None:
        """Register a contact for any user, with this party's own credentials."""
        leg = self._new_leg(f"<sip:{user}@{DOMAIN}>", f"sip:{DOMAIN}")
        if self._device_name and not self._instance_parameter:
            leg = self._registrations.setdefault(user, replace(leg, call_id=self._device_name))
        self.send_request(leg, "REGISTER", on_response, f"Expires: {expires_s}\r\n")

    def _new_unique_id(self) -> str:
        return "x" * self.is_bystander + super()._new_unique_id()

    def _build_request(self, leg: Leg, method: str, cseq: int, headers: str = "") -> bytes:
        data = super()._build_request(leg, method, cseq, headers)
        contact = f"Contact: <{self.contact_uri}>{self._instance_parameter}\r\n"
        return data.replace(self._contact.encode(), contact.encode()) if method == "REGISTER" else data

    def redirect(self, leg: Leg, uri: str) -> None:
        """Respond 302 to an incoming call."""
        assert leg.invite is not None
        leg.invite_final_status = 302
        self._respond(leg.invite, 302, f"Contact: <{uri}>\r\n")
        leg.end("rejection")

    def send_final_response(self, leg: Leg, status: int) -> None:
        if status != 487 or not self.ignores_cancel:
            super().send_final_response(leg, status)

    def answer_again(self, leg: Leg) -> None:
        """Answer a call with another tag, as a second server behind a forking proxy does."""
        assert leg.invite is not None
        second = replace(
            leg, from_header=leg.from_header + "b", invite_final_status=0, first_acked_at=0.0, ended_at=0.0
        )
        second.remote_cseq = int(leg.invite.request.get("cseq").split()[0])
        second.invite = Transaction(leg.invite.request, second)
        self._legs[leg.call_id, second.from_header.rpartition("=")[2]] = second
        self.send_final_response(second, 200)

    def _on_ack(self, ack: ReceivedSipMessage) -> None:
        leg = self._legs.get((ack.get("call-id"), ack.tag("to")))
        if leg is not None and leg.invite is not None and leg.from_header.endswith("b"):
            leg.invite.is_retransmitting = False
        super()._on_ack(ack)

    def _on_response(self, response: ReceivedSipMessage) -> None:
        self._last_ringing = response if response.status == 180 else self._last_ringing
        super()._on_response(response)

    def _on_in_dialog_request(self, transaction: Transaction) -> None:
        leg = self._legs.get((transaction.request.get("call-id"), transaction.request.tag("to")))
        is_early = leg is not None and not (
            leg.invite_final_status and leg.to_header.endswith(transaction.request.tag("from"))
        )
        if is_early:
            self._respond(transaction, 481)  # like the many servers that keep no early dialogs
        else:
            super()._on_in_dialog_request(transaction)

    def feign_call(self, leg: Leg) -> None:
        """Send an ACK and a BYE while the callee is still ringing, and wait for the answer nevertheless."""
        if (ringing := self._last_ringing) is not None:
            early = replace(
                leg, to_header=ringing.get("to"), remote_target=ringing.contact_uri, route_set=ringing.route[::-1]
            )
            self._transmit(self._build_request(early, "ACK", leg.local_cseq))
            self.send_request(early, "BYE", lambda *_: None)

    def pass_edge(self, data: bytes) -> ReceivedSipMessage:
        """Return a message as it leaves the site: with the transport in Via, and through the site's edge proxy."""
        if self._edge:
            data = data.replace(f"Route: {self._edge}\r\n".encode(), b"")
            message = ReceivedSipMessage(data)
            if message.method == "INVITE" and (message.status or not message.tag("to")):
                data = data.replace(b"\r\n", f"\r\nRecord-Route: {self._edge}\r\n".encode(), 1)
        return ReceivedSipMessage(
            data.replace(b"\nVia: SIP/2.0/UDP", b"\nVia: SIP/2.0/" + self.site.transport.upper().encode())
        )

    def find_routing_error(self, message: ReceivedSipMessage) -> str:
        """Return why an outgoing message cannot reach the server; empty if it can."""
        if message.status:
            protocol, sent_by = message.get("via").partition(";")[0].split()
            hop = sent_by, protocol[-3:].lower()
        elif not message.tag("to") or message.branch in self._initial_branches:
            self._initial_branches.add(message.branch)
            return ""  # it goes to the configured proxy
        else:
            hop = _endpoint_of(message.get("route") or message.uri)
        is_public_via = message.status and self.site == ("udp", "cloud") and hop[0] == Site("udp", "public").server
        return "" if is_public_via or hop == (self.site.server, self.site.transport) else f"cannot reach {hop}"

    def check_message(self, message: ReceivedSipMessage) -> int:
        """Return the status with which a trunk's edge proxy rejects an incoming message, or 0."""
        if self.is_phone:
            return 0
        if self._edge and message.status < 300 and message.get("contact") and OUR_NAME not in message.get("contact"):
            return 403
        if message.status or (message.branch, "INVITE") in self._server_transactions:
            return 0
        if message.method == "INVITE" and not message.tag("to") and not message.get("contact"):
            return 400
        if message.get("max-forwards") == "0":
            return 483
        if message.tag("to") and (message.uri != self.contact_uri or message.get("route") != self._edge):
            return 404
        return 0
