"""A scripted phone for what baresip cannot do: attended transfer, pickup, subscriptions and push."""

from __future__ import annotations

import itertools
import secrets
import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from loadtests.nodes.servers import DOMAIN, wait_until
from loadtests.phones import wire
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import WAIT_TIMEOUT_S
from loadtests.phones.tcp_tls_phones import insecure_tls_context
from loadtests.phones.wire import Dialog, ReceivedSipMessage
from proxy.sip.sdp import parse_sdp
from proxy.streams.framing import SipStreamFramer


class DeskPhone:
    """Context manager for a phone that rings for a new call, accepts any other request, and echoes RTP."""

    def __init__(self, user: str, password: str, host: str, server: tuple[str, int], transport: str) -> None:
        self.user, self.password, self.push_parameters = user, password, ""
        self._host, self._server, self._transport = host, server, transport
        self._inbox: list[ReceivedSipMessage] = []
        self._seen: set[bytes] = set()
        self._lock = threading.RLock()  # a TLS socket is not thread-safe
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._poll)
        self._rtp = socket.socket(type=socket.SOCK_DGRAM)
        self._rtp.bind((host, 0))
        self._rtp.setblocking(False)
        self._sdp_version = 0
        self._rtp_peer = ("", 0)
        self._rtp_sequence = itertools.count()
        self._registration = self.new_dialog(user)
        self._registration.target = f"sip:{DOMAIN}"
        self.connect()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(AssertionError, OSError):
            self.request(self._registration, "REGISTER", "Expires: 0\r\n", contact="*")
        self._is_stopped.set()
        self._thread.join()
        self._rtp.close()
        self.disconnect()

    def connect(self) -> None:
        """Open a socket with a new port."""
        sock = socket.socket(type=socket.SOCK_DGRAM if self._transport == "udp" else socket.SOCK_STREAM)
        sock.settimeout(WAIT_TIMEOUT_S)
        sock.connect(self._server)
        with self._lock:
            self._socket = insecure_tls_context().wrap_socket(sock) if self._transport == "tls" else sock
            self._socket.setblocking(False)
            self._framer = SipStreamFramer()
        self.address = f"{self._host}:{self._socket.getsockname()[1]}"
        self._contact_uri = f"sip:{self.user}@{self.address};transport={self._transport}"

    def disconnect(self) -> None:
        """Close the socket, as a suspended app does."""
        with self._lock:
            self._socket.close()

    def register(self) -> ReceivedSipMessage:
        """Register, and return the final response."""
        contact = f"<{self._contact_uri}{self.push_parameters}>"
        return self.request(self._registration, "REGISTER", "Expires: 3600\r\n", contact=contact)

    def new_dialog(self, number: str) -> Dialog:
        """Return the state for an initial request to a number."""
        uri, sender = f"sip:{number}@{DOMAIN}", f"<sip:{self.user}@{DOMAIN}>;tag={secrets.token_hex(4)}"
        return Dialog(secrets.token_hex(8), sender, f"<{uri}>", uri)

    def request(
        self, dialog: Dialog, method: str, headers: str = "", direction: str = "sendrecv", contact: str = ""
    ) -> ReceivedSipMessage:
        """Send a request, authenticate if challenged, acknowledge an INVITE, and return the final response."""
        credentials = Credentials(self.user, self.password)
        headers += f"Contact: {contact or f'<{self._contact_uri}>'}\r\n"
        while True:
            dialog.cseq += 1
            lines = headers + credentials.authorization_header(method, dialog.target, secrets.token_hex(4))
            body = self._build_sdp(direction) if method == "INVITE" else ""
            response = self._transact(dialog.build_in_dialog_request(self, method, 0, lines, body, self._build_via()))
            if response.status == 491:  # the PBX has sent its own re-INVITE at the same time
                self._is_stopped.wait(0.5)
            elif credentials.challenge or not credentials.store_challenge(response):
                break
        if response.status < 300 and method in ("INVITE", "SUBSCRIBE"):
            dialog.update_from_2xx(response)
        if response.status < 300 and method == "INVITE":
            self._send(dialog.build_in_dialog_request(self, "ACK", via=self._build_via()))
            self._store_rtp_peer(response)
        return response

    def expect(self, method: str, text: str = "") -> ReceivedSipMessage:
        """Wait for a request that contains `text`, and return it."""
        return self._take(lambda each: each.start_line.startswith(method) and text.encode() in each.data, method + text)

    def answer(self, invite: ReceivedSipMessage) -> Dialog:
        """Answer a ringing call, and wait for the ACK."""
        self.respond(invite, "200 OK")
        self.expect("ACK", invite.get("call-id"))
        return Dialog.for_callee(invite, self.user)

    def respond(self, request: ReceivedSipMessage, status: str) -> None:
        """Send a response. Like many phones, copy Record-Route only where it creates a dialog."""
        body = self._build_sdp("sendrecv") if request.method == "INVITE" and status.startswith("200") else ""
        if request.tag("to"):
            request.headers = [each for each in request.headers if each[0] != "record-route"]
        self._send(wire.build_response(self, request, status, self.user, body, f"<{self._contact_uri}>"))
        if body:
            self._store_rtp_peer(request)

    def send_silence(self) -> None:
        """Send enough RTP to open the NAT, and for Asterisk to learn this phone's public address."""
        for _ in range(6):
            self._send_rtp(b"\xff" * 160)
            self._is_stopped.wait(0.02)

    def _send_rtp(self, samples: bytes) -> None:
        sequence = next(self._rtp_sequence)
        self._rtp.sendto(struct.pack(">HHII", 0x8000, sequence, 160 * sequence, 1) + samples, self._rtp_peer)

    def _transact(self, text: str) -> ReceivedSipMessage:
        request = ReceivedSipMessage(text.encode())
        self._send(text)
        response = self._take(lambda each: each.branch == request.branch and each.status >= 200, f"reply to {request}")
        if request.method == "INVITE" and response.status >= 300:
            self._send(wire.build_cancel_or_failure_ack(self, "ACK", text, response.get("to")))
        return response

    def _take(self, matches: Callable[[ReceivedSipMessage], bool], description: str) -> ReceivedSipMessage:
        assert wait_until(lambda: any(map(matches, self._inbox)), WAIT_TIMEOUT_S), f"{self.user}: no {description}"
        message = next(filter(matches, self._inbox))
        self._inbox.remove(message)
        return message

    def _send(self, text: str) -> None:
        with self._lock:
            self._socket.sendall(text.encode())

    def _poll(self) -> None:
        while not self._is_stopped.wait(0.01):
            with suppress(OSError):
                while True:
                    self._send_rtp(self._rtp.recv(2_000)[12:])
            with self._lock, suppress(OSError):
                data = self._socket.recv(65_535)
                for each in [data] if self._transport == "udp" else self._framer.feed(data):
                    self._on_message(ReceivedSipMessage(each))

    def _on_message(self, message: ReceivedSipMessage) -> None:
        if not message.status and message.method != "ACK":
            self.respond(message, "180 Ringing" if message.method == "INVITE" and not message.tag("to") else "200 OK")
        if message.data not in self._seen:
            self._seen.add(message.data)
            self._inbox.append(message)

    def _build_via(self) -> str:
        return f"SIP/2.0/{self._transport.upper()} {self.address};branch=z9hG4bK{secrets.token_hex(6)};rport"

    def _build_sdp(self, direction: str) -> str:
        self._sdp_version += 1
        return (
            f"v=0\r\no=- 1 {self._sdp_version} IN IP4 {self._host}\r\ns=-\r\nc=IN IP4 {self._host}\r\nt=0 0\r\n"
            f"m=audio {self._rtp.getsockname()[1]} RTP/AVP 0\r\na={direction}\r\n"
        )

    def _store_rtp_peer(self, message: ReceivedSipMessage) -> None:
        """Note the media address in a message's SDP, for the RTP that this phone sends."""
        for stream in parse_sdp(message.body.encode()).streams[:1]:
            self._rtp_peer = (stream.address, stream.port)
