"""Minimal SIP for the simulated phones: messages, a shared socket and dialog state."""

from __future__ import annotations

import asyncio
import itertools
import re
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, cast

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN

T1, T2, TRANSACTION_TIMEOUT_S = 0.5, 4.0, 32.0
# receive buffer; many phones share a socket and the machine may be busy
RECEIVE_BUFFER_BYTES = 4 << 20
SAMPLE_AUDIO_SDP = "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\nm=audio 9 RTP/AVP 0\r\n"
_PARAMETER_PATTERNS = {name: re.compile(rf";{name}=([^;,>\s]+)") for name in ("branch", "tag")}
_unique_id_counter = itertools.count(1)


class ReceivedSipMessage:
    """A received SIP message, parsed only as far as the test phones need."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        head, _, self.body = data.decode("utf-8", "surrogateescape").partition("\r\n\r\n")
        self.start_line, *lines = head.split("\r\n")
        fields = [line.partition(":") for line in lines]
        self.headers = [(name.strip().lower(), value.strip()) for name, _, value in fields]
        self.status = int(self.start_line.split()[1]) if self.start_line.startswith("SIP/2.0 ") else 0
        cseq = self.get("cseq").split()
        self.method = cseq[1] if self.status and len(cseq) > 1 else self.start_line.split(" ")[0]

    def __repr__(self) -> str:
        return f"<{self.start_line}>"

    def header_values(self, name: str) -> list[str]:
        """Return all values of a header, given by its full name, in order."""
        name = name.lower()
        return [value for header_name, value in self.headers if header_name == name]

    def get(self, name: str) -> str:
        """Return the first value of a header, or "" if it is missing."""
        name = name.lower()
        for header_name, value in self.headers:
            if header_name == name:
                return value
        return ""

    def tag(self, name: str) -> str:
        """Return the tag parameter of the header `name`, which is "from" or "to"."""
        return _header_parameter(self.get(name), "tag")

    @property
    def uri(self) -> str:
        """The Request-URI."""
        return self.start_line.split(" ")[1]

    @property
    def branch(self) -> str:
        """The branch of the top Via."""
        return _header_parameter(self.get("via"), "branch")

    @property
    def contact_uri(self) -> str:
        """The URI in the Contact header, or "" if there is none."""
        match = re.search(r"<([^>]+)>", self.get("contact"))
        return match[1] if match else ""

    @property
    def route(self) -> list[str]:
        """The Record-Route values in message order, which is the callee's route set."""
        return [part.strip() for row in self.header_values("record-route") for part in row.split(",")]


def _header_parameter(value: str, name: str) -> str:
    """Return a parameter of a header value, or "" if it is missing."""
    match = _PARAMETER_PATTERNS[name].search(value)
    return match[1] if match else ""


class SharedPhoneSocket(asyncio.DatagramProtocol):
    """A UDP socket shared by simulated phones.

    A message goes to the owner of its Call-ID, or else to `default_handler`.
    """

    def __init__(self, server: tuple[str, int]) -> None:
        self.server = server
        self.address = ""
        self.handlers_by_call_id: dict[str, Callable[[ReceivedSipMessage], None]] = {}
        self.default_handler: Callable[[ReceivedSipMessage], None] = lambda _: None
        self.transport: asyncio.DatagramTransport | None = None

    @classmethod
    async def open(cls, server: tuple[str, int], host: str = "127.0.0.1", port: int = 0) -> SharedPhoneSocket:
        phone_socket = cls(server)
        port = port or find_free_port()
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: phone_socket, local_addr=(host, port))
        phone_socket.address = f"{host}:{port}"
        return phone_socket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.DatagramTransport, transport)
        sock = transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)

    def datagram_received(self, data: bytes, addr: tuple[str | object, int]) -> None:
        packet = ReceivedSipMessage(data)
        self.handlers_by_call_id.get(packet.get("call-id"), self.default_handler)(packet)

    def send(self, text: str, destination: tuple[str, int] | None = None) -> None:
        if self.transport and not self.transport.is_closing():
            self.transport.sendto(text.encode(), destination or self.server)

    def send_options_ping(self, call_id: str) -> None:
        """Send an OPTIONS ping to the server."""
        uri = f"sip:{DOMAIN}"
        names = (f"<sip:probe@{DOMAIN}>;tag=p", f"<{uri}>")
        self.send(build_request(self, "OPTIONS", uri, call_id, 1, *names))

    def close(self) -> None:
        if self.transport:
            self.transport.close()


class HasLocalAddress(Protocol):
    """An object with a local address for Via and Contact."""

    address: str


def build_request(
    phone_socket: HasLocalAddress,
    method: str,
    uri: str,
    call_id: str,
    cseq: int,
    from_: str,
    to: str,
    extra: str = "",
    body: str = "",
    via: str = "",
) -> str:
    """Build a request as text. `from_`, `to` and `via` are header values; by default the Via has a
    new branch. `extra` holds additional header lines ending in CRLF.
    """
    via = via or f"SIP/2.0/UDP {phone_socket.address};branch=z9hG4bKs{next(_unique_id_counter)};rport"
    kind = "Content-Type: application/sdp\r\n" if body else ""
    return (
        f"{method} {uri} SIP/2.0\r\nVia: {via}\r\nMax-Forwards: 70\r\nFrom: {from_}\r\nTo: {to}\r\n"
        f"Call-ID: {call_id}\r\nCSeq: {cseq} {method}\r\n{extra}{kind}"
        f"Content-Length: {len(body.encode())}\r\n\r\n{body}"
    )


