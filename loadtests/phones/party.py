"""The automatic user agent in a thread, for tests that wait for each step of a call."""

from __future__ import annotations

import re
import selectors
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN, wait_until
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import SAMPLE_AUDIO_SDP
from loadtests.phones.simple_agent import SimpleAgent, format_refer_to
from loadtests.phones.wire import RECEIVE_BUFFER_BYTES, ReceivedSipMessage
from loadtests.reliability.ledger.agent import Leg, Transaction
from loadtests.reliability.ledger.scheduler import Scheduler
from proxy.streams.framing import SipStreamFramer

MESSAGE_WAIT_TIMEOUT_S = 20.0
REALM = "carrier"
_TIMER_RESOLUTION_S = 0.05
PacketCallback = Callable[[ReceivedSipMessage], None]
SendFunction = Callable[[bytes], object]  # sends data back to a message's source
Result = TypeVar("Result")


class SharedUdpTransport:
    """A UDP socket, shared by several user agents, and the thread that reads it and runs their timers.

    A response is sent to the source of its request. A request is sent to the source of the last
    message received, initially to `server`.
    """

    transport = "udp"

    def __init__(self, server: tuple[str, int] = ("", 0), host: str = "127.0.0.1", port: int = 0) -> None:
        self.server, self.host, self.port = server, host, port or find_free_port()
        self.scheduler = Scheduler()
        self.condition = threading.Condition()  # guards the sockets, the timers and the user agents
        self.party_by_user: dict[str, AutoReplyUserAgent] = {}  # "" gets what is addressed to no other
        self._send_by_branch: dict[str, SendFunction] = {}
        self._send_to_last_source: SendFunction = lambda data: self._socket.sendto(data, server)
        self.start()

    def start(self) -> None:
        """Open the socket and start the thread."""
        self._selector, self._is_closed = selectors.DefaultSelector(), False
        self._open()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the thread and close the sockets."""
        self._is_closed = True
        self._thread.join()
        for key in (self._selector.get_map() or {}).values():
            key.fileobj.close()
        self._selector.close()

    def send(self, data: bytes) -> None:
        with suppress(OSError):
            self._send_by_branch.get(ReceivedSipMessage(data).branch, self._send_to_last_source)(data)

    def watch(self, sock: socket.socket, on_readable: Callable[[], object]) -> None:
        """Let the thread read a socket, which is closed with the transport."""
        sock.setblocking(False)
        self._selector.register(sock, selectors.EVENT_READ, on_readable)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Give the calling thread the use of the user agents, and run the timers that are due."""
        with self.condition:
            self.scheduler.now = time.monotonic()
            self.scheduler.run_until(self.scheduler.now)
            yield

    def _open(self) -> None:
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self._socket.bind((self.host, self.port))
        self.watch(self._socket, self._read_datagram)

    def _serve(self) -> None:
        while not self._is_closed:
            ready = self._selector.select(_TIMER_RESOLUTION_S)
            with self.locked():
                for key, _ in ready:
                    with suppress(OSError):
                        key.data()

    def _read_datagram(self) -> None:
        data, source = self._socket.recvfrom(65_535)
        self._dispatch(data, lambda reply: self._socket.sendto(reply, source))

    def _dispatch(self, data: bytes, send_back: SendFunction) -> None:
        """Deliver a request to the user in its Request-URI, and a response to the user in its branch."""
        self._send_to_last_source, message = send_back, ReceivedSipMessage(data)
        if message.status:
            user = message.branch.partition("-")[2]
        else:
            user = message.uri.removeprefix("sip:").partition("@")[0]
            self._send_by_branch[message.branch] = send_back
        if party := self.party_by_user.get(user) or self.party_by_user.get(""):
            party.on_message(message)
            self.condition.notify_all()


