"""State machine of a server-side transfer: the transferee moves only once the target answers.

    CALLING   INVITE to the transfer target with the transferee's latest SDP
    MOVING    re-INVITE to the transferee with the target's SDP
    AGREEING  re-INVITE to the target if the transferee's SDP has changed
    JOINING   SDP is agreed; the two dialog records are bridged
    JOINED    the transferor gets the final NOTIFY and a BYE
    FAILED    the transferor is notified of the failure; the call is unchanged

Each step is stored in the dialog's `Plan` before anything is sent. After a crash another worker
resends with the same branches and CSeq numbers, so receivers see retransmissions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.dialog.bridge import (
    AGREEING,
    ASKING,
    CALLING,
    FAILED,
    JOINED,
    MOVING,
    End,
    Joint,
    Plan,
    confirm,
    count_from,
    heard,
    is_there,
    joint_in,
    keep_plan,
    last_sent,
    leave_open,
    parked_in,
    plan_in,
)
from proxy.dialog.cseq_shift import take_number
from proxy.dialog.deadlines import next_due
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import BYE_TO_CALLEE, BYE_TO_CALLER, MEDIA
from proxy.dialog.local_requests import Content
from proxy.dialog.record import key_of
from proxy.dialog.states import DialogState, EndReason
from proxy.features.b2bua.attended_transfer import give_back, on_hold, want_offer
from proxy.features.b2bua.bridged_calls import MovedCalls
from proxy.features.b2bua.bridged_media import seen_by_engine
from proxy.features.b2bua.hold_music import Interlude
from proxy.features.b2bua.local_leg import vacate
from proxy.features.b2bua.messages import PAUSE_S, Acknowledgement, within
from proxy.features.b2bua.offer_answer import (
    Correction,
    Demand,
    Move,
    correct,
    demanded,
    is_as_told,
)
from proxy.features.b2bua.refer import news
from proxy.features.b2bua.reinvite import ROUNDS, Then, nothing
from proxy.features.b2bua.session_refresh import to_renew
from proxy.features.b2bua.states import TransferEvent, next_step
from proxy.features.media.anchoring import Anchoring, caller_of, is_anchored
from proxy.features.media.music_on_hold import play, stop
from proxy.features.topology_hiding.session_timers import note as note_timers
from proxy.features.uac.dialog_requests import Once, settle_bye
from proxy.limits.counters import TRANSFERS_FAILED, TRANSFERS_JOINED
from proxy.sip.message import Message
from proxy.sip.sdp import description_of
from proxy.transaction.states import State
from proxy.transaction.timers import Timed

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest

LIMIT, AGAIN, FORGET, WATCH = range(4)  # timer IDs
LIMIT_S: Final = 5.0  # time to answer an offer; phones hang up after 32 s (§13.3.1.4)
PATIENCE_S: Final = 2.0  # wait for the response to the final NOTIFY, or to a BYE when parking
SUCCESS: Final = b"200 OK"
SIPFRAG: Final = b"message/sipfrag;version=2.0"

Change = Callable[[DialogRecord, Plan], bool]
Counts = tuple[tuple[int, int], tuple[int, int]]  # two results of `counted`


class Place(NamedTuple):
    """One leg to bridge: its free side, its call ID in CDRs, and the flags both legs share."""

    end: End
    call: bytes
    flags: int


class Transfer(Timed):
    """A transfer in progress on this worker; `key` is the dialog in which it was requested."""

    def __init__(self, joints: MovedCalls, key: bytes) -> None:
        self.joints = joints
        self.worker = joints.worker
        self.own = joints.own
        self.key = key
        self.call: ServerRequest | None = None  # the INVITE to the transfer target
        # that INVITE as injected; its responses can outlive the plan
        self.invite: Message | None = None
        self.early: Message | None = None  # the last 18x with SDP; some UAs send SDP only there
        self.taker = b""  # To tag of the transfer target's 2xx
        self.dropped: dict[End, Acknowledgement] = {}  # ACKs for unwanted 2xx responses
        self.demand: Demand | None = None  # asks the transferee for an offer
        self.gives_way = False  # our re-INVITE met glare and will be retried
        self.pauses = 0  # number of retries after glare
        self.acknowledgement: Acknowledgement | None = None
        self.interlude: Interlude | None = None  # the transferee's hold or music
        self.is_holding = False  # the transferor's hold re-INVITE is pending
        self.is_over = False  # if True, a plan in the dialog belongs to a later transfer

    # -- responses from the transfer target -------------------------------------------------------

    def hear(self, response: Message) -> None:
        """Handle a response to the INVITE to the transfer target."""
        status = b"%d %b" % (response.status, response.reason)
        if response.status >= 300:
            if self.call is not None:
                self.joints.home.acknowledge(self.call)
            self.fail(status)
        elif response.status >= 200:
            self.answered(response)
        elif response.status > 100:
            if description_of(response):
                self.early = response
            self.tell(status)

    def answered(self, response: Message) -> None:
        """Handle the transfer target's 2xx: pass its SDP on to the transferee."""
        dialog, plan = self.opened()
        if dialog is None or plan is None or plan.step in (JOINED, FAILED):
            if response.to_tag == self.taker:
                self.acknowledge()  # the ACK was lost
            else:
                self.turn_away(response, self.invite)
            return
        if self.interlude is not None and self.interlude.holds_up(partial(self.answered, response)):
            return
        if plan.callee not in (b"", response.to_tag):
            self.turn_away(response, self.invite)
            return
        if self.taker:  # retransmission
            self.acknowledge()
            return
        self.taker, plan.callee = response.to_tag, response.to_tag
        plan.offer = description_of(response)
        if not plan.offer and self.early is not None and self.early.to_tag == self.taker:
            plan.offer = description_of(self.early)
        if plan.offered:  # the ACK needs no SDP, so it can be sent now
            plan.acked_as = self.invited_as(plan)
        if plan.offer:
            self.begin_move(plan)
        else:
            self.give_up(b"488 Not Acceptable Here")

    def turn_away(self, response: Message, invite: Message | None) -> Acknowledgement | None:
        """Send ACK and BYE for a 2xx that is no longer wanted (RFC 3261 §13.2.2.4)."""
        is_offer = invite is None or not description_of(invite)
        answer = on_hold(description_of(response)) if is_offer else b""
        return self.drop(key_of(response.call_id, response.from_tag), response.to_tag, answer)

    def drop_taker(self, plan: Plan, tag: bytes) -> None:
        """Send ACK and BYE to the transfer target."""
        answer = b"" if plan.offered else on_hold(plan.offer)
        self.acknowledgement = self.drop(plan.new, tag, answer)

    def drop(self, key: bytes, tag: bytes, answer: bytes) -> Acknowledgement | None:
        """Send ACK and BYE for a 2xx; for its retransmissions, only the ACK."""
        end = End(key, b"", tag, False)
        if end in self.dropped:
            self.dropped[end].send()
        elif (ack := self.joints.drop(key, tag, answer)) is not None:
            self.dropped[end] = ack
        return self.dropped.get(end)

    def invited_as(self, plan: Plan) -> int:
        """Return the last CSeq sent to the transfer target, or 0 if its leg is gone."""
        new = self.joints.open(plan.new)
        leg = None if new is None else new.record().callee(plan.callee)
        return 0 if leg is None else last_sent(leg, bool(plan.open_callee))

    def begin_move(self, wanted: Plan) -> None:
        """Store the target's SDP, enter step MOVING and re-INVITE the transferee."""
        number = wanted.moved_as if wanted.step == MOVING else 0
        if self.advance(
            TransferEvent.TARGET_SDP,
            callee=wanted.callee,
            offer=wanted.offer,
            acked_as=wanted.acked_as,
            moved_as=number,
        ):
            self.acknowledge()
            self.move()

    def go_on(self) -> None:
        """Continue an attended transfer: request the target's SDP offer, or act on the result."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        if plan.outcome:
            self.give_up(plan.outcome)
        elif not plan.offer:
            if not want_offer(self.joints, self.key, plan):
                self.fail(b"481 Call/Transaction Does Not Exist")
        elif not self.taker:
            self.taker = plan.callee
            if plan.step != AGREEING:
                self.begin_move(plan)
                return
            self.acknowledge()  # the ACK may not have been sent before a crash
            Correction(self, plan).begin()

    # -- the transferee ---------------------------------------------------------------------------

    def move(self) -> None:
        """Send the transfer target's SDP to the transferee, or ask the transferee for an offer."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        moved = moved_end(dialog, plan)
        if plan.left:
            self.entertain(moved, stop)
        if plan.hung_up:
            self.give_up(b"487 Request Terminated")
        elif plan.offered and plan.asks:
            self.ask(partial(demanded, self))
        elif plan.offered and self.settle(plan.offer, partial(self.join, plan.acked_as, b"")):
            return  # the target's SDP answered the transferee's open offer
        elif not self.settle(b"", self.move):
            Move(self, moved, plan.offer).begin()

    def ask(self, then: Then) -> None:
        """Get an SDP offer from the transferee, reusing an open one, and pass it to `then`."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        if self.demand is not None and self.demand.said and not self.demand.is_settled:
            then(self.demand.said, self.demand.said)
            return
        if plan.held:
            self.note(held=b"", held_as=0)  # the previous offer has been answered
        self.demand = Demand(self, moved_end(dialog, plan), then)
        self.demand.begin()

    def settle(self, answer: bytes, then: Callable[[], None]) -> bool:
        """Answer the transferee's open offer, with hold if `answer` is empty; False if none."""
        dialog, plan = self.opened()
        if dialog is None or plan is None or plan.held or not plan.held_as:
            return False
        self.demand = self.demand or Demand(self, moved_end(dialog, plan), nothing)
        self.demand.cseq = plan.held_as
        return self.demand.answer(answer, then)

    def hold(self, then: Callable[[], None]) -> bool:
        """Answer the transferee's open offer with hold while the target rings; False if none."""
        _, plan = self.opened()
        return plan is not None and plan.step == CALLING and self.settle(b"", then)

    def limit(self, seconds: float = LIMIT_S) -> None:
        """Start the timer after which the transferee's open offer is answered with hold."""
        self.worker.layer.timers.start(self.worker.now, seconds, self, LIMIT)

    def pause(self) -> None:
        """Back off after re-INVITE glare; fail with 491 after too many retries."""
        self.pauses += 1
        if self.pauses > ROUNDS:
            self.give_up(b"491 Request Pending")
            return
        self.gives_way = self.advance(TransferEvent.GLARE, moved_as=0)
        self.worker.layer.timers.start(self.worker.now, PAUSE_S, self, AGAIN)

    def move_again(self) -> None:
        """Re-INVITE the transferee again with a new CSeq."""
        self.gives_way = False
        _, plan = self.opened()
        if plan is not None and plan.step == MOVING:
            self.move()

    def bring_answer(self, response: Message) -> None:
        """Pass the transferee's SDP through both calls' media relays to the transfer target."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        found = self.joints.found(plan.newcomer)
        other = self.joints.open(moved_end(dialog, plan).key)
        if found is None or other is None or not found.dialog.is_live:
            self.note(brought_as=plan.moved_as)
            self.give_up(b"487 Request Terminated")
            return
        new, record, leg = found
        is_caller = plan.newcomer.is_caller
        number = last_sent(leg, is_caller)

        def compare(message: Message) -> None:
            said = description_of(message)
            if not plan.asks and is_as_told(said, plan.offered, plan.offer):
                self.join(plan.acked_as, b"")
            else:
                correct(self, said)

        def pass_on(message: Message) -> None:
            ack = within(record, leg, is_caller, "ACK", number, description_of(message))
            seen_by_engine(
                self.worker, new, ack, lambda seen: self.join(number, description_of(seen))
            )

        seen_by_engine(self.worker, other, response, compare if plan.offered else pass_on)

    def yields_to(self, key: bytes) -> bool:
        """Bridge at once and return True if the target sends its own offer after glare (§14.1)."""
        _, plan = self.opened()
        if not self.gives_way or plan is None or not plan.acked_as or plan.new != key:
            return False
        self.gives_way = False
        self.join(plan.acked_as, b"")
        return True

    # -- bridging ---------------------------------------------------------------------------------

    def join(self, number: int, answer: bytes) -> None:
        """Enter step JOINING with the CSeq and SDP for the target's ACK, then bridge the calls."""
        if self.advance(TransferEvent.SDP_AGREED, answer=answer, acked_as=number):
            self.connect_both()

    def connect_both(self) -> None:
        """Bridge the transferee's and the target's dialog records; this is idempotent."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        moved, new = moved_end(dialog, plan), self.joints.open(plan.new)
        other = self.joints.open(moved.key)
        if new is None or other is None or not (new.is_live and other.is_live):
            self.taker = plan.callee
            self.give_up(b"487 Request Terminated")
            return
        is_caller = bool(plan.open_callee)  # whether the target is the caller in its dialog
        ours = End(plan.new, new.did, plan.callee, not is_caller)
        counts = counted(other, moved.tag, moved.is_caller), counted(new, plan.callee, is_caller)
        flags = MEDIA if is_anchored(new) or is_anchored(other) else 0
        there = Place(ours, new.record().whole_did.encode(), flags)
        here = Place(moved.other, other.record().whole_did.encode(), flags)
        new.change(partial(self.connect, end=ours, partner=here, counts=counts[::-1]))
        if plan.is_known:
            new.change(partial(leave_both, plan=plan))
        if moved.key != self.key:
            other.change(partial(self.connect, end=moved.other, partner=there, counts=counts))

        def note(record: DialogRecord, plan: Plan) -> bool:
            if not _take_step(plan, TransferEvent.LEGS_BRIDGED):
                return False
            plan.offer = b""
            if plan.is_known:  # the consultation call's worker sends the ACK
                plan.answer, plan.acked_as = b"", 0
            gone = End(record.key, dialog.did, plan.tag, bool(plan.is_caller))
            if moved.key == self.key:
                self.connect(record, gone, there, counts)
            else:
                leave_open(record, gone.other, call=Joint.decode(record.joined).call)
            return True

        if self.revise(note):
            self.worker.counters.add(TRANSFERS_JOINED, 1)
        if plan.is_known:
            self.joints.tell(plan.new)
        self.finish()

    def connect(self, record: DialogRecord, end: End, partner: Place, counts: Counts) -> bool:
        """Replace the party `end` in a dialog record with a link to the other call.

        `counts` has the CSeq numbers of the remaining party, then those of its new peer.
        """
        leg = record.callee(end.tag)
        if leg is None:
            return False
        count_from(leg, not end.is_caller, counts[0][0], counts[1][1])
        leave_open(record, end, partner.end, partner.call)
        record.flags |= partner.flags
        if end.is_caller:
            confirm(leg, record)
        record.due = next_due(record, self.worker.wall, self.own.intervals)
        return True

    def finish(self) -> None:
        """Complete a bridged transfer: stop the music, ACK the target and notify the transferor."""
        self.end_interlude()
        if self.acknowledgement is None:  # otherwise the target already has its ACK
            self.acknowledge()
        self.tell(SUCCESS, self.part)

    def acknowledge(self) -> None:
        """Send the ACK for the transfer target's 2xx, or resend it for a retransmission."""
        if self.acknowledgement is None:
            _, plan = self.opened()
            if plan is None or not plan.acked_as:
                return
            self.acknowledgement = self.joints.ack_for(plan)
        if self.acknowledgement is not None:
            self.acknowledgement.send()

    def part(self) -> None:
        """Send BYE to the transferor after the final NOTIFY of a successful transfer."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        joint = joint_in(dialog.payload)
        if joint is None or joint.partner is None:
            if plan.left:
                dialog.change(partial(let_go, tag=plan.tag, now_ms=self.worker.wall_ms))
            self.close()
            self.own.end(dialog, hung_up_by(bool(plan.is_caller)))
            return
        parked = parked_in(dialog.payload)
        parted = Once(self.close)
        # the newly parked party must become retrievable soon
        if parked is not None and plan.has_new_caller(self.key):
            self.worker.layer.timers.start(self.worker.now, PATIENCE_S, parted, 0)
        elif parked is not None and not parked.tag:  # the call was parked at a media server
            vacate(dialog)
        if plan.left or not self.hang_up(parted.report):
            parted.report(0)

    def dismiss(self) -> None:
        """Send BYE to the transferor before the transfer's outcome is known."""
        _, asked = self.opened()

        def report(status: int) -> None:
            _, plan = self.opened()
            if asked is not None and plan is not None and plan.refer == asked.refer:
                self.has_left()  # otherwise another transfer has started meanwhile

        self.hang_up(report)

    def hang_up(self, report: Callable[[int], None]) -> bool:
        """Send BYE to the transferor; return False if its leg is gone."""
        taken: list[int] = []

        def take(record: DialogRecord, plan: Plan) -> bool:
            leg, bit = record.callee(plan.tag), BYE_TO_CALLER if plan.is_caller else BYE_TO_CALLEE
            if leg is None:
                return False
            if not leg.flags & bit:
                take_number(leg, bool(plan.is_caller))
            leg.flags |= bit
            taken[:] = [leg.caller_generated if plan.is_caller else leg.generated]
            return True

        return self.revise(take) and self.say("BYE", taken[0], report, Content())

    def say(
        self, method: str, number: int, report: Callable[[int], None], content: Content
    ) -> bool:
        """Send an in-dialog request to the transferor; return False if its leg is gone."""
        _, plan = self.opened()
        found = None if plan is None else self.joints.found(plan.leaver(self.key))
        if plan is None or found is None:
            return False
        to = found.record, found.leg, bool(plan.is_caller)
        self.own.send(*to, method, number, report, content)
        return True

    # -- failure ----------------------------------------------------------------------------------

    def give_up(self, status: bytes) -> None:
        """Fail a transfer whose target has already answered, and release the target."""
        _, plan = self.opened()
        if plan is not None and plan.step == AGREEING:
            self.note(brought_as=plan.moved_as)
        if plan is not None and plan.is_known:
            give_back(self.joints, plan, status)
        elif plan is not None and self.taker:
            self.drop_taker(plan, self.taker)
        self.fail(status)

    def fail(self, status: bytes) -> None:
        """Enter step FAILED and notify the transferor, which keeps the call."""
        if self.advance(TransferEvent.FAILURE, outcome=status):
            self.worker.counters.add(TRANSFERS_FAILED, 1)
            self.tell(status, self.end_failed)

    def end_failed(self) -> None:
        """Clean up after the failure NOTIFY: restore the call, or end it if the transferor left."""
        if self.interlude is not None and self.interlude.holds_up(self.end_failed):
            return
        if self.settle(b"", self.end_failed):
            return
        dialog, plan = self.opened()
        if dialog is not None and plan is not None and plan.brought_as and plan.has_both:
            self.interlude = self.interlude or Interlude(self, moved_end(dialog, plan))
            self.interlude.give_back(plan)
            return
        left: list[Plan] = []

        def leave(record: DialogRecord, plan: Plan) -> bool:
            if plan.left and not record.joined:
                leave_open(record, plan.leaver(record.key))
            # the transferee is in another dialog
            elif plan.left and is_there(record, bool(plan.is_caller)):
                let_go(record, plan.tag, self.worker.wall_ms)
            left[:] = [plan] if plan.left else []
            return True

        self.revise(leave)
        self.close()
        if left:
            self.joints.end(self.key, hung_up_by(bool(left[0].is_caller)))

    # -- NOTIFY to the transferor -----------------------------------------------------------------

    def tell(self, status: bytes, then: Callable[[], None] | None = None) -> None:
        """Send the transferor a NOTIFY with `status`; with `then`, it is the final one."""
        taken: list[int] = []

        def take(record: DialogRecord, plan: Plan) -> bool:
            leg = record.callee(plan.tag)
            is_news = not plan.brief or then is not None or plan.told in (b"", status)
            if leg is None or plan.silent or plan.left or not is_news:
                return False
            if plan.told != status:
                plan.told, plan.told_as = status, take_number(leg, bool(plan.is_caller))
            taken[:] = [plan.told_as, plan.number]
            return True

        once = Once(then)
        if not self.revise(take):
            once.report(0)
            return
        headers, body = news(taken[1], status, then is not None)
        if then is not None:
            self.worker.layer.timers.start(self.worker.now, PATIENCE_S, once, 0)
        self.say("NOTIFY", taken[0], once.report, Content(headers, body, SIPFRAG))

    # -- hang-ups ---------------------------------------------------------------------------------

    def has_left(self) -> None:
        """Continue the transfer after the transferor's BYE, with music for the transferee."""
        self.note(left=1)
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        # the transferor's session timer ends
        note_timers(self.worker, dialog, {bool(plan.is_caller): None})
        if plan.step in (CALLING, ASKING) and not plan.music:
            self.entertain(moved_end(dialog, plan), play)

    def entertain(self, moved: End, how: Callable[[Anchoring, Dialog, bytes], None]) -> None:
        """Start or stop (`how`) the media relay's music for the transferee, if it has a relay."""
        other, media = self.joints.open(moved.key), self.worker.features.get(Anchoring)
        if other is not None and media is not None:
            how(media, other, caller_of(other) if moved.is_caller else moved.tag)

    def cancel(self) -> None:
        """Cancel the transfer because the original call is ending."""
        self.end_interlude()
        dialog, plan = self.opened()
        if dialog is not None and dialog.is_live:  # no re-INVITE may follow a BYE (§15.1.1)
            self.note(hung_up=1)
        if plan is not None and plan.is_known:
            if plan.step in (ASKING, MOVING):
                self.give_up(b"487 Request Terminated")
        elif plan is not None and plan.step in (MOVING, AGREEING):
            self.drop_taker(plan, plan.callee)  # too late for a CANCEL
        elif self.call is not None:
            self.call.cancel(b"", self.worker.now)

    def end_interlude(self) -> None:
        """End the call to the music-on-hold server, if there is one."""
        _, plan = self.opened()
        dialog = self.joints.open(plan.waits) if plan is not None and plan.waits else None
        if dialog is None or not dialog.is_live:
            return
        taken = [leg.tag for leg in dialog.record().callees if leg.is_confirmed]
        # a worker crashed before sending the ACK
        if taken and dialog.state == DialogState.CONFIRMED_NA:
            self.joints.drop(dialog.key, taken[0])
        else:
            self.joints.end(dialog.key, EndReason.DOWNSTREAM_BYE)

    # -- stored state and timers ------------------------------------------------------------------

    def dialog(self) -> Dialog | None:
        """Return the current state of the dialog in which the transfer was requested."""
        return self.joints.open(self.key)

    def opened(self) -> tuple[Dialog | None, Plan | None]:
        """Return the transfer's dialog and its stored plan; either may be None."""
        dialog = self.dialog()
        return dialog, None if dialog is None or self.is_over else plan_in(dialog.payload)

    def revise(self, change: Change) -> bool:
        """Apply `change` to the plan and its dialog record atomically; False if nothing changed."""
        dialog = self.dialog()

        def edit(record: DialogRecord) -> bool:
            if not record.plan:
                return False
            plan = Plan.decode(record.plan)
            return change(record, plan) and self.joints.keep(record, plan)

        return dialog is not None and not self.is_over and dialog.change(edit)

    def note(self, **values: bytes | int) -> bool:
        """Set fields of the stored plan; without arguments, only mark it as being worked on."""

        def put(record: DialogRecord, plan: Plan) -> bool:
            for name, value in values.items():
                setattr(plan, name, value)
            return True

        return self.revise(put)

    def advance(self, event: TransferEvent, **values: bytes | int) -> bool:
        """Store the step that follows an event, with these fields; False if it is ignored."""

        def put(record: DialogRecord, plan: Plan) -> bool:
            if not _take_step(plan, event):
                return False
            for name, value in values.items():
                setattr(plan, name, value)
            return True

        return self.revise(put)

    def outlive(self) -> None:
        """Mark the transfer as alive, reset its restart count and send any due session refresh."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        self.note(tries=min(plan.tries, 1))
        if text := to_renew(dialog.record(), plan, self.worker.wall):
            self.interlude = self.interlude or Interlude(self, moved_end(dialog, plan))
            self.interlude.renew(plan, text)

    def close(self) -> None:
        """Remove the plan from the dialog record and retire the transfer."""

        def edit(record: DialogRecord) -> bool:
            plan = Plan.decode(record.plan)
            bit = BYE_TO_CALLER if plan.is_caller else BYE_TO_CALLEE
            settle_bye(record, plan.tag, bit, self.worker.wall, self.own.intervals)
            return self.joints.keep(record, None)

        self.end_interlude()
        dialog, plan = self.opened()
        if dialog is not None and plan is not None:
            dialog.change(edit)
        self.retire()

    def take_up(self) -> None:
        """Register the transfer as running on this worker."""
        self.joints.transfers[self.key] = self
        self.start_timer(WATCH)

    def watch(self) -> None:
        """Retire the transfer if its plan is gone and its INVITE is no longer pending."""
        if self.joints.transfers.get(self.key) is not self:
            return
        _, plan = self.opened()
        server = None if self.call is None else self.call.server
        if plan is None and (server is None or server.state > State.PROCEEDING):
            self.retire()
        else:
            self.start_timer(WATCH)

    def retire(self) -> None:
        """Unregister the transfer; it only handles retransmissions for another 64*T1."""
        if self.is_over:
            return
        self.joints.transfers.pop(self.key, None)
        self.call, self.is_over = None, True
        self.start_timer(FORGET)

    def start_timer(self, timer: int) -> None:
        """Start one of the transfer's timers with the transaction timeout (64*T1)."""
        layer = self.worker.layer
        layer.timers.start(self.worker.now, layer.transaction_timeout, self, timer)

    def fire(self, timer: int, now: float) -> None:
        """Handle one of the transfer's timers."""
        if timer == AGAIN:
            self.move_again()
        elif timer == LIMIT and self.hold(lambda: None):
            self.end_interlude()
        elif timer == WATCH:
            self.watch()
        elif timer == FORGET:
            if self.invite is not None:
                self.joints.home.hearers.pop(self.invite.branch, None)
            self.acknowledgement = self.demand = None
            if self.interlude is not None:
                self.interlude.forget()
                self.interlude = None


