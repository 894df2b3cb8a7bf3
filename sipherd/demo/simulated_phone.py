"""The user agents of the demo's provider. They ring, reject, cancel and hang up as each call's script says."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from proxy.sip.message import parse
from proxy.sip.patching import build_cancel
from sipherd.demo.account_phone import AccountPhone
from sipherd.demo.audio import PACKET_INTERVAL_S
from sipherd.demo.phone import TRANSACTION_TIMEOUT_S, Phone, PhoneDialog, SipMessage
from sipherd.demo.rtcp import ReportingAudioStream

ANSWERED: Final = "200 OK"
_SPARSE_PACKET_INTERVAL_S: Final = 0.5  # enough for the relay to find that both parties have audio
_MAX_INVITES: Final = 200  # at one user agent, within the timeout of a transaction
_RETRANSMISSION_INTERVALS_S: Final = (0.5, 1, 2, 4, 4, 4, 4, 4, 4, 4)


class Reaction(NamedTuple):
    """What a callee does with an INVITE."""

    status: str = ANSWERED
    ring_s: float = 0.0


@dataclass
class CallScript:
    """The behaviour of a call's parties.

    Each callee that the call reaches takes the next of `reactions`, and the last one applies to all further callees.
    The caller cancels after `patience_s`. With `drop_every`, it sends RTP at the full rate, over a poor line.
    """

    reactions: list[Reaction] = field(default_factory=lambda: [Reaction()])
    talk_s: float = 0.0
    patience_s: float = 60.0
    is_ended_by_callee: bool = False
    drop_every: int = 0

    def take_reaction(self) -> Reaction:
        """Return the reaction of the next callee."""
        return self.reactions.pop(0) if len(self.reactions) > 1 else self.reactions[0]


class PlacedCall(NamedTuple):
    """A call that is over, with the final response that its caller got, such as `486 Busy Here`."""

    call_id: str
    status: str


@dataclass
class _IncomingInvite:
    """The state of an INVITE server transaction."""

    last_response: bytes = b""
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)
    acknowledged: asyncio.Event = field(default_factory=asyncio.Event)


async def _wait_for(event: asyncio.Event, timeout_s: float) -> bool:
    """Return True once the event is set, or False after the timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


