"""Threaded user agents that respond automatically and retransmit like real phones."""

from __future__ import annotations

import re
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN, wait_until
from loadtests.phones import wire
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import SAMPLE_AUDIO_SDP
from loadtests.phones.wire import RECEIVE_BUFFER_BYTES, T1, Dialog, ReceivedSipMessage
from proxy.streams.framing import SipStreamFramer

MESSAGE_WAIT_TIMEOUT_S = 20.0
REALM = "carrier"
PacketCallback = Callable[[ReceivedSipMessage], None]
SendFunction = Callable[[bytes], object]  # sends data back to a message's source


class SharedUdpTransport:
    """A UDP socket, shared by several simulated user agents, and the thread that reads it.

    Each message is passed to the user agent or carrier that it addresses. Messages are sent to the
    source of the last message received, initially to `server`.
    """

    transport = "UDP"

    def __init__(self, server: tuple[str, int] = ("", 0), host: str = "127.0.0.1", port: int = 0) -> None:
        self.host, self.port = host, port or find_free_port()
        self.address = f"{host}:{self.port}"
        self.send_function_for_last_source: SendFunction = lambda data: self.sock.sendto(data, server)
        self.party_by_user: dict[str, AutoReplyUserAgent] = {}
        # messages being retransmitted
        self.pending_retransmissions: dict[tuple[str, ...], tuple[str, SendFunction]] = {}
        self.start()

    def start(self) -> None:
        """Open the socket and start the receiving thread."""
        self.sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self.sock.bind((self.host, self.port))
        self.sock.settimeout(0.1)
        self.ended = False
        self.thread = threading.Thread(target=self.serve)
        self.thread.start()

    def close(self) -> None:
        """Stop the thread and close the socket."""
        self.ended = True
        self.thread.join()
        self.sock.close()

    def send(self, text: str, send_function: SendFunction | None = None) -> None:
        with suppress(OSError):
            (send_function or self.send_function_for_last_source)(text.encode())

    def send_reliably(self, transaction_key: tuple[str, ...], text: str) -> None:
        """Send a message and retransmit it until its response or ACK arrives."""
        self.pending_retransmissions[transaction_key] = text, self.send_function_for_last_source
        self.send(text)

    def serve(self) -> None:
        """Dispatch incoming messages and retransmit pending ones every T1."""
        retransmit_at = time.monotonic() + T1
        while not self.ended:
            with suppress(TimeoutError, ConnectionRefusedError):
                data, source = self.sock.recvfrom(65_535)
                self.dispatch(data, lambda response, destination=source: self.sock.sendto(response, destination))
            if time.monotonic() > retransmit_at:
                retransmit_at = time.monotonic() + T1
                for text, send_function in list(self.pending_retransmissions.values()):
                    self.send(text, send_function)

    def dispatch(self, data: bytes, send_back: SendFunction) -> None:
        """Deliver a message to the party that it is addressed to."""
        self.send_function_for_last_source, packet = send_back, ReceivedSipMessage(data)
        if party := self.party_by_user.get(_addressed_user(packet)) or self.party_by_user.get(""):
            party.on_message(packet)


class SharedStreamTransport(SharedUdpTransport):
    """The TCP and TLS counterpart of `SharedUdpTransport`: a listening socket shared by several
    simulated user agents. It never needs to retransmit.
    """

    def __init__(self, host: str, tls_context: ssl.SSLContext | None = None) -> None:
        self.tls_context, self.transport = tls_context, "TLS" if tls_context else "TCP"
        self.lock = threading.RLock()  # a TLS connection is not thread-safe
        super().__init__(host=host)

    def start(self) -> None:
        self.sock = socket.create_server((self.host, self.port))
        self.connections: list[socket.socket] = []
        threading.Thread(target=self.serve, daemon=True).start()

    def close(self) -> None:
        for sock in (self.sock, *self.connections):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)  # wakes any blocked reader
            sock.close()

    def send(self, text: str, send_function: SendFunction | None = None) -> None:
        with self.lock:
            super().send(text, send_function)

    def serve(self) -> None:
        """Accept connections and start a thread for each."""
        with suppress(OSError):
            while True:
                connection, _ = self.sock.accept()
                threading.Thread(target=self.serve_connection, args=[connection], daemon=True).start()

    def serve_connection(self, connection: socket.socket) -> None:
        """Read and dispatch the messages of one connection."""
        framer = SipStreamFramer()
        with suppress(OSError):
            self.connections.append(connection)
            if self.tls_context is not None:
                connection = self.tls_context.wrap_socket(connection, server_side=True)
                self.connections.append(connection)
            while data := self.receive_bytes(connection):
                for message in framer.feed(data):
                    with self.lock:
                        self.dispatch(message, connection.sendall)

    def receive_bytes(self, connection: socket.socket) -> bytes:
        """Return the next data from a connection, or b"" at EOF."""
        if not (isinstance(connection, ssl.SSLSocket) and connection.pending()):
            select.select([connection], [], [])
        with self.lock:
            return connection.recv(65_535)


