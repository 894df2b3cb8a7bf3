"""The demo's user agent, which plays the phones and the carrier. It shares no code with the server that it observes."""

from __future__ import annotations

import asyncio
import email
import re
import secrets
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, cast

from sipherd.demo.audio import AudioStream

_T1_S: Final = 0.5
_MAX_TRANSMISSIONS: Final = 10
_COMPACT_NAMES: Final = {"Via": "v", "From": "f", "To": "t", "Call-ID": "i", "Contact": "m"}


class SipMessage:
    """A received request or response. The `status` of a request is 0."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        start_line, _, rest = data.decode(errors="replace").partition("\r\n")
        head, _, self.body = rest.partition("\r\n\r\n")
        self._headers = email.message_from_string(head)
        self.status = int(match[1]) if (match := re.match(r"SIP/2.0 (\d+)", start_line)) else 0
        self.method = self["CSeq"].rpartition(" ")[2]

    def __getitem__(self, name: str) -> str:
        names = name.lower(), _COMPACT_NAMES.get(name)
        return ", ".join(str(value) for key, value in self._headers.items() if key.lower() in names)


@dataclass
class PhoneDialog:
    """One party's state of a dialog, or of a request outside any dialog."""

    local: str
    remote: str
    target: str
    call_id: str = field(default_factory=lambda: secrets.token_hex(8))
    routes: list[str] = field(default_factory=list)
    cseq: int = 0


