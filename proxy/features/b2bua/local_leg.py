"""The server acting as the callee (UAS) of a parked or waiting caller.

To all other code this is an ordinary answered call: it can be transferred, shows in BLF, and has a
CDR and profiles. This module generates the callee's responses and handles server-generated requests
to it internally. All state is in the dialog record, so any worker can act as this callee.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.constants import BRANCH_COOKIE, OURSELVES
from proxy.core.request import ServerRequest
from proxy.dialog.bridge import End, Parked, is_there, mark, parked_in
from proxy.dialog.deadlines import PLAN_S, lacks_ack
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG
from proxy.dialog.profiles import PARKED
from proxy.dialog.record import leg_string
from proxy.features.b2bua.messages import within
from proxy.features.media.anchoring import Anchoring, caller_of, is_anchored
from proxy.features.media.music_on_hold import play, stop
from proxy.features.media.session import MediaSession
from proxy.features.media.stateless_sdp import media_of
from proxy.features.topology_hiding.responses import concealed, revealed
from proxy.features.topology_hiding.session_timers import note_told
from proxy.registrar.lookup import target_for
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.sip.patching import forwarded_response, response
from proxy.sip.placeholder_sdp import silence
from proxy.sip.sdp import description_of
from proxy.transaction.layer import Transaction
from proxy.transaction.matching import server_key
from proxy.transaction.timers import Timed

if TYPE_CHECKING:
    from proxy.core.relay import Relay
    from proxy.features.b2bua.bridged_calls import MovedCalls

NOT_TAKEN: Final = ("REFER", "SUBSCRIBE")
Respond = Callable[[Message], None]
Hear = Callable[[Message], bool]


class OwnSide:
    """One worker's built-in UAS, which answers parked and waiting calls."""

    def __init__(self, calls: MovedCalls) -> None:
        self.calls = calls
        self.worker = calls.worker
        self.repeated: dict[bytes, Repetition] = {}  # 2xx responses that await an ACK

    # -- requests from callers --------------------------------------------------------------------

    def take(self, request: ServerRequest, dialog: Dialog, parked: Parked) -> None:
        """Answer the initial INVITE of a call that is parked or waits."""
        relay, media = request.relaying, self.worker.features.get(Anchoring)
        parked.tag = self.worker.signer.own_branch(b"waits " + dialog.key)[len(BRANCH_COOKIE) :]
        dialog.change(partial(note, parked=parked))
        if media is not None and media.music and parked.place and not is_anchored(dialog):
            media.begin(dialog, MediaSession())
        listener: Address = self.worker.identity.listeners[relay.listener]

        def respond(said: Message) -> None:
            dialog.answered(said, listener.reach, listener.hostport)
            self.send(request, said)

        self.answer(request, dialog, dialog, media, respond)
        if request.answered == 200:  # otherwise the call ends with the policy, freeing its slot
            relay.dialog = None

    def within(self, relay: Relay, dialog: Dialog, ours: Dialog) -> int:
        """Handle an in-dialog request, possibly from the leg bridged to `ours`; return its
        status.
        """
        message = relay.message
        if message.method in NOT_TAKEN:
            return 405
        if message.method not in ("INVITE", "UPDATE"):
            return 200
        server = self.worker.layer.servers.find(message.method, server_key(message))
        request = None if server is None else server.user
        if not isinstance(request, ServerRequest):
            return 500
        dialog.requested(message)
        media, send = media_of(self.worker, dialog), partial(self.send, request)
        self.answer(request, dialog, ours, media, send)
        return 200

    def answer(
        self,
        request: ServerRequest,
        dialog: Dialog,
        ours: Dialog,
        media: Anchoring | None,
        respond: Respond,
    ) -> None:
        """Build the 200 for an INVITE or UPDATE, passing both through the media relay as usual."""
        relay, identity = request.relaying, self.worker.identity
        if not may_hear(request.message):
            request.refuse(488)
            return
        request.answered = 200  # prevents another response meanwhile
        target = target_for(b"sip:" + identity.named(relay.listener, b""))
        built = parse(relay.build(target, relay.branch(target, 0), relay.listener, 0))

        def reply(seen: Message) -> None:
            said = self.said(built, description_of(seen), ours, relay.listener)
            passed(media, dialog, revealed(self.worker, said), tell)

        def tell(said: Message) -> None:
            respond(said)
            is_caller, call = said.from_tag == caller_of(dialog), self.calls.open(dialog.key)
            tag = said.to_tag if is_caller else said.from_tag
            if call is not None:
                note_told(call, End(call.key, call.did, tag, is_caller), description_of(said))

        passed(media, dialog, request.message, reply)

    def said(self, request: Message, offer: bytes, ours: Dialog, listener: int) -> Message:
        """Build the 200 response to a request, with SDP where one is required."""
        parked = parked_in(ours.payload) or Parked()
        identity, media = self.worker.identity, self.worker.features.get(Anchoring)
        headers, body = b"Contact: <sip:%b>\r\n" % identity.named(listener, b""), b""
        if offer or request.method == "INVITE":
            has_music = media is not None and bool(media.music) and is_anchored(ours)
            is_heard = has_music or bool(parked.wanted)  # a retrieving party gets audio soon
            body = silence(offer, identity.shown[listener], request.cseq, is_heard)
            if parked.told and offer == parked.offer:
                body = parked.told
            headers += b"Content-Type: application/sdp\r\n"
        made = response(request, 200, b"OK", parked.tag, headers, body, record_route=True)
        return parse(made)

    def send(self, request: ServerRequest, said: Message) -> None:
        """Send a 200 response; for an INVITE, retransmit it until the ACK arrives."""
        server, layer = request.server, self.worker.layer
        if server is None:
            return
        datagram = concealed(self.worker, said, forwarded_response(said))
        server.respond(200, datagram, self.worker.now)
        if said.cseq_method == "INVITE" and server.listener != OURSELVES:
            name = name_of(request.message)
            repetition = self.repeated[name] = Repetition(self.repeated, name, datagram, server)
            layer.timers.start(self.worker.now, layer.t1, repetition, 0)

    def acknowledged(self, ack: Message, dialog: Dialog) -> None:
        """Handle the caller's ACK: stop retransmitting the 2xx and start the wait."""
        self.repeated.pop(name_of(ack), None)
        dialog.acknowledged(True)
        self.begin(dialog)

    def has_missed_ack(self, dialog: Dialog, parked: Parked) -> bool:
        """Return True if a call's ACK was lost in a worker crash and no 2xx is being resent."""
        record = dialog.record()
        name = b"%b %b %d" % (record.call_id, caller_of(dialog), record.invite_cseq)
        since_s = (self.worker.wall_ms - record.answered_ms) / 1000
        is_late = PLAN_S <= since_s < self.worker.layer.transaction_timeout
        return lacks_ack(record, parked) and is_late and name not in self.repeated

    # -- server-generated requests to the built-in UAS --------------------------------------------

    def hear(
        self,
        record: DialogRecord,
        leg: Leg,
        method: str,
        number: int,
        body: bytes,
        tell: Hear | None = None,
    ) -> None:
        """Handle a server-generated request to the built-in UAS; `tell` receives the response."""
        dialog = self.calls.open(record.key)
        parked = None if dialog is None else parked_in(dialog.payload)
        if dialog is None or parked is None:
            return
        if method == "ACK":
            self.begin(dialog)
        elif method == "INVITE" and tell is not None:
            asked = within(record, leg, False, method, number, body)
            tell(self.said(asked, body, dialog, 0))
        elif method == "BYE" and dialog.is_live:
            if Anchoring in self.worker.features:
                stop(self.worker.features[Anchoring], dialog, caller_of(dialog))
            vacate(dialog)

    def begin(self, dialog: Dialog) -> None:
        """Start music on hold for the caller, or continue the retrieval that it called for."""
        parked = parked_in(dialog.payload)
        if parked is not None and parked.wanted:
            self.calls.own.look(dialog.key)
        elif Anchoring in self.worker.features:
            play(self.worker.features[Anchoring], dialog, caller_of(dialog))


