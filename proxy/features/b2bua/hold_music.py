"""Music on hold for the transferee until the transfer target answers: `transfer(music=…)`.

The call to the media server is a separate dialog without a real caller; the transfer itself is
unaffected. The steps are:

1. The media server gets an INVITE. Its offer goes to the transferee in a re-INVITE, and the answer
goes into the ACK. With `renegotiate`, the transferee makes the offer instead.

2. The transferor is put on hold, so that its audio does not mix with the music.

3. If the target answers, the transferee is connected as usual and the media server gets a BYE.
Otherwise the transferor is asked for an offer, which another re-INVITE takes to the transferee.

Each request is stored in the `Plan` before it is sent, so another worker can repeat it.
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

HOLD_AFTER_S: Final = 1.0  # most phones hold before a transfer, or hang up right after it


class Interlude(Timed):
    """The transferee's hold during a transfer; `key` is the media server's dialog, if any."""

    def __init__(self, transfer: Transfer, moved: End, key: bytes = b"") -> None:
        self.transfer = transfer
        self.joints = transfer.joints
        self.worker = transfer.worker
        self.moved = moved
        self.key = key
        self.call: ServerRequest | None = None  # the INVITE to the media server
        self.taker = b""  # the media server's tag
        self.acknowledgement: Acknowledgement | None = None
        self.is_asking = False  # a re-INVITE to the transferee is pending
        self.next: list[Callable[[], None]] = []  # steps deferred until it completes
        self.said = b""  # the transferee's latest SDP
        self.offer: Reinvite | None = None  # asks the transferor for an offer after a failure

    def holds_up(self, step: Callable[[], None]) -> bool:
        """Defer `step` and return True if a re-INVITE to the transferee is pending."""
        if self.is_asking:
            self.next.append(step)
        return self.is_asking

    def forget(self) -> None:
        """Stop handling responses from the media server."""
        self.offer = None
        if self.call is not None:
            self.joints.home.hearers.pop(self.call.message.branch, None)

    # -- the media server -------------------------------------------------------------------------

    def hear(self, response: Message) -> None:
        """Handle a response to the INVITE to the media server."""
        if response.status >= 300:
            if self.call is not None:
                self.joints.home.acknowledge(self.call)
            self.do_without()
        elif response.status >= 200:
            self.answered(response)

    def answered(self, response: Message) -> None:
        """Handle a media server's 2xx: connect the first one if still needed, end any other."""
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
        """Send ACK and BYE for a media server's unwanted 2xx."""
        return self.transfer.turn_away(response, None if self.call is None else self.call.message)

    def connect(self, response: Message, said: bytes, answer: bytes) -> None:
        """Send the transferee's SDP answer in the media server's ACK; hang up if there is none."""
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
        """Continue without the media server, using the media relay's music if it has any."""
        if self.transfer.hold(self.do_without):
            return
        _, plan = self.transfer.opened()
        if plan is None or plan.step != CALLING:
            return
        self.transfer.note(music=b"", brought_as=plan.held_as)
        if plan.left and not plan.held:
            self.transfer.entertain(self.moved, play)

    # -- transferee and transferor ----------------------------------------------------------------

    def ask(self, invite: Callable[[bytes], None]) -> None:
        """Ask the transferee for an offer, then call `invite` with it (empty if it has none)."""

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
        """Re-INVITE the transferee with the hold or music offer; store it if it is accepted."""

        def note(said: bytes, answer: bytes) -> None:
            if said:
                self.transfer.note(brought=offer)
            then(said, answer)

        self.bring("brought_as", offer, note)

    def renew(self, plan: Plan, text: bytes) -> None:
        """Refresh the transferee's session, unless another re-INVITE is pending."""
        if not self.is_asking:
            Renewal(self.transfer, self.moved, plan, text, self.held_up(nothing)).begin()

    def bring(self, number: str, offer: bytes, then: Then) -> None:
        """Send the transferee a re-INVITE with `offer`; `number` names the plan's CSeq field."""
        Reinvite(self.transfer, self.moved, number, offer, self.held_up(then)).begin()

    def held_up(self, then: Then) -> Then:
        """Defer further transfer steps until the returned wrapper of `then` is called."""

        def go_on(said: bytes, answer: bytes) -> None:
            self.is_asking = False
            then(said, answer)
            steps, self.next = self.next, []
            for step in steps:
                step()

        self.is_asking = True
        return go_on

    def fire(self, timer: int, now: float) -> None:
        """Put the transferor on hold if it is still in the call."""
        _, plan = self.transfer.opened()
        if plan is not None and plan.step == CALLING and plan.has_both:
            leaver, held = plan.leaver(self.transfer.key), on_hold(self.said)
            self.transfer.is_holding = True
            Reinvite(self.transfer, leaver, "held_off_as", held, self.held_off).begin()

    def held_off(self, said: bytes, answer: bytes) -> None:
        """Note that the transferor's hold re-INVITE has completed, whether accepted or not."""
        self.transfer.is_holding = False

    def give_back(self, plan: Plan) -> None:
        """Reconnect transferee and transferor after the transfer has failed."""
        leaver = plan.leaver(self.transfer.key)
        self.offer = Reinvite(self.transfer, leaver, "asked_as", b"", self.offered)
        self.offer.begin()

    def offered(self, said: bytes, offer: bytes) -> None:
        """Pass the transferor's offer on to the transferee; end the call if there is none."""
        if offer:
            self.bring("returned_as", offer, self.returned)
        else:
            self.transfer.close()
            self.joints.end(self.transfer.key, EndReason.UPSTREAM_BYE)

    def returned(self, said: bytes, answer: bytes) -> None:
        """Send the transferee's answer in the transferor's ACK, and close the transfer."""
        if self.offer is not None:
            self.offer.acknowledge(answer or on_hold(self.offer.said))
        self.transfer.close()