class Phone(asyncio.DatagramProtocol):
    """A UDP user agent that answers every call and echoes its audio."""

    transport: asyncio.DatagramTransport

    def __init__(self, user: str, server: tuple[str, int]) -> None:
        self.user = user
        self.domain = "{}:{}".format(*server)
        self.calls: dict[str, AudioStream] = {}  # by Call-ID
        self._server = server
        self._tag = secrets.token_hex(4)
        self._pending: dict[tuple[str, str], asyncio.Future[SipMessage]] = {}  # by Call-ID and CSeq
        self._ended_calls: set[str] = set()
        self._callees_by_call_id: dict[str, list[str]] = {}  # the To header of each 2xx, the first one first
        self._tasks: set[asyncio.Task[object]] = set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the socket."""
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, _source: Any) -> None:
        """Respond to a request, or complete the transaction of a final response."""
        message = SipMessage(data)
        if message.status == 200 and message.method == "INVITE":
            self._on_answer(message)
        if message.status >= 200 and (result := self._pending.pop((message["Call-ID"], message["CSeq"]), None)):
            result.set_result(message)
        elif message.method and not message.status:
            self._start_task(self._on_request(message))

    @property
    def address(self) -> str:
        """The host and port of the SIP socket."""
        return "{}:{}".format(*self.transport.get_extra_info("sockname"))

    async def open_socket(self, host: str) -> asyncio.DatagramTransport:
        """Bind the SIP socket to any port of `host`, and return it."""
        return (await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, (host, 0)))[0]

    async def register(self) -> bool:
        """Register for an hour; return True on success."""
        leg = self._create_leg(self.user)
        leg.target = f"sip:{self.domain}"
        return await self._request(leg, "REGISTER") is not None

    async def ping(self, timeout_s: float) -> bool:
        """Send one OPTIONS to the server; return True if it responds with 200 in time."""
        leg = self._create_leg("")
        leg.cseq += 1
        response = await self._transact(self._build_request(leg, "OPTIONS"), transmissions=1, interval_s=timeout_s)
        return response is not None and response.status == 200

    async def call(self, user: str, domain: str = "") -> PhoneDialog | None:
        """Call a user or a number and send audio; return None unless the call is answered."""
        leg, audio = self._create_leg(user, domain), await self._open_audio(is_echo=False)
        if (answer := await self._request(leg, "INVITE", audio.sdp)) is None:
            audio.transport.close()
            return None
        leg = self._acknowledge(answer)
        audio.apply_remote_sdp(answer.body)
        self.calls[leg.call_id] = audio
        self._start_task(audio.play())
        return leg

    async def hang_up(self, leg: PhoneDialog) -> bool:
        """End a call; return True if it was still established and the BYE got a 200."""
        return self._end_call(leg.call_id) and await self._request(leg, "BYE") is not None

    def _acknowledge(self, answer: SipMessage) -> PhoneDialog:
        """Send the ACK for a 2xx, and return its dialog."""
        target = answer["Contact"].rpartition("<")[2].partition(">")[0]
        routes = re.findall("<[^>]*>", answer["Record-Route"])[::-1]
        cseq = int(answer["CSeq"].partition(" ")[0])
        leg = PhoneDialog(answer["From"], answer["To"], target, answer["Call-ID"], routes, cseq)
        self.transport.sendto(self._build_request(leg, "ACK"), self._server)
        return leg

    def _on_answer(self, answer: SipMessage) -> None:
        """Hang up on each further callee that answers a forked call (RFC 3261 §13.2.2.4)."""
        callees = self._callees_by_call_id.setdefault(answer["Call-ID"], [answer["To"]])
        if answer["To"] not in callees:
            callees.append(answer["To"])
            self._start_task(self._request(self._acknowledge(answer), "BYE"))

    def _create_leg(self, user: str, domain: str = "") -> PhoneDialog:
        domain = domain or self.domain
        target = f"sip:{user}@{domain}" if user else f"sip:{domain}"
        return PhoneDialog(f"<sip:{self.user}@{self.domain}>;tag={self._tag}", f"<{target}>", target)

    async def _open_audio(self, is_echo: bool) -> AudioStream:
        audio, host = AudioStream(is_echo), self.transport.get_extra_info("sockname")[0]
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: audio, (host, 0))
        return audio

    def _end_call(self, call_id: str) -> bool:
        if audio := self.calls.pop(call_id, None):
            audio.transport.close()
            self._ended_calls.add(call_id)
        return audio is not None

    def _start_task(self, coroutine: Coroutine[None, None, object]) -> None:
        self._tasks.add(task := asyncio.create_task(coroutine))
        task.add_done_callback(self._tasks.discard)

    async def _request(self, leg: PhoneDialog, method: str, sdp: str = "") -> SipMessage | None:
        """Send a request and return its 200, or None after any other result."""
        leg.cseq += 1
        response = await self._transact(self._build_request(leg, method, sdp))
        return response if response is not None and response.status == 200 else None

    async def _transact(
        self, data: bytes, transmissions: int = _MAX_TRANSMISSIONS, interval_s: float = _T1_S
    ) -> SipMessage | None:
        """Send a request until its final response, and return that; None after the last transmission."""
        request = SipMessage(data)
        key = request["Call-ID"], request["CSeq"]
        result: asyncio.Future[SipMessage] = asyncio.get_running_loop().create_future()
        self._pending[key] = result
        for _ in range(transmissions):
            self.transport.sendto(data, self._server)
            await asyncio.wait([result], timeout=interval_s)
            if result.done():
                return result.result()
        del self._pending[key]
        return None

    async def _on_request(self, request: SipMessage) -> None:
        call_id, is_in_dialog = request["Call-ID"], ";tag=" in request["To"]
        if request.method == "INVITE" and not is_in_dialog and call_id not in self.calls:
            self.calls[call_id] = await self._open_audio(is_echo=True)
        if audio := self.calls.get(call_id):
            audio.apply_remote_sdp(request.body)
        if request.method == "ACK":
            return
        is_accepted = audio is not None or not is_in_dialog
        if request.method == "BYE":
            is_accepted = self._end_call(call_id) or call_id in self._ended_calls
        lines = [
            "SIP/2.0 200 OK" if is_accepted else "SIP/2.0 481 Call Does Not Exist",
            *(
                f"{name}: {request[name]}"
                for name in ("Via", "Record-Route", "From", "Call-ID", "CSeq")
                if request[name]
            ),
            f"To: {request['To']}" + ("" if is_in_dialog else f";tag={self._tag}"),
        ]
        sdp = audio.sdp if audio and request.method == "INVITE" else ""
        self.transport.sendto(self._encode(lines, sdp), self._server)

    def _build_request(self, leg: PhoneDialog, method: str, sdp: str = "", headers: Iterable[str] = ()) -> bytes:
        lines = [
            f"{method} {leg.target} SIP/2.0",
            f"Via: SIP/2.0/UDP {self.address};branch=z9hG4bK{secrets.token_hex(8)}",
            *(f"Route: {route}" for route in leg.routes),
            "Max-Forwards: 70",
            f"From: {leg.local}",
            f"To: {leg.remote}",
            f"Call-ID: {leg.call_id}",
            f"CSeq: {leg.cseq} {method}",
            *headers,
        ]
        return self._encode(lines, sdp)

    def _encode(self, lines: list[str], sdp: str) -> bytes:
        content = ["Content-Type: application/sdp"] * bool(sdp) + [f"Content-Length: {len(sdp)}"]
        return "\r\n".join([*lines, f"Contact: <sip:{self.user}@{self.address}>", *content, "", sdp]).encode()