def build_register(
    user: str, port: int, cseq: int = 1, expires: int = 3600, agent: str = "x", domain: str = DOMAIN
) -> bytes:
    """Build a REGISTER that binds `user` to 127.0.0.1:`port`. The Call-ID is derived from `user`,
    and `agent` is the User-Agent value.
    """
    address = f"127.0.0.1:{port}"
    return (
        f"REGISTER sip:{domain} SIP/2.0\r\n"
        f"Via: SIP/2.0/UDP {address};branch=z9hG4bK{user}-{cseq};rport\r\n"
        f"From: <sip:{user}@{domain}>;tag=a\r\nTo: <sip:{user}@{domain}>\r\n"
        f"Call-ID: call-{user}\r\nCSeq: {cseq} REGISTER\r\nMax-Forwards: 70\r\n"
        f"User-Agent: {agent}\r\nContact: <sip:{user}@{address}>\r\n"
        f"Expires: {expires}\r\nContent-Length: 0\r\n\r\n"
    ).encode()


def build_register_for_transport(
    local_address: HasLocalAddress, user: str, transport: str, cseq: int, contact_params: str = ""
) -> str:
    """Build a REGISTER over the given transport; `contact_params` adds Contact URI parameters."""
    aor, call = f"<sip:{user}@{DOMAIN}>", f"{transport}-{user}"
    contact = f"Contact: <sip:{user}@{local_address.address};transport={transport}{contact_params}>\r\n"
    contact += "Expires: 3600\r\n"
    via = f"SIP/2.0/{transport} {local_address.address};branch=z9hG4bK{call}-{cseq};rport"
    return build_request(local_address, "REGISTER", f"sip:{DOMAIN}", call, cseq, f"{aor};tag=s", aor, contact, via=via)


def build_cancel_or_failure_ack(phone_socket: HasLocalAddress, method: str, invite: str, to: str = "") -> str:
    """Build the CANCEL for an INVITE, or the ACK for its failure response (RFC 3261 §9.1,
    §17.1.1.3). For an ACK, `to` is the response's To header, with its tag.
    """
    request = ReceivedSipMessage(invite.encode())
    names = (request.get("from"), to or request.get("to"))
    route = "".join(f"Route: {value}\r\n" for value in request.header_values("route"))
    cseq = int(request.get("cseq").split()[0])
    via = request.get("via")
    return build_request(phone_socket, method, request.uri, request.get("call-id"), cseq, *names, route, via=via)


def build_response(
    phone_socket: HasLocalAddress,
    request: ReceivedSipMessage,
    status_and_reason: str,
    to_tag: str,
    body: str = "",
    contact: str = "",
    extra_header_lines: str = "",
) -> str:
    """Build a response as text, copying Via, Record-Route and dialog headers (RFC 3261 §8.2.6).

    `status_and_reason` includes the reason phrase, as in "200 OK". `to_tag` is added to a To header
    that has none. `extra_header_lines` holds additional header lines ending in CRLF.
    """
    rows = [f"SIP/2.0 {status_and_reason}", *(f"Via: {v}" for v in request.header_values("via"))]
    rows += [f"Record-Route: {v}" for v in request.header_values("record-route")]
    target = request.get("to")
    rows += [
        f"From: {request.get('from')}",
        f"To: {target}" if "tag=" in target else f"To: {target};tag={to_tag}",
        f"Call-ID: {request.get('call-id')}",
        f"CSeq: {request.get('cseq')}",
        f"Contact: {contact or f'<sip:callee@{phone_socket.address}>'}",
    ]
    if body:
        rows.append("Content-Type: application/sdp")
    return "\r\n".join([*rows, f"{extra_header_lines}Content-Length: {len(body)}", "", body])


@dataclass
class Dialog:
    """One party's dialog state, used to build in-dialog requests (RFC 3261 §12)."""

    call_id: str
    from_header: str  # local From value, with tag
    to_header: str  # To value of outgoing requests
    target: str
    route_headers: str = ""
    cseq: int = 1

    @classmethod
    def for_caller(cls, invite: str, answer: ReceivedSipMessage) -> Dialog:
        """Create the caller's dialog from the INVITE as sent and its 2xx."""
        request = ReceivedSipMessage(invite.encode())
        cseq = int(request.get("cseq").split()[0])
        dialog = cls(request.get("call-id"), request.get("from"), request.get("to"), request.uri, "", cseq)
        dialog.update_from_2xx(answer)
        return dialog

    @classmethod
    def for_callee(cls, invite: ReceivedSipMessage, tag: str) -> Dialog:
        """Create the callee's dialog from the received INVITE and the callee's To tag (RFC 3261 §12.1.1)."""
        local_header, routes = f"{invite.get('to')};tag={tag}", _format_route_headers(invite.route)
        return cls(invite.get("call-id"), local_header, invite.get("from"), invite.contact_uri, routes)

    def update_from_2xx(self, response: ReceivedSipMessage) -> None:
        """Complete the dialog from the 2xx `response` (RFC 3261 §12.1.2). A later 2xx only updates
        the remote target (§12.2.1.2).
        """
        self.target = response.contact_uri or self.target
        if "tag=" not in self.to_header:
            self.to_header = response.get("to")
            self.route_headers = _format_route_headers(response.route[::-1])

    def build_in_dialog_request(
        self, phone_socket: HasLocalAddress, method: str, cseq: int = 0, extra: str = "", body: str = "", via: str = ""
    ) -> str:
        """Build an in-dialog request along the route set. If `cseq` is 0, the dialog's current CSeq
        is used. `extra` holds additional header lines ending in CRLF.
        """
        rows = (self.route_headers + extra, body, via)
        names = (self.from_header, self.to_header)
        return build_request(phone_socket, method, self.target, self.call_id, cseq or self.cseq, *names, *rows)


def _format_route_headers(route: list[str]) -> str:
    """Format a route set as Route header lines."""
    return "".join(f"Route: {value}\r\n" for value in route)