class SharedStreamTransport(SharedUdpTransport):
    """The TCP and TLS counterpart of `SharedUdpTransport`. It connects to `server`, or listens if there is none."""

    def __init__(self, host: str, tls_context: ssl.SSLContext | None = None, server: tuple[str, int] = ("", 0)) -> None:
        self.tls_context, self.transport = tls_context, "tls" if tls_context else "tcp"
        super().__init__(server, host)

    def _open(self) -> None:
        if self.server[0]:
            connection = socket.create_connection(self.server, MESSAGE_WAIT_TIMEOUT_S)
            self.port = connection.getsockname()[1]
            self._add_connection(connection)
        else:
            listener = socket.create_server((self.host, self.port))
            self.watch(listener, lambda: self._add_connection(listener.accept()[0]))

    def _add_connection(self, connection: socket.socket) -> None:
        if self.tls_context is not None:
            connection.settimeout(MESSAGE_WAIT_TIMEOUT_S)
            connection = self.tls_context.wrap_socket(connection, server_side=not self.server[0])
        if self.server[0]:
            self._send_to_last_source = connection.sendall
        self.watch(connection, partial(self._read_stream, connection, SipStreamFramer()))

    def _read_stream(self, connection: socket.socket, framer: SipStreamFramer) -> None:
        try:
            while data := connection.recv(65_535):
                for message in framer.feed(data):
                    self._dispatch(message, connection.sendall)
        except (BlockingIOError, ssl.SSLWantReadError):
            return
        except OSError:
            pass
        self._selector.unregister(connection)
        connection.close()


def _has_valid_credentials(credentials: Credentials, request: ReceivedSipMessage) -> bool:
    """Return True if a request has a valid digest response for the credentials."""
    authorization = request.get("Authorization") or request.get("Proxy-Authorization")
    params = dict(re.findall(r'(\w+)="([^"]*)"', authorization))
    credentials.challenge = params and params | {"realm": REALM}
    expected = credentials.authorization_header(request.method, params.get("uri", ""), "")
    names = ("username", "response")
    return bool(expected) and all(f'{name}="{params.get(name)}"' in expected for name in names)