class Repetition(Timed):
    """Retransmission of a 2xx until its ACK arrives (RFC 3261 §13.3.1.4)."""

    def __init__(
        self, repeated: dict[bytes, Repetition], name: bytes, datagram: bytes, server: Transaction
    ) -> None:
        self.repeated = repeated  # retransmission stops when the entry is removed
        self.name = name
        self.datagram = datagram
        self.server = server
        self.waited: float = server.layer.t1

    def fire(self, timer: int, now: float) -> None:
        """Retransmit the 2xx, unless it was acknowledged or 64*T1 has passed."""
        layer = self.server.layer
        if self.repeated.get(self.name) is not self:
            return
        if self.waited >= layer.transaction_timeout:
            del self.repeated[self.name]
            return
        layer.send(self.datagram, self.server.address, self.server.listener)
        pause = min(self.waited + layer.t1, layer.t2)  # twice the previous interval
        self.waited += pause
        layer.timers.start(now, pause, self, 0)


def passed(media: Anchoring | None, dialog: Dialog, message: Message, go_on: Respond) -> None:
    """Pass a message through the call's media relay, if any, then call `go_on` with it."""
    if media is None or not media.describe(dialog, message, lambda seen: go_on(seen or message)):
        go_on(message)


def may_hear(message: Message) -> bool:
    """Return True if a message offers audio or has no SDP offer."""
    offer = description_of(message)
    return not offer or b"m=audio " in offer


def name_of(message: Message) -> bytes:
    """Return the key that an INVITE shares with its response and its ACK."""
    return b"%b %b %d" % (message.call_id, message.from_tag, message.cseq)


def note(record: DialogRecord, parked: Parked | None) -> bool:
    """Store the parking state in a dialog record; None clears it."""
    record.parked = b"" if parked is None else parked.encode()
    mark(record)
    return True


def vacate(dialog: Dialog) -> None:
    """Clear a dialog's parking state and free its slot."""
    dialog.change(partial(note, parked=None))
    for name, value in dialog.profiles():
        if name == PARKED:
            dialog.leave(name, value)


def is_ours(dialog: Dialog) -> bool:
    """Return True if the caller's in-dialog requests are addressed to the built-in UAS."""
    parked = parked_in(dialog.payload) if dialog.from_caller else None
    if parked is None or leg_string(dialog.payload, dialog.leg, LEG_TAG) != parked.tag:
        return False
    return is_there(dialog.record(), False)
