"""An RFC 3261 user agent without I/O, which records what happens to each of its call legs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final

from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import SAMPLE_AUDIO_SDP, T1, T2, TRANSACTION_TIMEOUT_S, ReceivedSipMessage
from loadtests.reliability.ledger.audio import AudioStream, AudioStreams
from loadtests.reliability.ledger.habits import STREAM_CLASS_BY_HABIT, Habit
from loadtests.reliability.ledger.scheduler import Scheduler

DOMAIN: Final = "example.com"
PASSWORD: Final = "ledger"
TIMEOUT_PSEUDO_STATUS: Final = 1  # pseudo status: no final response arrived
_MAX_DIGEST_CHALLENGES: Final = 3
_GLARE_DELAY_S: Final = 2.1
_CHALLENGE_HEADER: Final = 'Proxy-Authenticate: Digest realm="carrier", nonce="4e6f6e6365", qop="auth"\r\n'

Address = tuple[str, int]
ResponseHandler = Callable[[int, ReceivedSipMessage | None], object]


@dataclass(eq=False)
class Leg:
    """One user agent's side of an INVITE dialog. A time is 0 until the event has happened."""

    agent: UserAgent
    call_id: str
    from_header: str  # the From header of this side's requests
    to_header: str
    remote_target: str
    started_at: float = 0.0
    route_set: list[str] = field(default_factory=list)
    local_cseq: int = 0
    remote_cseq: int = 0
    invite_final_status: int = 0  # of the initial INVITE
    final_response_at: float = 0.0
    first_acked_at: float = 0.0
    received_ack_count: int = 0  # without retransmissions
    last_acked_at: float = 0.0  # later than `first_acked_at` if the 2xx was retransmitted
    ended_at: float = 0.0
    end_cause: str = ""  # "own BYE", "BYE", "CANCEL", "rejection" or "no ACK"
    bye_status: int = 0  # the response to its own BYE
    bye_completed_at: float = 0.0
    received_reinvite_count: int = 0
    received_offer_count: int = 0  # in re-INVITEs and UPDATEs, whatever their result
    habit: Habit = Habit.NONE
    is_reinviting: bool = False
    invite: Transaction | None = None
    invite_branches: dict[int, str] = field(default_factory=dict)  # of the initial INVITEs, by CSeq number
    audio: AudioStream | None = None
    on_event: Callable[[str], object] = lambda _: None

    @property
    def is_up(self) -> bool:
        """True from the 2xx until the dialog ends."""
        return self.invite_final_status == 200 and not self.ended_at

    @property
    def local_tag(self) -> str:
        return self.from_header.rpartition("=")[2]

    @property
    def called_number(self) -> str:
        """The user in the Request-URI of the initial INVITE."""
        return "" if self.invite is None else self.invite.request.uri.partition(":")[2].partition("@")[0]

    @property
    def sdp(self) -> str:
        """This side's offer or answer."""
        return self.agent.sdp if self.audio is None else self.audio.sdp

    def establish_dialog(self, response: ReceivedSipMessage) -> None:
        """Store the remote tag, route set and target of the response that creates the dialog (RFC 3261 §12.1.2)."""
        self.to_header, self.route_set = response.get("to"), response.route[::-1]
        self.remote_target = response.contact_uri or self.remote_target

    def refresh_target(self, message: ReceivedSipMessage) -> None:
        """Store the Contact of a re-INVITE or of its 2xx (RFC 3261 §12.2)."""
        self.remote_target = message.contact_uri or self.remote_target

    def apply_sdp(self, message: ReceivedSipMessage) -> None:
        """Send the leg's RTP to the address in a message's SDP, if it has one."""
        if self.audio is not None:
            self.audio.on_sdp(message.body)

    def end(self, cause: str) -> None:
        """Record the end of the leg, unless it has already ended."""
        if not self.ended_at:
            self.ended_at, self.end_cause = self.agent.scheduler.now, cause
            self.on_event("ended")


@dataclass(eq=False)
class Transaction:
    """A client or server transaction, with the message that it retransmits."""

    request: ReceivedSipMessage
    leg: Leg | None = None
    retransmission_bytes: bytes = b""
    status: int = 0  # of the latest response
    is_retransmitting: bool = False
    on_response: ResponseHandler = lambda *_: None
    ack_by_to_tag: dict[str, bytes] = field(default_factory=dict)  # by the response's To tag