class AutoReplyUserAgent(SimpleAgent):
    """A user agent that responds to new calls with `auto_reply_status`, and whose requests block.

    Without a user it acts as a carrier and accepts every number. A carrier with a status of 500 or
    more also rejects pings, and one with 0 never responds. With `required_credentials`, it
    challenges every request except OPTIONS. The callbacks `before_response_callback` and
    `after_response_callback` are called for each new request.
    """

    message_wait_timeout_s = MESSAGE_WAIT_TIMEOUT_S
    sdp = SAMPLE_AUDIO_SDP

    def __init__(
        self,
        user: str,
        shared_transport: SharedUdpTransport,
        domain: str = DOMAIN,
        auto_reply_status: int = 200,
        required_credentials: Credentials | None = None,
    ) -> None:
        hostport = f"{shared_transport.host}:{shared_transport.port}"
        super().__init__(user, hostport, shared_transport.scheduler, shared_transport.send, domain)
        self.shared_transport, self.transport = shared_transport, shared_transport.transport
        self.auto_reply_status, self.required_credentials = auto_reply_status, required_credentials
        self.before_response_callback: PacketCallback = lambda request: None
        self.after_response_callback: PacketCallback = lambda request: None
        self.on_incoming_call = self._respond_to_call
        self._incoming_calls: list[Leg] = []
        self._requests: list[ReceivedSipMessage] = []  # without retransmissions and challenged requests
        self._seen: set[bytes] = set()
        shared_transport.party_by_user[user] = self

    def on_message(self, message: ReceivedSipMessage) -> None:
        is_new_request = not (message.status or message.data in self._seen or self._is_challenged(message))
        if is_new_request:
            self._seen.add(message.data)
            self._requests.append(message)
            self.before_response_callback(message)
        if self.auto_reply_status:
            super().on_message(message)
        if is_new_request:
            self.after_response_callback(message)

    def _is_challenged(self, request: ReceivedSipMessage) -> bool:
        """Return True if a request lacks the required credentials, or is the ACK for a challenge."""
        if self.required_credentials is None or request.method == "OPTIONS":
            return False
        if request.method == "ACK":
            invite = self._server_transactions.get((request.branch, "INVITE"))
            return invite is not None and invite.status == 407
        return not _has_valid_credentials(self.required_credentials, request)

    def _on_request(self, transaction: Transaction) -> None:
        method = transaction.request.method
        if self._is_challenged(transaction.request):
            status, name = (401, "WWW") if method == "REGISTER" else (407, "Proxy")
            nonce = len(self._server_transactions)
            self._respond(transaction, status, f'{name}-Authenticate: Digest realm="{REALM}", nonce="{nonce}"\r\n')
        elif method == "OPTIONS" and self.auto_reply_status >= 500:
            self._respond(transaction, self.auto_reply_status)
        elif method == "REGISTER":
            self._respond(transaction, 200)
        else:
            super()._on_request(transaction)

    def _respond_to_call(self, leg: Leg, _: ReceivedSipMessage) -> None:
        self._incoming_calls.append(leg)
        if self.auto_reply_status == 180:
            self.send_180_ringing(leg)
        else:
            self.send_final_response(leg, self.auto_reply_status)

    def _response_contact(self, request: ReceivedSipMessage) -> str:
        if request.method == "REGISTER":
            return f"{request.get('Contact')};expires={request.get('Expires')}"
        return super()._response_contact(request)

    def _wait_for(self, find: Callable[[], list[Result]], *description: str) -> list[Result]:
        """Wait until `find` returns some items, and return them."""
        with (condition := self.shared_transport.condition):
            found = condition.wait_for(find, self.message_wait_timeout_s)
            assert found, (self.user, *description, self._requests)
            return found

    def begin_request(self, leg: Leg, method: str, headers: str = "") -> Callable[[], ReceivedSipMessage]:
        """Send a request, and return a function that waits for its final response and returns it."""
        responses: list[ReceivedSipMessage | None] = []
        with self.shared_transport.locked():
            self.start_request(leg, method, lambda _, response: responses.append(response), headers)
        return lambda: self._wait_for(lambda: [x for x in responses if x and x.status >= 200], "response to", method)[0]

    def request(self, leg: Leg, method: str, headers: str = "") -> ReceivedSipMessage:
        """Send a request and return its final response. `headers` holds header lines ending in CRLF."""
        return self.begin_request(leg, method, headers)()

    def received_requests(self, method: str, containing_text: str = "") -> list[ReceivedSipMessage]:
        """Return the received requests of a method that contain `containing_text`."""
        return [each for each in self._requests if each.method == method and containing_text in each.data.decode()]

    def expect(self, method: str, text: str = "", after: int = 0) -> ReceivedSipMessage:
        """Wait until more than `after` requests with this method and containing `text` have been
        received, and return the latest.
        """
        return self._wait_for(lambda: self.received_requests(method, text)[after:], method, text)[-1]

    # -- whole calls ------------------------------------------------------------------------------

    def register(self) -> None:
        """Register with the server, retrying after 503 with Retry-After (RFC 3261 §20.33)."""
        while (response := self.request(self.new_registration(), "REGISTER")).status == 503:
            time.sleep(float(response.get("Retry-After")))
        assert response.status == 200, (self.user, response)

    def call(self, uri: str) -> Leg:
        """Call a URI, expect 200 and return the dialog."""
        answer = self.request(leg := self.new_leg(uri), "INVITE")
        assert answer.status == 200, (self.user, uri, answer)
        return leg

    def wait_for_incoming_dialog(self) -> Leg:
        """Return the dialog of the latest incoming call."""
        return self._wait_for(lambda: self._incoming_calls, "incoming call")[-1]

    def establish_call_with_party(self, callee: AutoReplyUserAgent) -> tuple[Leg, Leg]:
        """Call a registered party and return the caller's and the callee's dialog."""
        call = self.call(callee.aor)
        callee.expect("ACK")
        return call, callee.wait_for_incoming_dialog()

    def refer(self, call: Leg, transfer_target: str, extra: str = "", replaced_dialog: Leg | None = None) -> None:
        """Send a REFER that transfers the remote party of `call`, and expect 202.

        `transfer_target` is `user@domain`, and `extra` holds additional header lines. For an
        attended transfer, `replaced_dialog` is the consultation call, which goes into Replaces.
        """
        response = self.request(call, "REFER", format_refer_to(f"sip:{transfer_target}", replaced_dialog) + extra)
        assert response.status == 202, (self.user, response)

    def send_in_dialog(self, call: Leg, method: str = "INFO") -> None:
        """Send an in-dialog request and expect 200."""
        response = self.request(call, method)
        assert response.status == 200, (self.user, method, response)

    def wait_until_bridged(self, call: Leg, remote_party: AutoReplyUserAgent) -> None:
        """Send INFO requests until one reaches `remote_party`, which shows that the server has
        finished bridging the two legs.
        """
        info_count = len(remote_party.received_requests("INFO"))

        def has_received_info() -> bool:
            self.send_in_dialog(call)
            return len(remote_party.received_requests("INFO")) > info_count

        is_bridged = wait_until(has_received_info, self.message_wait_timeout_s, 0.1)
        assert is_bridged, (self.user, remote_party.user, remote_party._requests)

    def end_call(self, call: Leg, remote_party: AutoReplyUserAgent) -> None:
        """Send BYE and expect `remote_party` to receive it."""
        self.send_in_dialog(call, "BYE")
        remote_party.expect("BYE")
