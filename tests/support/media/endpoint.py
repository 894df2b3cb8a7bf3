"""A simulated phone that negotiates one kind of media, and rejects any other with 488."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from hashlib import sha256
from urllib.parse import quote

from loadtests.machine.ports import FIRST_PORT
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.sip.message import Message, parse
from proxy.sip.sdp import extract_sdp
from tests.support.calls.world import address
from tests.support.media.offer_answer import ANSWERS_TO, OfferAnswerChecker, Stream, browser_violations, streams_of

PROTOCOLS = {"rtp": "RTP/AVP", "srtp": "RTP/SAVP", "dtls": "UDP/TLS/RTP/SAVP", "webrtc": "UDP/TLS/RTP/SAVPF"}
FORMATS = {"audio": ("8", "PCMA/8000"), "video": ("96", "VP8/90000")}
AUDIO_CODECS = {"0": "PCMU/8000", "8": "PCMA/8000"}
SUITE = "AES_CM_128_HMAC_SHA1_80"
SDP_TYPE = "Content-Type: application/sdp"


class Session:
    """One call of an `Endpoint`."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint, self.sip = (
            endpoint,
            ScriptedPhone(f"{endpoint.name}{len(endpoint.calls)}x", endpoint.at, endpoint.user),
        )
        self.sip.contact = endpoint.contact or self.sip.contact
        self.port = 4000 + 10 * len(endpoint.calls)
        self.local = self.remote = self.dtls_role = ""
        self.version = self.ice_restarts = 0
        self.codecs = endpoint.codecs  # of its latest SDP
        self.is_holding = self.is_ended = False
        endpoint.calls.append(self)

    def request(self, method: str, body: str = "", headers: str = "") -> None:
        self.endpoint.send(self.sip.in_dialog(method, headers=SDP_TYPE if body else headers, body=body))

    def respond(self, status: int, method: str = "INVITE") -> None:
        offer, body = extract_sdp(self.sip.last(method)).decode(), ""
        if status in (183, 200) and (offer or method == "INVITE"):
            body = self.answer(offer) if offer else self.offer(repeats_direction=True)
        self.endpoint.send(self.sip.reply(status, method, headers=SDP_TYPE if body else "", body=body))

    def repeat_early_answer(self, tag: str = "") -> None:
        """Respond 200 with the SDP of the 183."""
        self.endpoint.send(self.sip.reply(200, "INVITE", SDP_TYPE, tag, body=self.local))

    def hold(self, is_holding: bool = True, method: str = "INVITE") -> None:
        self.is_holding = is_holding
        self.request(method, self.offer())

    def transfer(self, user: str, replaces: Session | None = None) -> None:
        uri = f"sip:{user}@example.com"
        if replaces is not None:
            to_tag, from_tag = (party.rpartition("=")[2] for party in (replaces.sip.remote, replaces.sip.local))
            uri += "?Replaces=" + quote(f"{replaces.sip.call_id};to-tag={to_tag};from-tag={from_tag}")
        self.request("REFER", headers=f"Refer-To: <{uri}>")

    def hang_up(self) -> None:
        self.is_ended = True
        self.request("BYE")

    def offer(self, repeats_direction: bool = False) -> str:
        """Build an offer. When asked for one, a held phone repeats its direction, as SIP.js does."""
        known, direction = streams_of(self.local), "sendonly" if self.is_holding else "sendrecv"
        if known and repeats_direction:
            direction = known[0].direction
        streams = [(item.kind, item.mid, item.port > 0) for item in known]
        streams = streams or [(kind, str(index), True) for index, kind in enumerate(self.endpoint.media)]
        return self._build([self._section(*stream, direction, "actpass", f"1 {SUITE}") for stream in streams])

    def answer(self, offer: str) -> str:
        self.remote, self.dtls_role = offer, self.dtls_role or "active"
        offered = [each for stream in streams_of(offer) if stream.kind == "audio" for each in stream.formats]
        self.codecs = [each for each in self.endpoint.codecs if each in offered] or self.endpoint.codecs
        return self._build([self._answer_stream(stream) for stream in streams_of(offer)])

    def on_answer(self, answer: str) -> None:
        self.remote, self.dtls_role = answer, "passive" if "a=setup:active" in answer else "active"

    def _answer_stream(self, stream: Stream) -> str:
        direction = next(item for item in ANSWERS_TO[stream.direction] if not self.is_holding or "recv" not in item)
        suite = next((name for name in stream.keys if name.endswith(f" {SUITE}")), "")
        is_accepted = stream.port > 0 and stream.kind in self.endpoint.media
        return self._section(stream.kind, stream.mid, is_accepted, direction, self.dtls_role, suite)

    def _section(self, kind: str, mid: str, is_accepted: bool, direction: str, setup: str, suite: str) -> str:
        profile, host = self.endpoint.profile, self.endpoint.host
        port, (number, codec) = (self.port + 2 * (kind == "video")) * is_accepted, FORMATS[kind]
        secret = sha256(self.sip.name.encode()).digest()
        formats = {each: AUDIO_CODECS[each] for each in self.codecs} if kind == "audio" else {number: codec}
        lines = [f"m={kind} {port} {PROTOCOLS[profile]} {' '.join(formats)}"]
        lines += [*(f"a=rtpmap:{each} {name}" for each, name in formats.items()), f"a={direction}"]
        if profile == "srtp" and port:
            lines.append(f"a=crypto:{suite} inline:{b64encode(secret[:30]).decode()}")
        if profile in ("dtls", "webrtc"):
            lines += [f"a=fingerprint:sha-256 {secret.hex(':').upper()}", f"a=setup:{setup}"]
        if profile == "webrtc":
            lines += [
                f"a=mid:{mid}",
                "a=rtcp-mux",
                f"a=ice-ufrag:{secret.hex()[:8]}{self.ice_restarts}",
                f"a=ice-pwd:{secret.hex()[8:32]}",
            ]
            lines += [
                f"a=candidate:1 1 udp 2113937151 {host} {port} typ host generation 0",
                f"a=ssrc:{port} cname:x",
            ] * is_accepted
        return "\r\n".join([*lines, ""])

    def _build(self, sections: list[str]) -> str:
        self.version += 1
        at = f"IN IP4 {self.endpoint.host}"
        self.local = f"v=0\r\no={self.sip.name} 1 {self.version} {at}\r\ns=-\r\nc={at}\r\nt=0 0\r\n"
        self.local = self.endpoint.edit_sdp(self.local + self.endpoint.session_lines + "".join(sections))
        return self.local