class UserAgent:
    """A simulated SIP user agent (a phone, a carrier or a voicemail server) that sends all its
    requests to one proxy.
    """

    # Without REFER, the server carries out transfers itself.
    allow_header = "Allow: INVITE, ACK, CANCEL, BYE, OPTIONS, NOTIFY, UPDATE\r\n"
    sdp = SAMPLE_AUDIO_SDP  # of the legs without RTP
    sdp_message_headers = ""  # more headers for each message with SDP
    leg_class = Leg

    def __init__(
        self, role: str, user: str, address: Address, scheduler: Scheduler, send: Callable[[UserAgent, bytes], object]
    ) -> None:
        self.role, self.user, self.address, self.scheduler = role, user, address, scheduler
        self.domain = DOMAIN  # of a phone
        self.requires_auth_for_calls = False
        self.is_offline = False
        self.transport = "udp"
        self.timer_retransmissions = 0
        self.audio_streams: AudioStreams | None = None  # without it, calls have no RTP
        self.on_incoming_call: Callable[[Leg, ReceivedSipMessage], object] = lambda leg, _: self.send_final_response(
            leg, 404
        )
        self._send_callback = send
        self._hostport = "{}:{}".format(*address)
        self._contact = f"Contact: <sip:{user}@{self._hostport}>\r\n"
        self._unique_id_counter = count(1)
        self._client_transactions: dict[tuple[str, str], Transaction] = {}  # by branch and method
        self._server_transactions: dict[tuple[str, str], Transaction] = {}
        self._legs: dict[tuple[str, str], Leg] = {}  # by Call-ID and local tag
        # by Call-ID, From tag and CSeq number, to match ACKs and merged requests
        self._invite_transactions: dict[tuple[str, str, str], Transaction] = {}

    def use_transport(self, transport: str) -> None:
        """Name a transport in Via and Contact."""
        if transport != self.transport:
            self.transport, self._contact = transport, self._contact.replace(">", f";transport={transport}>")

    def _open_audio(self, leg: Leg) -> None:
        if self.audio_streams is not None:
            kind = STREAM_CLASS_BY_HABIT.get(leg.habit, AudioStream)
            leg.audio = self.audio_streams.open(self.address[0], lambda: leg.is_up, lambda: leg.ended_at > 0, kind)

    def receive(self, data: bytes) -> None:
        """Process one datagram."""
        if not self.is_offline:
            self.on_message(ReceivedSipMessage(data))

    def on_message(self, message: ReceivedSipMessage) -> None:
        """Pass a message to its transaction, or start a server transaction."""
        if message.status:
            self._on_response(message)
        elif message.method == "ACK":
            self._on_ack(message)
        elif existing := self._server_transactions.get((message.branch, message.method)):
            self._transmit(existing.retransmission_bytes)
        else:
            server = self._server_transactions[message.branch, message.method] = Transaction(message)
            self._on_request(server)

    # -- Requests that this agent sends ------------------------------------------------------------

    def register(self, on_response: ResponseHandler, expires_s: int = 3_600) -> None:
        """Register this agent's contact, and pass the result to `on_response`."""
        leg = self._new_leg(f"<sip:{self.user}@{self.domain}>", f"sip:{self.domain}")
        self.send_request(leg, "REGISTER", on_response, f"Expires: {expires_s}\r\n")

    def dial(self, number: str, host: str, headers: str = "", habit: Habit = Habit.NONE) -> Leg:
        """Send an INVITE and return the caller's leg."""
        leg = self._new_leg(f"<sip:{number}@{host}>", f"sip:{number}@{host}")
        leg.habit = habit
        return self._send_invite(leg, headers)

    def replay(self, earlier: Leg, number: str, host: str) -> Leg:
        """Call with the Call-ID, From tag, branches and CSeq numbers of an earlier call, as a dishonest caller may."""
        leg = self._new_leg(f"<sip:{number}@{host}>", f"sip:{number}@{host}")
        leg.call_id, leg.from_header = earlier.call_id, earlier.from_header
        leg.invite_branches = earlier.invite_branches
        return self._send_invite(leg, "")

    def forget_invites(self, call_id: str) -> None:
        """Drop the completed server transactions of a call's INVITEs, as happens 64*T1 after their responses."""
        for key, transaction in [*self._server_transactions.items()]:
            if transaction.status < 200 or transaction.is_retransmitting:
                continue
            if (transaction.request.method, transaction.request.get("call-id")) == ("INVITE", call_id):
                del self._server_transactions[key]
                self._invite_transactions.pop(_invite_key(transaction.request), None)

    def _send_invite(self, leg: Leg, headers: str) -> Leg:
        self._legs[leg.call_id, leg.local_tag] = leg
        self._open_audio(leg)
        self.send_request(leg, "INVITE", partial(self._on_invite_response, leg), headers)
        return leg

    def cancel(self, leg: Leg, on_response: ResponseHandler = lambda *_: None) -> None:
        """Cancel a call that has had a provisional response."""
        assert leg.invite is not None
        request = ReceivedSipMessage(_build_cancel_or_failure_ack("CANCEL", leg.invite.request))
        self._start_client_transaction(Transaction(request, on_response=on_response))

    def hang_up(self, leg: Leg) -> None:
        """Send a BYE if the leg is up."""
        if leg.is_up:
            self._send_bye(leg, "own BYE")

    def _send_bye(self, leg: Leg, cause: str) -> None:
        def on_response(status: int, _: ReceivedSipMessage | None) -> None:
            if status >= 200 or status == TIMEOUT_PSEUDO_STATUS:
                leg.bye_status, leg.bye_completed_at = status, self.scheduler.now

        self.send_request(leg, "BYE", on_response)
        leg.end(cause)

    def reinvite(self, leg: Leg, on_final: Callable[[int], object], glare_retries: int = 3) -> None:
        """Send a re-INVITE, and pass its final status to `on_final`.

        In a call with RTP, it may cross the one that moves the media, and is then repeated (RFC 3261 §14.1).
        """

        def on_response(status: int, _: ReceivedSipMessage | None) -> None:
            if status >= 200 or status == TIMEOUT_PSEUDO_STATUS:
                leg.is_reinviting = False
                if status == 491 and leg.audio is not None and glare_retries:
                    self.scheduler.call_later(_GLARE_DELAY_S, self.reinvite, leg, on_final, glare_retries - 1)
                else:
                    on_final(status)

        leg.is_reinviting = True
        self.send_request(leg, "INVITE", on_response)

    def send_request(
        self,
        leg: Leg,
        method: str,
        on_response: ResponseHandler,
        headers: str = "",
        authorization: str = "",
        challenge_count: int = 0,
    ) -> None:
        """Send a request, repeat it with credentials if challenged, and pass the result to `on_response`.

        `authorization` and `challenge_count` are set only for such a repetition. They are its
        credentials header and the number of challenges so far.
        """

        def on_any_response(status: int, response: ReceivedSipMessage | None) -> None:
            if response and (credentials := self._accept_challenge(response, challenge_count)):
                auth_header = credentials.authorization_header(method, leg.remote_target, self._new_unique_id())
                self.send_request(leg, method, on_response, headers, auth_header, challenge_count + 1)
            else:
                on_response(status, response)

        leg.local_cseq += 1
        data = self._build_request(leg, method, leg.local_cseq, headers + authorization)
        client = Transaction(ReceivedSipMessage(data), leg, on_response=on_any_response)
        if method == "INVITE" and not leg.invite_final_status:
            leg.invite = client
        self._start_client_transaction(client)

    def _accept_challenge(self, response: ReceivedSipMessage, challenge_count: int) -> Credentials | None:
        """Return the credentials for repeating a challenged request, or None if it is not to be repeated."""
        credentials = Credentials(self.user, PASSWORD)
        is_accepted = challenge_count < _MAX_DIGEST_CHALLENGES and credentials.store_challenge(response)
        return credentials if is_accepted else None

    def _new_unique_id(self) -> str:
        return f"{self.user.lstrip('+')}-{next(self._unique_id_counter)}"

    def _new_leg(self, remote: str, target: str) -> Leg:
        host = self.domain if self.role == "phone" else self.address[0]
        local = f"<sip:{self.user}@{host}>;tag={self._new_unique_id()}"
        return Leg(self, f"id-{self._new_unique_id()}", local, remote, target, self.scheduler.now)

    def _build_request(self, leg: Leg, method: str, cseq: int, headers: str = "") -> bytes:
        route = "".join(f"Route: {item}\r\n" for item in leg.route_set)
        contact = "" if method in ("ACK", "BYE") else self._contact
        body = self._build_body(leg.sdp if method == "INVITE" else "")
        branch = self._new_unique_id()
        if method == "INVITE" and not leg.invite_final_status:
            branch = leg.invite_branches.setdefault(cseq, branch)
        return (
            f"{method} {leg.remote_target} SIP/2.0\r\n"
            f"Via: SIP/2.0/{self.transport.upper()} {self._hostport};branch=z9hG4bK{branch};rport\r\n"
            f"Max-Forwards: 70\r\n{route}From: {leg.from_header}\r\nTo: {leg.to_header}\r\n"
            f"Call-ID: {leg.call_id}\r\nCSeq: {cseq} {method}\r\n"
            f"{contact}{headers}{body}"
        ).encode()

    def _build_body(self, sdp: str) -> str:
        return _build_final_headers_and_body(sdp, self.allow_header + self.sdp_message_headers)

    def _start_client_transaction(self, transaction: Transaction) -> None:
        request = transaction.request
        self._client_transactions[request.branch, request.method] = transaction
        max_interval_s = TRANSACTION_TIMEOUT_S if request.method == "INVITE" else T2
        self._send_reliably(
            transaction, request.data, max_interval_s, transaction.on_response, TIMEOUT_PSEUDO_STATUS, None
        )

    def _send_reliably(
        self,
        transaction: Transaction,
        data: bytes,
        max_interval_s: float,
        on_timeout: Callable[..., object],
        *arguments: object,
    ) -> None:
        """Send a message, and retransmit it until the transaction stops retransmitting or times out (RFC 3261 §17)."""
        deadline = self.scheduler.now + TRANSACTION_TIMEOUT_S

        def transmit(interval_s: float) -> None:
            if not transaction.is_retransmitting:
                return
            if self.scheduler.now >= deadline:
                transaction.is_retransmitting = False
                on_timeout(*arguments)
                return
            if interval_s == T1 or self.transport == "udp" or transaction.status == 200:
                self.timer_retransmissions += interval_s > T1
                self._transmit(data)
            next_at = min(self.scheduler.now + interval_s, deadline)
            self.scheduler.call_at(next_at, transmit, min(2 * interval_s, max_interval_s))

        transaction.retransmission_bytes, transaction.is_retransmitting = data, True
        transmit(T1)

    def _transmit(self, data: bytes) -> None:
        if data and not self.is_offline:
            self._send_callback(self, data)

    def _on_response(self, response: ReceivedSipMessage) -> None:
        client = self._client_transactions.get((response.branch, response.method))
        if client is None:
            return
        status, is_invite = response.status, response.method == "INVITE"
        if is_invite or status >= 200:
            client.is_retransmitting = False
        if is_invite and status >= 200:
            self._acknowledge(client, response)
        if client.status < 200:
            client.status = status
            client.on_response(status, response)

    def _acknowledge(self, transaction: Transaction, response: ReceivedSipMessage) -> None:
        """Send the ACK, and a BYE for a 2xx that is no longer wanted (RFC 3261 §13.2.2.4)."""
        leg, tag = transaction.leg, response.tag("to")
        assert leg is not None
        if response.status >= 300:
            self._transmit(_build_cancel_or_failure_ack("ACK", transaction.request, response.get("to")))
            return
        if tag in transaction.ack_by_to_tag:
            self._transmit(transaction.ack_by_to_tag[tag])
            return
        is_unwanted = False
        if transaction.request.tag("to"):
            leg.refresh_target(response)
        else:
            if is_unwanted := bool(leg.invite_final_status):
                leg = Leg(self, leg.call_id, leg.from_header, "", "", leg.started_at, invite_final_status=200)
                leg.local_cseq = int(_cseq(response))
            leg.establish_dialog(response)
        leg.apply_sdp(response)
        transaction.ack_by_to_tag[tag] = self._build_request(leg, "ACK", int(_cseq(response)))
        self._transmit(transaction.ack_by_to_tag[tag])
        if is_unwanted:
            self.hang_up(leg)

    def _on_invite_response(self, leg: Leg, status: int, _: ReceivedSipMessage | None) -> None:
        if 100 <= status < 200:
            leg.on_event("ringing" if status > 100 else "trying")
        elif not leg.invite_final_status:
            leg.invite_final_status, leg.final_response_at = status, self.scheduler.now
            if status == 200:
                leg.first_acked_at = leg.final_response_at
                leg.on_event("answered")
            else:
                leg.end("rejection")

    # -- Requests that this agent receives ---------------------------------------------------------

    def send_180_ringing(self, leg: Leg) -> None:
        """Send 180 for an incoming call that has no final response yet."""
        if leg.invite is not None and not leg.invite_final_status:
            self._respond(leg.invite, 180)

    def send_final_response(self, leg: Leg, status: int, headers: str = "") -> None:
        """Answer or reject an incoming call that has no final response yet."""
        if leg.invite is not None and not leg.invite_final_status:
            leg.invite_final_status, leg.final_response_at = status, self.scheduler.now
            self._respond(leg.invite, status, headers)
            if status != 200:
                leg.end("CANCEL" if status == 487 else "rejection")

    def _on_request(self, transaction: Transaction) -> None:
        request = transaction.request
        if request.method == "CANCEL":
            invite = self._server_transactions.get((request.branch, "INVITE"))
            self._respond(transaction, 481 if invite is None else 200)
            if invite is not None and invite.leg is not None:
                self.send_final_response(invite.leg, 487)
        elif request.tag("to"):
            self._on_in_dialog_request(transaction)
        elif request.method == "INVITE":
            self._on_invite(transaction)
        else:  # a gateway's health check or registration
            register_headers = f"Contact: {request.get('contact')}\r\nExpires: 600\r\n"
            self._respond(transaction, 200, register_headers * (request.method == "REGISTER"))

    def _on_invite(self, transaction: Transaction) -> None:
        request = transaction.request
        original = self._invite_transactions.setdefault(_invite_key(request), transaction)
        if original is not transaction and original.status < 300:
            self._respond(transaction, 482)  # a merged request (RFC 3261 §8.2.2.2)
            return
        self._invite_transactions[_invite_key(request)] = transaction
        if self.requires_auth_for_calls and not request.get("proxy-authorization"):
            self._respond(transaction, 407, _CHALLENGE_HEADER)
            return
        tag = self._new_unique_id()
        local, remote = f"{request.get('to')};tag={tag}", request.get("from")
        leg = self.leg_class(self, request.get("call-id"), local, remote, request.contact_uri, self.scheduler.now)
        leg.route_set, leg.remote_cseq, leg.invite = request.route, int(_cseq(request)), transaction
        transaction.leg = self._legs[leg.call_id, tag] = leg
        self._open_audio(leg)
        leg.apply_sdp(request)
        self._respond(transaction, 100)
        self.on_incoming_call(leg, request)

    def _on_in_dialog_request(self, transaction: Transaction) -> None:
        request, cseq = transaction.request, int(_cseq(transaction.request))
        leg = self._legs.get((request.get("call-id"), request.tag("to")))
        if leg is None or (leg.ended_at and (leg.bye_completed_at or leg.end_cause != "own BYE")):
            self._respond(transaction, 481)
        elif cseq < leg.remote_cseq:  # RFC 3261 §12.2.2
            self._respond(transaction, 500)
        elif request.method == "INVITE" and leg.is_reinviting:
            self._respond(transaction, 491)
        elif not _has_offer(request) or self._admit_offer(transaction, leg):
            leg.remote_cseq, transaction.leg = cseq, leg
            if request.method == "INVITE":
                self._invite_transactions[_invite_key(request)] = transaction
                leg.refresh_target(request)
                leg.received_reinvite_count += 1
            if _has_offer(request):
                leg.apply_sdp(request)
            self._respond(transaction, 200)
            if request.method == "BYE":
                leg.end("BYE")
            elif request.method == "NOTIFY" and request.body.startswith("SIP/2.0 200"):
                leg.on_event("transferred")

    def _admit_offer(self, transaction: Transaction, leg: Leg) -> bool:
        """Return False if the leg's habit has disposed of a re-INVITE or an UPDATE."""
        request, leg.received_offer_count = transaction.request, leg.received_offer_count + 1
        if leg.habit is Habit.CHALLENGES and not request.get("proxy-authorization"):
            self._respond(transaction, 407, _CHALLENGE_HEADER)
        elif leg.habit is Habit.REJECTS or (leg.habit is Habit.UPDATE_ONLY and request.method == "INVITE"):
            self._respond(transaction, 488)
        else:
            return leg.habit is not Habit.IGNORES
        return False

    def _on_ack(self, ack: ReceivedSipMessage) -> None:
        server = self._server_transactions.get((ack.branch, "INVITE")) or self._invite_transactions.get(
            _invite_key(ack)
        )
        if server is None or server.status < 200:
            return
        leg = server.leg
        if leg is not None and server.is_retransmitting:
            leg.apply_sdp(ack)
            leg.received_ack_count += 1
        server.is_retransmitting = False
        if leg is not None and leg.invite is server:
            leg.last_acked_at = self.scheduler.now
        if leg is not None and leg.is_up and not leg.first_acked_at:
            leg.first_acked_at = self.scheduler.now
            leg.on_event("acked")

    def _respond(self, transaction: Transaction, status: int, headers: str = "") -> None:
        request, leg = transaction.request, transaction.leg
        is_invite = request.method == "INVITE"
        sdp = leg.sdp if leg and (is_invite or _has_offer(request)) and status in (183, 200) else ""
        data = self._build_response(transaction, status, headers, sdp)
        transaction.status, transaction.retransmission_bytes = status, data
        if is_invite and status >= 200:
            self._send_reliably(transaction, data, T2, self._on_missing_ack, transaction)
        else:
            self._transmit(data)

    def _build_response(self, transaction: Transaction, status: int, headers: str, sdp: str) -> bytes:
        request, leg = transaction.request, transaction.leg
        to = request.get("to")
        if status > 100 and not request.tag("to"):
            to = f"{to};tag={self._new_unique_id()}" if leg is None else leg.from_header
        copied = ("via", "record-route", "from", "call-id", "cseq")
        lines = "".join(f"{name}: {value}\r\n" for name, value in request.headers if name in copied)
        contact = self._contact if request.method == "INVITE" and 100 < status < 300 else ""
        body = self._build_body(sdp)
        return f"SIP/2.0 {status} Status\r\n{lines}To: {to}\r\n{contact}{headers}{body}".encode()

    def _on_missing_ack(self, transaction: Transaction) -> None:
        """End a dialog whose 2xx was never acknowledged (RFC 3261 §13.3.1.4)."""
        if transaction.status == 200 and transaction.leg is not None and transaction.leg.is_up:
            self._send_bye(transaction.leg, "no ACK")