def _take_step(plan: Plan, event: TransferEvent) -> bool:
    """Apply an event to the step of a transfer; return False if it is ignored."""
    step = next_step(plan.step, event)
    if step is not None:
        plan.step = step
    return step is not None


def moved_end(dialog: Dialog, plan: Plan) -> End:
    """Return the transferee: the transferor's peer, which may be in a bridged dialog."""
    joint = joint_in(dialog.payload)
    if joint is not None and joint.partner is not None and joint.is_caller != plan.is_caller:
        return joint.partner.other
    return End(dialog.key, dialog.did, plan.tag, not plan.is_caller)


def leave_both(record: DialogRecord, plan: Plan) -> bool:
    """Store the plan that ACKs the target and removes the transferor in the consultation call."""
    left = Plan(JOINED, tag=plan.callee, is_caller=int(not plan.open_callee), silent=1)
    left.new, left.callee, left.open_callee = record.key, plan.callee, plan.open_callee
    left.answer, left.acked_as = plan.answer, plan.acked_as
    keep_plan(record, left)
    return True


def let_go(record: DialogRecord, tag: bytes, now_ms: int) -> bool:
    """Mark a leg as ended so that it gets no BYE; return False if it does not exist."""
    leg = record.callee(tag)
    if leg is not None:
        leg.state, leg.ended_ms = DialogState.DELETED, now_ms
    return leg is not None


def hung_up_by(caller: bool) -> EndReason:
    """Return the end reason for a hang-up by the caller (`caller` True) or the callee."""
    return EndReason.DOWNSTREAM_BYE if caller else EndReason.UPSTREAM_BYE


def counted(dialog: Dialog, tag: bytes, is_caller: bool) -> tuple[int, int]:
    """Return the last CSeq sent to a party and the last CSeq received from it."""
    leg = dialog.record().callee(tag) or Leg()
    return last_sent(leg, is_caller), heard(leg, is_caller)