class SimulatedPhone(AccountPhone):
    """A phone or a server. `scripts` has the current calls of all parties by Call-ID; any other call gets an echo."""

    def __init__(
        self, aor: str, password: str, user_agent: str, server: tuple[str, int], scripts: dict[str, CallScript]
    ) -> None:
        user, _, domain = aor.partition("@")
        super().__init__(user, domain, password, server, subject="")
        self.fixed_headers = [f"User-Agent: {user_agent}"]
        self._scripts = scripts
        self._invites: dict[tuple[str, str], _IncomingInvite] = {}  # by Call-ID and branch

    async def play_call(self, dialled: str, script: CallScript, caller_id: str = "") -> PlacedCall:
        """Place a call, and return when it is over. `caller_id` replaces the user in From."""
        leg = self._create_leg(dialled)
        if caller_id:
            leg.local = f"<sip:{caller_id}@{self.address}>;tag={self._tag}"
        interval_s = PACKET_INTERVAL_S if script.drop_every else _SPARSE_PACKET_INTERVAL_S
        audio = await self._open_audio(ReportingAudioStream(False, interval_s, script.drop_every))
        self._scripts[leg.call_id] = script
        try:
            if (dialog := await self._invite(leg, audio)) is None:
                return PlacedCall(leg.call_id, self.last_failure.removeprefix("INVITE got "))
            await asyncio.sleep(script.talk_s + (1 if script.is_ended_by_callee else 0))
            await self.hang_up(dialog)
            return PlacedCall(leg.call_id, ANSWERED)
        finally:
            del self._scripts[leg.call_id]
            audio.transport.close()

    async def _transact(self, data: bytes, *args: Any, **options: Any) -> SipMessage | None:
        """Send a request and return its final response. Cancel a scripted INVITE when its caller loses patience."""
        request = SipMessage(data)
        if request.method != "INVITE" or (script := self._scripts.get(request["Call-ID"])) is None:
            return await super()._transact(data, *args, **options)
        # Retransmissions continue while the call rings, so the caller gets a final response also after a failover.
        transmissions = int((script.patience_s + TRANSACTION_TIMEOUT_S) // 2)
        cancel = asyncio.get_running_loop().call_later(script.patience_s, self._cancel, data)
        try:
            return await super()._transact(data, transmissions, interval_s=2)
        finally:
            cancel.cancel()

    def _cancel(self, invite: bytes) -> None:
        self._start_task(self._transact(build_cancel(parse(invite))))

    async def _on_request(self, request: SipMessage) -> None:
        call_id = request["Call-ID"]
        key = call_id, request["Via"].partition(",")[0]
        invite = self._invites.get(key)
        if request.method == "CANCEL":
            self._send(self._build_response(request, ANSWERED if invite else "481 Call Does Not Exist"))
            if invite:
                invite.cancelled.set()
        elif request.method == "INVITE" and invite:
            self._send(invite.last_response)
        elif request.method == "INVITE" and ";tag=" not in request["To"]:
            await self._on_new_invite(request, key)
        else:
            for (invite_call_id, _), each in self._invites.items():
                if invite_call_id == call_id and request.method in ("ACK", "BYE"):
                    each.acknowledged.set()
            await Phone._on_request(self, request)  # whatever the Subject is

    async def _on_new_invite(self, request: SipMessage, key: tuple[str, str]) -> None:
        if request["Call-ID"] in self.calls or len(self._invites) >= _MAX_INVITES:
            self._send(self._build_response(request, "486 Busy Here"))
            return
        script = self._scripts.get(request["Call-ID"]) or CallScript()
        reaction = script.take_reaction()
        first_response = self._build_response(request, "180 Ringing" if reaction.ring_s else "100 Trying")
        invite = self._invites[key] = _IncomingInvite(first_response)
        self._send(first_response)
        is_cancelled = await _wait_for(invite.cancelled, reaction.ring_s)
        asyncio.get_running_loop().call_later(TRANSACTION_TIMEOUT_S, self._invites.pop, key)
        if is_cancelled or reaction.status != ANSWERED:
            status = "487 Request Terminated" if is_cancelled else reaction.status
            await self._send_final_response(invite, self._build_response(request, status))
        else:
            await self._answer(request, invite, script)

    async def _answer(self, request: SipMessage, invite: _IncomingInvite, script: CallScript) -> None:
        audio = self.calls[request["Call-ID"]] = await self._open_audio(ReportingAudioStream(is_echo=True))
        audio.apply_remote_sdp(request.body)
        if await self._send_final_response(invite, self._build_response(request, ANSWERED, audio.sdp)):
            if not script.is_ended_by_callee:
                return
            await asyncio.sleep(script.talk_s)
        local, routes = f"{request['To']};tag={self._tag}", re.findall("<[^>]*>", request["Record-Route"])
        await self.hang_up(PhoneDialog(local, request["From"], request.contact_uri, request["Call-ID"], routes))

    async def _send_final_response(self, invite: _IncomingInvite, response: bytes) -> bool:
        """Retransmit a response until its ACK; return False if none arrives."""
        invite.last_response = response
        for interval_s in _RETRANSMISSION_INTERVALS_S:
            self._send(response)
            if await _wait_for(invite.acknowledged, interval_s):
                return True
        return False

    def _send(self, data: bytes) -> None:
        self.transport.sendto(data, self._server)


class Carrier(SimulatedPhone):
    """A carrier, which accepts any registration.

    Its `caller` places the incoming calls from the same socket. That is a user agent of its own, because a forwarded
    call can return to the carrier with the same Call-ID.
    """

    def __init__(self, name: str, server: tuple[str, int], scripts: dict[str, CallScript]) -> None:
        identity = "{}@{}:{}".format(name, *server), "", "Softswitch 11.2", server, scripts
        super().__init__(*identity)
        self.caller = SimulatedPhone(*identity)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the socket in both user agents."""
        super().connection_made(transport)
        self.caller.connection_made(transport)

    def close(self) -> None:
        """Close all sockets, without ending the calls."""
        self.caller.close()
        super().close()

    def _on_message(self, message: SipMessage) -> None:
        if self.caller._tag in message["From" if message.status else "To"]:
            self.caller._on_message(message)
        elif message.method == "REGISTER":
            contact = f"<{message.contact_uri}>;expires={message['Expires']}"
            self._send(self._build_response(message, ANSWERED, contact=contact))
        else:
            super()._on_message(message)