def describe_message(agent: UserAgent, verb: str, data: bytes) -> str:
    """Return one trace line about a message, such as "north gets 200 (1 BYE)". It consists of the
    agent's name, `verb`, the status or method, and the CSeq.
    """
    message, name = ReceivedSipMessage(data), agent.user if agent.role == "phone" else agent.role
    summary = message.start_line.removeprefix("SIP/2.0 ") if message.status else message.method
    return f"{name} {verb} {summary.removesuffix(' Status')} ({message.get('cseq')})"


def _cseq(message: ReceivedSipMessage) -> str:
    return message.get("cseq").partition(" ")[0]


def _has_offer(request: ReceivedSipMessage) -> bool:
    return request.method in ("INVITE", "UPDATE") and bool(request.body)


def _invite_key(request: ReceivedSipMessage) -> tuple[str, str, str]:
    return request.get("call-id"), request.tag("from"), _cseq(request)


def _build_final_headers_and_body(sdp: str = "", allow_header: str = "") -> str:
    headers = f"{allow_header}Content-Type: application/sdp\r\n" if sdp else ""
    return f"{headers}Content-Length: {len(sdp)}\r\n\r\n{sdp}"


def _build_cancel_or_failure_ack(method: str, invite: ReceivedSipMessage, to: str = "") -> bytes:
    """Build the CANCEL for an INVITE, or the ACK for its failure response. For an ACK, `to` is the
    response's To header, with its tag.
    """
    route = "".join(f"Route: {item}\r\n" for item in invite.header_values("route"))
    return (
        f"{method} {invite.uri} SIP/2.0\r\nVia: {invite.get('via')}\r\nMax-Forwards: 70\r\n{route}"
        f"From: {invite.get('from')}\r\nTo: {to or invite.get('to')}\r\n"
        f"Call-ID: {invite.get('call-id')}\r\nCSeq: {_cseq(invite)} {method}\r\n"
        f"{_build_final_headers_and_body()}"
    ).encode()