class Endpoint:
    """A phone of one `kind`: a media profile, optionally followed by `+video`."""

    def __init__(self, user: str, number: int, kind: str, network: Callable[[Endpoint, bytes], None]) -> None:
        self.user, self.name, self.host, self.network = (
            user,
            f"{user}-{number}-",
            f"127.{FIRST_PORT >> 8}.81.{number % 250 + 1}",  # its fixed ports must not collide with a parallel test's
            network,
        )
        self.profile, *video = kind.split("+")
        self.media = ["audio", *video]
        self.at = address(
            f"192.0.2.{number % 90 + 1}:5060" + (";transport=ws;flow=4" if self.profile == "webrtc" else "")
        )
        self.contact = ""  # if it does not name the address `at`
        self.calls: list[Session] = []
        self.checker = OfferAnswerChecker()
        self.codecs = ["8"]  # in the order of its preference, which it keeps in an answer
        self.session_lines = ""  # further session attributes of its SDP
        self.edit_sdp: Callable[[str], str] = str
        self.expects_guesses = False  # a new call with another profile is no violation
        self.call_status = self.reinvite_status = 200  # its responses
        self.update_status = 0  # 0 means the same as to a re-INVITE
        self.send(ScriptedPhone(self.name, self.at, user).register())

    @property
    def call(self) -> Session:
        """The latest call."""
        return self.calls[-1]

    def send(self, data: bytes) -> None:
        self.checker.observe(parse(data), is_sent=True)
        self.network(self, data)

    def dial(self, user: str, has_offer: bool = True) -> Session:
        call = Session(self)
        call.sip.call_id, options = call.sip.name, {"headers": SDP_TYPE, "body": call.offer()} if has_offer else {}
        self.send(call.sip.request("INVITE", f"sip:{user}@example.com", call_id=call.sip.call_id, **options))
        return call

    def receive(self, message: Message) -> None:
        self.checker.observe(message, is_sent=False)
        call = next((call for call in self.calls if call.sip.call_id == message.call_id.decode()), None) or Session(
            self
        )
        call.sip.call_id = message.call_id.decode()
        if any(earlier.data == message.data for earlier in call.sip.received):
            return
        call.sip.received.append(message)
        (self._on_request if message.is_request else self._on_response)(call, message, extract_sdp(message).decode())

    def _on_request(self, call: Session, request: Message, sdp: str) -> None:
        if request.method == "INVITE":
            call.respond(self._status_for(request, sdp))
        elif request.method == "UPDATE":
            call.respond(self.update_status or self.reinvite_status, "UPDATE")
        elif request.method != "ACK":
            call.is_ended |= request.method == "BYE" or (request.method == "CANCEL" and not request.to_tag)
            call.respond(200, request.method)
            if request.method == "CANCEL":
                call.respond(487)
        elif sdp:
            call.on_answer(sdp)

    def _status_for(self, invite: Message, sdp: str) -> int:
        problems = [item.protocol for item in streams_of(sdp) if item.port and item.protocol != PROTOCOLS[self.profile]]
        if self.profile == "webrtc":
            problems += browser_violations(sdp)
        if problems and self.expects_guesses and not invite.to_tag:
            return 488
        self.checker.violations += [f"{self.name} rejects {text}:\n{sdp}" for text in problems]
        if self.profile == "webrtc" and invite.named(b"Replaces"):
            return 403  # JsSIP replaces no early dialog
        return 488 if problems else self.reinvite_status if invite.to_tag else self.call_status

    def _on_response(self, call: Session, response: Message, sdp: str) -> None:
        invite, is_invite = call.sip.invite, response.cseq_method == "INVITE"
        has_offer = is_invite and not invite.body
        if sdp and not has_offer:
            call.on_answer(sdp)
        if is_invite and response.status == 200 and has_offer:
            if not invite.to_tag:
                call.sip.enter_dialog(response, caller=True)
            self.send(call.sip.in_dialog("ACK", cseq=str(response.cseq), headers=SDP_TYPE, body=call.answer(sdp)))
        elif is_invite and response.status >= 200:
            self.send(call.sip.ack(response))
