"""A phone for what baresip cannot do: attended transfer, pickup, subscriptions and push."""

from __future__ import annotations

import itertools
import socket
import struct
import time
from contextlib import suppress
from typing import Self

from loadtests.machine.ports import find_free_port
from loadtests.phones.credentials import Credentials
from loadtests.phones.party import AutoReplyUserAgent, SharedStreamTransport, SharedUdpTransport
from loadtests.phones.tcp_tls_phones import insecure_tls_context
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import Leg, Transaction
from proxy.sip.sdp import parse_sdp


class DeskPhone(AutoReplyUserAgent):
    """Context manager for a phone that rings for a new call, and echoes RTP."""

    def __init__(
        self, user: str, password: str, host: str, server: tuple[str, int], transport: str, domain: str
    ) -> None:
        if transport == "udp":
            shared_transport = SharedUdpTransport(server, host)
        else:
            tls_context = insecure_tls_context() if transport == "tls" else None
            shared_transport = SharedStreamTransport(host, tls_context, server)
        super().__init__(user, shared_transport, domain, auto_reply_status=180)
        shared_transport.party_by_user[""] = self
        self.credentials, self.push_parameters, self.direction = Credentials(user, password), "", "sendrecv"
        self.expires = 3_600
        self._registration = self.new_registration()
        self._rtp = socket.socket(type=socket.SOCK_DGRAM)
        self._rtp.bind((host, 0))
        self._rtp_peer = ("", 0)
        self._rtp_sequence, self._sdp_version = itertools.count(), itertools.count(1)
        self._on_connected()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(AssertionError):
            self.request(self._registration, "REGISTER", "Contact: *\r\nExpires: 0\r\n")
        self.disconnect()
        self._rtp.close()

    @property
    def sdp(self) -> str:
        host, port = self._rtp.getsockname()
        return (
            f"v=0\r\no=- 1 {next(self._sdp_version)} IN IP4 {host}\r\ns=-\r\nc=IN IP4 {host}\r\nt=0 0\r\n"
            f"m=audio {port} RTP/AVP 0\r\na={self.direction}\r\n"
        )

    def disconnect(self) -> None:
        """Close the socket, as a suspended app does."""
        self.shared_transport.close()

    def reconnect(self) -> None:
        """Open a socket with a new port, and register it."""
        self.disconnect()
        self.shared_transport.port = find_free_port()
        self.shared_transport.start()
        self._on_connected()
        self.register()

    def register(self, status: int = 200) -> ReceivedSipMessage:
        """Register, expect `status`, and return the response."""
        headers = f"Contact: <{self.contact}{self.push_parameters}>\r\nExpires: {self.expires}\r\n"
        response = self.request(self._registration, "REGISTER", headers)
        assert response.status == status, response
        return response

    def new_dialog(self, number: str) -> Leg:
        """Return the state for an initial request to a number."""
        return self.new_leg(f"sip:{number}@{self.domain}")

    def change_direction(self, call: Leg, direction: str) -> None:
        """Hold or resume a call."""
        self.direction = direction
        while (response := self.request(call, "INVITE")).status == 491:  # the PBX has sent its own re-INVITE
            time.sleep(0.5)
        self.direction = "sendrecv"
        assert response.status == 200, response

    def take(self, method: str, text: str = "") -> None:
        """Wait for a request that contains `text`, and remove it from the received requests."""
        self.expect(method, text)
        with self.shared_transport.locked():
            self._requests.remove(self.received_requests(method, text)[0])

    def respond_to_call(self, status: int = 200) -> Leg:
        """Wait for a call, answer or reject it, and wait for the ACK."""
        call = self.wait_for_incoming_dialog()
        with self.shared_transport.locked():
            self.send_final_response(call, status)
        self.expect("ACK", call.call_id)
        return call

    def send_silence(self) -> None:
        """Send enough RTP to open the NAT, and for Asterisk to learn this phone's public address."""
        for _ in range(6):
            self._send_rtp(b"\xff" * 160)
            time.sleep(0.02)

    def on_message(self, message: ReceivedSipMessage) -> None:
        if (
            message.method == "INVITE"
            and message.status in (0, 200)
            and message.body
            and message.data not in self._seen
        ):
            stream = parse_sdp(message.body.encode()).streams[0]
            self._rtp_peer = (stream.address, stream.port)
        super().on_message(message)
        self._seen.add(message.data)

    def _on_connected(self) -> None:
        self.hostport = self._hostport = f"{self.shared_transport.host}:{self.shared_transport.port}"
        self.contact = f"sip:{self.user}@{self.hostport};transport={self.transport}"
        rtp = self._rtp.dup()  # the RTP port outlasts the connection
        self.shared_transport.watch(rtp, lambda: self._send_rtp(rtp.recv(2_000)[12:]))

    def _build_response(self, transaction: Transaction, status: int, headers: str, sdp: str) -> bytes:
        """Like many phones, copy Record-Route only where it creates a dialog."""
        if (request := transaction.request).tag("to"):
            request.headers = [each for each in request.headers if each[0] != "record-route"]
        return super()._build_response(transaction, status, headers, sdp)

    def _send_rtp(self, samples: bytes) -> None:
        sequence = next(self._rtp_sequence)
        self._rtp.sendto(struct.pack(">HHII", 0x8000, sequence, 160 * sequence, 1) + samples, self._rtp_peer)