def _addressed_user(message: ReceivedSipMessage) -> str:
    """Return the name of the simulated user to whom a received request or response must be delivered."""
    if message.status:
        return message.branch.partition("~")[2]
    return message.uri.removeprefix("sip:").partition("@")[0]


def _has_valid_credentials(credentials: Credentials, request: ReceivedSipMessage) -> bool:
    """Return True if a request has a valid digest response for the credentials."""
    authorization = request.get("Authorization") or request.get("Proxy-Authorization")
    params = dict(re.findall(r'(\w+)="([^"]*)"', authorization))
    credentials.challenge = params and params | {"realm": REALM}
    expected = credentials.authorization_header(request.method, params.get("uri", ""), "")
    names = ("username", "response")
    return bool(expected) and all(f'{name}="{params.get(name)}"' in expected for name in names)


class AutoReplyUserAgent:
    """A user agent that responds to every request with `auto_reply_status`.

    The default is 200; "" means no response. Without a user it acts as a carrier and accepts every
    number. With `credentials`, it challenges every request except OPTIONS. The callbacks
    `before_response_callback` and `after_response_callback` are called for each new request.
    """

    message_wait_timeout_s = MESSAGE_WAIT_TIMEOUT_S

    def __init__(
        self,
        user: str,
        shared_transport: SharedUdpTransport,
        domain: str = DOMAIN,
        auto_reply_status: str = "200 OK",
        credentials: Credentials | None = None,
    ) -> None:
        self.user, self.shared_transport, self.auto_reply_status, self.credentials = (
            user,
            shared_transport,
            auto_reply_status,
            credentials,
        )
        self.domain, self.address = domain, shared_transport.address
        self.from_address, self.contact = (
            f"<sip:{user}@{host}>" if user else f"<sip:{host}>" for host in (domain, shared_transport.address)
        )
        # requests and final responses, without retransmissions
        self.received_messages: list[ReceivedSipMessage] = []
        self.message_arrival_condition = threading.Condition()
        self.before_response_callback: PacketCallback = lambda request: None
        self.after_response_callback: PacketCallback = lambda request: None
        self.cseq_number = 0
        self.sdp = SAMPLE_AUDIO_SDP
        self.ack_by_transaction: dict[tuple[str, ...], str] = {}
        # transactions that were challenged
        self.challenged_transactions: set[tuple[str, ...]] = set()
        self.remote_target_by_call_id: dict[str, str] = {}  # current remote target by Call-ID
        shared_transport.party_by_user[user] = self

    def transaction_key(self, message: ReceivedSipMessage) -> tuple[str, ...]:
        """Return a message's transaction key. An ACK has the key of its INVITE."""
        cseq = message.get("CSeq").replace("ACK", "INVITE")
        return self.user, message.get("Call-ID"), cseq, message.tag("From")

    def on_message(self, message: ReceivedSipMessage) -> None:
        """Respond to a request, or record a response."""
        name = self.transaction_key(message)
        if message.status or message.method == "ACK":  # a provisional response also stops retransmission
            self.shared_transport.pending_retransmissions.pop(name, None)
        if 0 < message.status < 200 or self._challenge_if_needed(message, name):
            return
        is_new = self._record_message(message)
        if message.status:
            if name in self.ack_by_transaction:  # the ACK was lost
                self.shared_transport.send(self.ack_by_transaction[name])
            return
        if is_new:
            self.before_response_callback(message)
        if message.method == "ACK" or not self.auto_reply_status:
            return
        contact, body = self.contact, ""
        if message.method == "INVITE":
            self.remote_target_by_call_id[message.get("Call-ID")] = message.contact_uri
            body = self.sdp
        elif message.method == "REGISTER":
            contact = f"{message.get('Contact')};expires={message.get('Expires')}"
        text = wire.build_response(self, message, self.auto_reply_status, f"t{self.user}", body, contact)
        if body and is_new:
            self.shared_transport.send_reliably(name, text)
        else:
            self.shared_transport.send(text)
        if is_new:
            self.after_response_callback(message)

    def _challenge_if_needed(self, request: ReceivedSipMessage, transaction_key: tuple[str, ...]) -> bool:
        """Send a digest challenge for an unauthenticated request.

        Return True if the message has been dealt with: it was challenged, or is the ACK for a
        challenge.
        """
        if request.method == "ACK":
            return transaction_key in self.challenged_transactions
        if (
            request.status
            or not self.credentials
            or request.method == "OPTIONS"
            or _has_valid_credentials(self.credentials, request)
        ):
            return False
        self.challenged_transactions.add(transaction_key)
        status, field = "407 Who?", "Proxy-Authenticate"
        if request.method == "REGISTER":
            status, field = "401 Who?", "WWW-Authenticate"
        challenge = f'{field}: Digest realm="{REALM}", nonce="{len(self.challenged_transactions)}"\r\n'
        self.shared_transport.send(wire.build_response(self, request, status, "asking", extra_header_lines=challenge))
        return True

    def _record_message(self, message: ReceivedSipMessage) -> bool:
        """Record a message and return True unless it is a retransmission."""
        with self.message_arrival_condition:
            is_new = all(packet.data != message.data for packet in self.received_messages)
            if is_new:
                self.received_messages.append(message)
                self.message_arrival_condition.notify_all()
        return is_new

    def _wait_for_messages(
        self, find_messages: Callable[[], list[ReceivedSipMessage]], *args: str
    ) -> list[ReceivedSipMessage]:
        """Wait until `find_messages` returns some messages, and return them."""
        with self.message_arrival_condition:
            assert self.message_arrival_condition.wait_for(find_messages, self.message_wait_timeout_s), (
                self.user,
                *args,
                self.received_messages,
            )
            return find_messages()

    def send_request(self, method: str, dialog: Dialog | None = None, uri: str = "", extra: str = "") -> str:
        """Send a request with retransmissions and return its text, to pass to `wait_for_final_response`.

        The request is sent within `dialog` if that is given, and otherwise to `uri`. `extra` holds
        additional header lines, each ending in CRLF.
        """
        self.cseq_number += method != "ACK"  # an ACK has the CSeq of its INVITE
        branch = f"z9hG4bK-{self.cseq_number}{method}~{self.user}"
        via = f"SIP/2.0/{self.shared_transport.transport} {self.address};branch={branch};rport"
        extra = f"Contact: {self.contact}\r\n{extra}"
        if dialog is not None:
            dialog.target = self.remote_target_by_call_id.get(dialog.call_id, dialog.target)
            text = dialog.build_in_dialog_request(self, method, self.cseq_number, extra, via=via)
        else:
            to = self.from_address if method == "REGISTER" else f"<{uri}>"
            names = f"{self.from_address};tag=f{self.user}", to
            call = f"{self.user}-{self.cseq_number}-{self.address}", self.cseq_number
            body = self.sdp if method == "INVITE" else ""
            text = wire.build_request(self, method, uri, *call, *names, extra, body, via)
        name = self.transaction_key(ReceivedSipMessage(text.encode()))
        if method == "ACK":
            self.ack_by_transaction[name] = text
            self.shared_transport.send(text)
        else:
            self.shared_transport.send_reliably(name, text)
        return text

    def wait_for_final_response(self, request_text: str) -> ReceivedSipMessage:
        """Wait for the final response to a request and return it. `request_text` is the request, as
        returned by `send_request`.
        """
        cseq = ReceivedSipMessage(request_text.encode()).get("CSeq")
        return self._wait_for_messages(
            lambda: [packet for packet in self.received_messages if packet.status and packet.get("CSeq") == cseq],
            request_text,
        )[0]

    def received_requests(self, method: str, containing_text: str = "") -> list[ReceivedSipMessage]:
        """Return the received requests of a method that contain `containing_text`."""
        packets = [item for item in self.received_messages if not item.status and item.method == method]
        return [item for item in packets if containing_text in item.data.decode()]

    def expect(self, method: str, text: str = "", after: int = 0) -> ReceivedSipMessage:
        """Wait until more than `after` requests with this method and containing `text` have been
        received, and return the latest.
        """
        return self._wait_for_messages(lambda: self.received_requests(method, text)[after:], method, text)[-1]

    # -- whole calls ------------------------------------------------------------------------------

    def register(self) -> None:
        """Register with the server, retrying after 503 with Retry-After (RFC 3261 §20.33)."""
        uri = f"sip:{self.domain}"
        while (response := self.wait_for_final_response(self.send_request("REGISTER", uri=uri))).status == 503:
            time.sleep(float(response.get("Retry-After")))
        assert response.status == 200, (self.user, response)

    def call(self, uri: str) -> Dialog:
        """Call a URI, expect 200, send the ACK and return the dialog."""
        invite = self.send_request("INVITE", uri=uri)
        answer = self.wait_for_final_response(invite)
        assert answer.status == 200, (self.user, uri, answer)
        dialog = Dialog.for_caller(invite, answer)
        self.send_request("ACK", dialog)
        return dialog

    def wait_for_incoming_dialog(self) -> Dialog:
        """Return the dialog of the latest incoming call."""
        self.expect("INVITE")
        packets = [request for request in self.received_requests("INVITE") if not request.tag("To")]
        return Dialog.for_callee(packets[-1], f"t{self.user}")

    def establish_call_with_party(self, callee: AutoReplyUserAgent) -> tuple[Dialog, Dialog]:
        """Call a registered party and return the caller's and the callee's dialog."""
        call = self.call(f"sip:{callee.user}@{callee.domain}")
        callee.expect("ACK")
        return call, callee.wait_for_incoming_dialog()

    def refer(self, call: Dialog, transfer_target: str, extra: str = "", replaced_dialog: Dialog | None = None) -> None:
        """Send a REFER that transfers the remote party of `call`, and expect 202.

        `transfer_target` is `user@domain`, and `extra` holds additional header lines. For an
        attended transfer, `replaced_dialog` is the consultation call, which goes into Replaces.
        """
        if replaced_dialog is not None:
            tags = (item.partition("tag=")[2] for item in (replaced_dialog.to_header, replaced_dialog.from_header))
            transfer_target += "?Replaces={}%3Bto-tag%3D{}%3Bfrom-tag%3D{}".format(replaced_dialog.call_id, *tags)
        refer = self.send_request("REFER", call, extra=f"Refer-To: <sip:{transfer_target}>\r\n{extra}")
        assert self.wait_for_final_response(refer).status == 202

    def send_in_dialog(self, call: Dialog, method: str = "INFO") -> None:
        """Send an in-dialog request and expect 200."""
        response = self.wait_for_final_response(self.send_request(method, call))
        assert response.status == 200, (self.user, method, response)

    def wait_until_bridged(self, call: Dialog, remote_party: AutoReplyUserAgent) -> None:
        """Send INFO requests until one reaches `remote_party`, which shows that the server has
        finished bridging the two legs.
        """
        info_count = len(remote_party.received_requests("INFO"))

        def has_received_info() -> bool:
            self.send_in_dialog(call)
            return len(remote_party.received_requests("INFO")) > info_count

        assert wait_until(has_received_info, self.message_wait_timeout_s, 0.1), (
            self.user,
            remote_party.user,
            remote_party.received_messages,
        )

    def hang_up(self, call: Dialog, remote_party: AutoReplyUserAgent) -> None:
        """Send BYE and expect `remote_party` to receive it."""
        self.send_in_dialog(call, "BYE")
        remote_party.expect("BYE")
