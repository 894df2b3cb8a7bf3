"""The base of the demo's user agents. It shares no code with the server that it observes."""

from __future__ import annotations

import asyncio
import email
import re
import secrets
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final, cast

from sipherd.demo.audio import AudioStream

_T1_S: Final = 0.5
_MAX_TRANSMISSIONS: Final = 10
TRANSACTION_TIMEOUT_S: Final = 64 * _T1_S  # no retransmission arrives later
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

    @property
    def contact_uri(self) -> str:
        """The URI in Contact."""
        return self["Contact"].rpartition("<")[2].partition(">")[0]

    @property
    def transaction_key(self) -> tuple[str, str]:
        """The branch of the top Via, and the method (RFC 3261 §17.1.3)."""
        match = re.search(r";branch=([^;,\s]+)", self["Via"])
        branch = match[1] if match else ""
        return branch, self.method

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
        self.fixed_headers: list[str] = []  # for every message
        self._server = server
        self._tag = secrets.token_hex(4)
        self._registration: PhoneDialog | None = None
        self._pending: dict[tuple[str, str], asyncio.Future[SipMessage]] = {}  # by `transaction_key`
        self._ended_calls: set[str] = set()
        self._callees_by_call_id: dict[str, list[str]] = {}  # the To header of each 2xx, the first one first
        self._tasks: set[asyncio.Task[object]] = set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the socket."""
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, _source: Any) -> None:
        """Respond to a request, or complete the transaction of a final response."""
        self._on_message(SipMessage(data))

    def _on_message(self, message: SipMessage) -> None:
        if message.status == 200 and message.method == "INVITE":
            self._on_answer(message)
        if message.status >= 200 and (result := self._pending.pop(message.transaction_key, None)):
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
        """Register, or refresh the registration; return True on success."""
        self._registration = self._registration or replace(self._create_leg(self.user), target=f"sip:{self.domain}")
        return await self._request(self._registration, "REGISTER") is not None

    def close(self) -> None:
        """Close all sockets, without ending the calls."""
        for task in self._tasks:
            task.cancel()
        for audio in self.calls.values():
            audio.transport.close()
        self.transport.close()

    async def ping(self, timeout_s: float) -> bool:
        """Send one OPTIONS to the server; return True if it responds with 200 in time."""
        leg = self._create_leg("")
        leg.cseq += 1
        response = await self._transact(self._build_request(leg, "OPTIONS"), transmissions=1, interval_s=timeout_s)
        return response is not None and response.status == 200

    async def call(self, user: str, domain: str = "") -> PhoneDialog | None:
        """Call a user or a number and send audio; return None unless the call is answered."""
        return await self._invite(self._create_leg(user, domain), await self._open_audio(AudioStream(is_echo=False)))

    async def _invite(self, leg: PhoneDialog, audio: AudioStream) -> PhoneDialog | None:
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
        routes = re.findall("<[^>]*>", answer["Record-Route"])[::-1]
        cseq = int(answer["CSeq"].partition(" ")[0])
        leg = PhoneDialog(answer["From"], answer["To"], answer.contact_uri, answer["Call-ID"], routes, cseq)
        self.transport.sendto(self._build_request(leg, "ACK"), self._server)
        return leg

    def _on_answer(self, answer: SipMessage) -> None:
        """ACK a retransmitted 2xx, and hang up on each further callee of a forked call (RFC 3261 §13.2.2.4)."""
        call_id = answer["Call-ID"]
        if (callees := self._callees_by_call_id.get(call_id)) is None:
            self._callees_by_call_id[call_id] = [answer["To"]]
            asyncio.get_running_loop().call_later(2 * TRANSACTION_TIMEOUT_S, self._callees_by_call_id.pop, call_id)
        elif answer["To"] in callees:
            self._acknowledge(answer)
        else:
            callees.append(answer["To"])
            self._start_task(self._request(self._acknowledge(answer), "BYE"))

    def _create_leg(self, user: str, domain: str = "") -> PhoneDialog:
        domain = domain or self.domain
        target = f"sip:{user}@{domain}" if user else f"sip:{domain}"
        return PhoneDialog(f"<sip:{self.user}@{self.domain}>;tag={self._tag}", f"<{target}>", target)

    async def _open_audio(self, audio: AudioStream) -> AudioStream:
        host = self.transport.get_extra_info("sockname")[0]
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: audio, (host, 0))
        return audio

    def _end_call(self, call_id: str) -> bool:
        if audio := self.calls.pop(call_id, None):
            audio.transport.close()
            self._ended_calls.add(call_id)
            asyncio.get_running_loop().call_later(TRANSACTION_TIMEOUT_S, self._ended_calls.discard, call_id)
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
        key = SipMessage(data).transaction_key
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
            self.calls[call_id] = await self._open_audio(AudioStream(is_echo=True))
        if audio := self.calls.get(call_id):
            audio.apply_remote_sdp(request.body)
        if request.method == "ACK":
            return
        is_accepted = audio is not None or not is_in_dialog
        if request.method == "BYE":
            is_accepted = self._end_call(call_id) or call_id in self._ended_calls
        sdp = audio.sdp if audio and request.method == "INVITE" else ""
        status = "200 OK" if is_accepted else "481 Call Does Not Exist"
        self.transport.sendto(self._build_response(request, status, sdp), self._server)

    def _build_response(self, request: SipMessage, status: str, sdp: str = "", contact: str = "") -> bytes:
        lines = [
            f"SIP/2.0 {status}",
            *(
                f"{name}: {request[name]}"
                for name in ("Via", "Record-Route", "From", "Call-ID", "CSeq")
                if request[name]
            ),
            f"To: {request['To']}" + ("" if ";tag=" in request["To"] else f";tag={self._tag}"),
        ]
        return self._encode(lines, sdp, contact)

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

    def _encode(self, lines: list[str], sdp: str, contact: str = "") -> bytes:
        contact = contact or f"<sip:{self.user}@{self.address}>"
        content = ["Content-Type: application/sdp"] * bool(sdp) + [f"Content-Length: {len(sdp)}"]
        return "\r\n".join([*lines, f"Contact: {contact}", *self.fixed_headers, *content, "", sdp]).encode()
