"""Who is to be moved waits at a media server until the new party answers: `transfer(music=…)`.

The call there is one of its own, with nobody at its caller's end. To the transfer nothing changes.

    INVITE to the media server; its offer goes to who waits, by a re-INVITE; his answer into the ACK
    or, with `renegotiate`, he makes the offer; it goes into that INVITE, the answer into his ACK
    who has asked for the transfer is put on hold, or his voice would be in the music
    the new party answers: he is moved to it as ever, and the media server gets a BYE
    it does not: who has asked for it makes an offer, which who waits gets by another re-INVITE

What is sent stands in the Plan first, and the next worker sends the same again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.dialog.bridge import CALLING, End, Plan, confirm, last_sent
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.states import EndReason
from proxy.features.b2bua.attended_transfer import on_hold
from proxy.features.b2bua.messages import Acknowledgement
from proxy.features.b2bua.offer_answer import is_as_told
from proxy.features.b2bua.reinvite import Reinvite, Then, nothing
from proxy.features.b2bua.session_refresh import Renewal
from proxy.features.media.music_on_hold import play
from proxy.sip.message import Message
from proxy.sip.sdp import description_of
from proxy.transaction.timers import Timed

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest
    from proxy.features.b2bua.transfer import Transfer

HOLD_AFTER_S: Final = 1.0  # for most telephones hold before they transfer, or hang up after it


class Interlude(Timed):
    """What this worker does about it: `moved` waits, in the call `key` if one has to be made."""

    def __init__(self, transfer: Transfer, moved: End, key: bytes = b"") -> None:
        self.transfer = transfer
        self.joints = transfer.joints
        self.worker = transfer.worker
        self.moved = moved
        self.key = key
        self.call: ServerRequest | None = None  # the INVITE to the media server
        self.taker = b""  # the media server's tag
        self.acknowledgement: Acknowledgement | None = None
        self.is_asking = False  # who waits has yet to answer a re-INVITE
        self.next: list[Callable[[], None]] = []  # what has to wait for that
        self.said = b""  # what he has answered last
        self.offer: Reinvite | None = None  # by which he comes back

    def holds_up(self, step: Callable[[], None]) -> bool:
        """Whether a step of the transfer has to wait; it comes later, then."""
        if self.is_asking:
            self.next.append(step)
        return self.is_asking

    def forget(self) -> None:
        """Nothing more comes."""
        self.offer = None
        if self.call is not None:
            self.joints.home.hearers.pop(self.call.message.branch, None)

    # -- the media server -------------------------------------------------------------------------

    def hear(self, response: Message) -> None:
        """An answer to the INVITE."""
        if response.status >= 300:
            if self.call is not None:
                self.joints.home.acknowledge(self.call)
            self.do_without()
        elif response.status >= 200:
            self.answered(response)

    def answered(self, response: Message) -> None:
        """Somebody has taken the call: the first one plays, if that is still wanted."""
        if response.to_tag == self.taker:
            if self.acknowledgement is not None:
                self.acknowledgement.send()
            return
        if self.taker:
            self.turn_away(response)
            return
        if self.holds_up(partial(self.answered, response)):
            return
        self.taker = response.to_tag
        _, plan = self.transfer.opened()
        said, connect = description_of(response), partial(self.connect, response)
        if plan is None or plan.step != CALLING or not said or plan.held or plan.hung_up:
            connect(b"", b"")
        elif self.transfer.demand is not None and plan.held_as:
            go_on = self.held_up(connect)
            own = self.transfer.demand.said
            self.transfer.settle(said, lambda: go_on(own, b""))
        else:
            self.send_off(said, connect)

    def turn_away(self, response: Message) -> Acknowledgement | None:
        """Hang up on a media server."""
        return self.transfer.turn_away(response, None if self.call is None else self.call.message)

    def connect(self, response: Message, said: bytes, answer: bytes) -> None:
        """Let the media server have the answer of who waits; without one it is not needed."""
        dialog = self.joints.open(self.key)
        if dialog is None:
            return
        if not said:
            self.acknowledgement = self.turn_away(response)
            self.do_without()
            return
        number = [0]

        def take(record: DialogRecord) -> bool:
            leg = record.callee(self.taker)
            if leg is not None:
                confirm(leg, record)
                number[0] = last_sent(leg, False)
            return leg is not None

        if dialog.change(take):
            end = End(self.key, b"", self.taker, False)
            self.acknowledgement = self.joints.acknowledge(end, number[0], answer)
            self.said = said
            self.worker.layer.timers.start(self.worker.now, HOLD_AFTER_S, self, 0)

    def do_without(self) -> None:
        """There is no music from there; perhaps an engine has some."""
        if self.transfer.hold(self.do_without):
            return
        _, plan = self.transfer.opened()
        if plan is None or plan.step != CALLING:
            return
        self.transfer.note(music=b"", brought_as=plan.held_as)
        if plan.left and not plan.held:
            self.transfer.entertain(self.moved, play)

    # -- who has talked until then ----------------------------------------------------------------

    def ask(self, invite: Callable[[bytes], None]) -> None:
        """Let who waits make the offer by which the media server is called, if he wants to."""

        def offered(said: bytes, offer: bytes) -> None:
            _, plan = self.transfer.opened()
            if plan is None:
                return
            is_new = offer != b"" and not is_as_told(plan.offered, offer, offer)
            self.transfer.note(asks=int(is_new), held_as=plan.held_as if offer else 0)
            self.transfer.limit()
            invite(offer)

        self.transfer.ask(self.held_up(offered))

    def send_off(self, offer: bytes, then: Then) -> None:
        """Bring him where he waits; the Plan keeps the offer that he has taken."""

        def note(said: bytes, answer: bytes) -> None:
            if said:
                self.transfer.note(brought=offer)
            then(said, answer)

        self.bring("brought_as", offer, note)

    def renew(self, plan: Plan, text: bytes) -> None:
        """Refresh his session, unless he has yet to answer something else."""
        if not self.is_asking:
            Renewal(self.transfer, self.moved, plan, text, self.held_up(nothing)).begin()

    def bring(self, number: str, offer: bytes, then: Then) -> None:
        """Let who waits hear where his media go from now on."""
        Reinvite(self.transfer, self.moved, number, offer, self.held_up(then)).begin()

    def held_up(self, then: Then) -> Then:
        """Let the transfer wait until he has answered."""

        def go_on(said: bytes, answer: bytes) -> None:
            self.is_asking = False
            then(said, answer)
            steps, self.next = self.next, []
            for step in steps:
                step()

        self.is_asking = True
        return go_on

    def fire(self, timer: int, now: float) -> None:
        """Put who has asked for the transfer on hold, if he is still there."""
        _, plan = self.transfer.opened()
        if plan is not None and plan.step == CALLING and plan.has_both:
            leaver, held = plan.leaver(self.transfer.key), on_hold(self.said)
            self.transfer.is_holding = True
            Reinvite(self.transfer, leaver, "held_off_as", held, self.held_off).begin()

    def held_off(self, said: bytes, answer: bytes) -> None:
        """He has taken that, or does not want to."""
        self.transfer.is_holding = False

    def give_back(self, plan: Plan) -> None:
        """The new party does not come: both who have talked before do so again."""
        leaver = plan.leaver(self.transfer.key)
        self.offer = Reinvite(self.transfer, leaver, "asked_as", b"", self.offered)
        self.offer.begin()

    def offered(self, said: bytes, offer: bytes) -> None:
        """Who gets him back has made an offer; without one nobody is there any more."""
        if offer:
            self.bring("returned_as", offer, self.returned)
        else:
            self.transfer.close()
            self.joints.end(self.transfer.key, EndReason.UPSTREAM_BYE)

    def returned(self, said: bytes, answer: bytes) -> None:
        """He has taken it, or does not want to."""
        if self.offer is not None:
            self.offer.acknowledge(answer or on_hold(self.offer.said))
        self.transfer.close()
