"""One transfer: the new party is called, and only when it has answered somebody is moved.

    calling   INVITE to the new party, with the last description of who is moved (offering.py)
    moving    what it says goes to who is moved, by a re-INVITE
    agreeing  the new party hears what he says now, if that is something else
    joining   both have agreed, and both records get their open ends
    joined    who has asked for it hears of that, and gets a BYE
    failed    who has asked for it hears why; nothing has changed for anybody

Each step stands in the record (the Plan) before anything is sent. What is sent again by the next
worker has the same branches and numbers, so it is a repetition to whoever gets it.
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

LIMIT, AGAIN, FORGET, WATCH = range(4)  # timers
LIMIT_S: Final = 5.0  # for an answer to an offer; telephones hang up after 32 s (§13.3.1.4)
PATIENCE_S: Final = 2.0  # for the answer to the last NOTIFY, or to a BYE at a parking place
SUCCESS: Final = b"200 OK"
SIPFRAG: Final = b"message/sipfrag;version=2.0"

Change = Callable[[DialogRecord, Plan], bool]
Counts = tuple[tuple[int, int], tuple[int, int]]  # as `counted` has them


class Place(NamedTuple):
    """The open end of a call, that call as call records name it, and what holds for both."""

    end: End
    call: bytes
    flags: int


class Transfer(Timed):
    """What this worker does about a transfer; `key` is the call in which it was asked for."""

    def __init__(self, joints: MovedCalls, key: bytes) -> None:
        self.joints = joints
        self.worker = joints.worker
        self.own = joints.own
        self.key = key
        self.call: ServerRequest | None = None  # the INVITE to the new party
        self.invite: Message | None = None  # as it came in: its answers outlast the plan
        self.early: Message | None = None  # the last 183: some describe their media only there
        self.taker = b""  # the tag of who has answered
        self.dropped: dict[End, Acknowledgement] = {}  # of who have answered in vain
        self.demand: Demand | None = None  # for an offer of who is moved
        self.gives_way = False  # a re-INVITE of ours has crossed another, and will be repeated
        self.pauses = 0  # how often that was so
        self.acknowledgement: Acknowledgement | None = None
        self.interlude: Interlude | None = None  # who is moved waits at a media server
        self.is_holding = False  # who has asked for it has yet to answer what puts him on hold
        self.is_over = False  # a plan in that call is the next transfer's

    # -- what the new party says ------------------------------------------------------------------

    def hear(self, response: Message) -> None:
        """An answer to the INVITE."""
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
        """Somebody has taken the call: who is moved gets his offer."""
        dialog, plan = self.opened()
        if dialog is None or plan is None or plan.step in (JOINED, FAILED):
            if response.to_tag == self.taker:
                self.acknowledge()  # it has not got there
            else:
                self.turn_away(response, self.invite)
            return
        if self.interlude is not None and self.interlude.holds_up(partial(self.answered, response)):
            return
        if plan.callee not in (b"", response.to_tag):
            self.turn_away(response, self.invite)
            return
        if self.taker:  # repeated
            self.acknowledge()
            return
        self.taker, plan.callee = response.to_tag, response.to_tag
        plan.offer = description_of(response)
        if not plan.offer and self.early is not None and self.early.to_tag == self.taker:
            plan.offer = description_of(self.early)
        if plan.offered:  # nobody has to be asked for what its ACK says
            plan.acked_as = self.invited_as(plan)
        if plan.offer:
            self.begin_move(plan)
        else:
            self.give_up(b"488 Not Acceptable Here")

    def turn_away(self, response: Message, invite: Message | None) -> Acknowledgement | None:
        """Hang up on somebody who has answered an INVITE of ours in vain."""
        is_offer = invite is None or not description_of(invite)
        answer = on_hold(description_of(response)) if is_offer else b""
        return self.drop(key_of(response.call_id, response.from_tag), response.to_tag, answer)

    def drop_taker(self, plan: Plan, tag: bytes) -> None:
        """Hang up on the new party."""
        answer = b"" if plan.offered else on_hold(plan.offer)
        self.acknowledgement = self.drop(plan.new, tag, answer)

    def drop(self, key: bytes, tag: bytes, answer: bytes) -> Acknowledgement | None:
        """Send ACK and BYE; from then on that ACK alone."""
        end = End(key, b"", tag, False)
        if end in self.dropped:
            self.dropped[end].send()
        elif (ack := self.joints.drop(key, tag, answer)) is not None:
            self.dropped[end] = ack
        return self.dropped.get(end)

    def invited_as(self, plan: Plan) -> int:
        """The last CSeq that the new party has seen."""
        new = self.joints.open(plan.new)
        leg = None if new is None else new.record().callee(plan.callee)
        return 0 if leg is None else last_sent(leg, bool(plan.open_callee))

    def begin_move(self, wanted: Plan) -> None:
        """Note what the new party says, and let who is moved hear it."""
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
        """What who has been asked before offers is there, or nothing will come."""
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
            self.acknowledge()  # that may not have gone out
            Correction(self, plan).begin()

    # -- who is moved -----------------------------------------------------------------------------

    def move(self) -> None:
        """Let who is moved hear what the new party says, or ask him for an offer."""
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
            return  # that was the answer to an offer of his
        elif not self.settle(b"", self.move):
            Move(self, moved, plan.offer).begin()

    def ask(self, then: Then) -> None:
        """Have who is moved make an offer, unless he has made one that is open."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        if self.demand is not None and self.demand.said and not self.demand.is_settled:
            then(self.demand.said, self.demand.said)
            return
        if plan.held:
            self.note(held=b"", held_as=0)  # he has an answer to his last one
        self.demand = Demand(self, moved_end(dialog, plan), then)
        self.demand.begin()

    def settle(self, answer: bytes, then: Callable[[], None]) -> bool:
        """Answer an offer of who is moved, if one is open; without an answer he is on hold."""
        dialog, plan = self.opened()
        if dialog is None or plan is None or plan.held or not plan.held_as:
            return False
        self.demand = self.demand or Demand(self, moved_end(dialog, plan), nothing)
        self.demand.cseq = plan.held_as
        return self.demand.answer(answer, then)

    def hold(self, then: Callable[[], None]) -> bool:
        """Put who is moved on hold, if nobody has answered his offer so far."""
        _, plan = self.opened()
        return plan is not None and plan.step == CALLING and self.settle(b"", then)

    def limit(self, seconds: float = LIMIT_S) -> None:
        """Leave his offer open for this long."""
        self.worker.layer.timers.start(self.worker.now, seconds, self, LIMIT)

    def pause(self) -> None:
        """A re-INVITE has crossed another, which may come first."""
        self.pauses += 1
        if self.pauses > ROUNDS:
            self.give_up(b"491 Request Pending")
            return
        self.gives_way = self.advance(TransferEvent.GLARE, moved_as=0)
        self.worker.layer.timers.start(self.worker.now, PAUSE_S, self, AGAIN)

    def move_again(self) -> None:
        """Ask who is moved once more, with a new number."""
        self.gives_way = False
        _, plan = self.opened()
        if plan is not None and plan.step == MOVING:
            self.move()

    def bring_answer(self, response: Message) -> None:
        """The engines of both calls see the answer, if there are any; then the new party."""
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
        """Join both at once, if the new party has refused our offer to make its own (§14.1)."""
        _, plan = self.opened()
        if not self.gives_way or plan is None or not plan.acked_as or plan.new != key:
            return False
        self.gives_way = False
        self.join(plan.acked_as, b"")
        return True

    # -- joined -----------------------------------------------------------------------------------

    def join(self, number: int, answer: bytes) -> None:
        """Note what the new party is to get in its ACK: from here on nobody is asked again."""
        if self.advance(TransferEvent.SDP_AGREED, answer=answer, acked_as=number):
            self.connect_both()

    def connect_both(self) -> None:
        """Put the open ends of both calls back to back; it may be done twice."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        moved, new = moved_end(dialog, plan), self.joints.open(plan.new)
        other = self.joints.open(moved.key)
        if new is None or other is None or not (new.is_live and other.is_live):
            self.taker = plan.callee
            self.give_up(b"487 Request Terminated")
            return
        is_caller = bool(plan.open_callee)  # the new party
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
            if plan.is_known:  # whoever has that call sends the ACK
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
        """Put the open end of another call into the place of one of a record's ends.

        `counts` are those of who stays here, then of who talks to him from now on.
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
        """What is left to do once both calls are joined."""
        self.end_interlude()
        if self.acknowledgement is None:  # else the new party has had it before
            self.acknowledge()
        self.tell(SUCCESS, self.part)

    def acknowledge(self) -> None:
        """The ACK of the new party's answer, as often as that is repeated."""
        if self.acknowledgement is None:
            _, plan = self.opened()
            if plan is None or not plan.acked_as:
                return
            self.acknowledgement = self.joints.ack_for(plan)
        if self.acknowledgement is not None:
            self.acknowledgement.send()

    def part(self) -> None:
        """Who has asked for the transfer has heard that it is done: he gets a BYE."""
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
        if parked is not None and plan.has_new_caller(self.key):  # who waits now is to be fetched
            self.worker.layer.timers.start(self.worker.now, PATIENCE_S, parted, 0)
        elif parked is not None and not parked.tag:  # he has waited with somebody who plays
            vacate(dialog)
        if plan.left or not self.hang_up(parted.report):
            parted.report(0)

    def dismiss(self) -> None:
        """Hang up on who has asked for it before it is known how it goes."""
        _, asked = self.opened()

        def report(status: int) -> None:
            _, plan = self.opened()
            if asked is not None and plan is not None and plan.refer == asked.refer:
                self.has_left()  # else the next transfer has begun meanwhile

        self.hang_up(report)

    def hang_up(self, report: Callable[[int], None]) -> bool:
        """Send who has asked for it a BYE; False: he is not there any more."""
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
        """Send a request to who has asked for it; False: he is not there any more."""
        _, plan = self.opened()
        found = None if plan is None else self.joints.found(plan.leaver(self.key))
        if plan is None or found is None:
            return False
        to = found.record, found.leg, bool(plan.is_caller)
        self.own.send(*to, method, number, report, content)
        return True

    # -- failed -----------------------------------------------------------------------------------

    def give_up(self, status: bytes) -> None:
        """The new party has answered, but who was to be moved does not talk to it."""
        _, plan = self.opened()
        if plan is not None and plan.step == AGREEING:
            self.note(brought_as=plan.moved_as)
        if plan is not None and plan.is_known:
            give_back(self.joints, plan, status)
        elif plan is not None and self.taker:
            self.drop_taker(plan, self.taker)
        self.fail(status)

    def fail(self, status: bytes) -> None:
        """Nobody is moved: who has asked for it talks on."""
        if self.advance(TransferEvent.FAILURE, outcome=status):
            self.worker.counters.add(TRANSFERS_FAILED, 1)
            self.tell(status, self.end_failed)

    def end_failed(self) -> None:
        """Who has asked for it has heard that it has failed; if he has left, nobody is there."""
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
            elif plan.left and is_there(record, bool(plan.is_caller)):  # who waits is elsewhere
                let_go(record, plan.tag, self.worker.wall_ms)
            left[:] = [plan] if plan.left else []
            return True

        self.revise(leave)
        self.close()
        if left:
            self.joints.end(self.key, hung_up_by(bool(left[0].is_caller)))

    # -- what is told -----------------------------------------------------------------------------

    def tell(self, status: bytes, then: Callable[[], None] | None = None) -> None:
        """Tell who has asked for the transfer how it goes; with `then`, for the last time."""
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

    # -- who leaves -------------------------------------------------------------------------------

    def has_left(self) -> None:
        """Who has asked for it has hung up: it goes on, with music for the other one."""
        self.note(left=1)
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        note_timers(self.worker, dialog, {bool(plan.is_caller): None})  # he refreshes nothing more
        if plan.step in (CALLING, ASKING) and not plan.music:
            self.entertain(moved_end(dialog, plan), play)

    def entertain(self, moved: End, how: Callable[[Anchoring, Dialog, bytes], None]) -> None:
        """Begin or end the music for who is to be moved, if his call has an engine."""
        other, media = self.joints.open(moved.key), self.worker.features.get(Anchoring)
        if other is not None and media is not None:
            how(media, other, caller_of(other) if moved.is_caller else moved.tag)

    def cancel(self) -> None:
        """Nobody is left whom the new party could talk to."""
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
        """Nobody waits at a media server any more."""
        _, plan = self.opened()
        dialog = self.joints.open(plan.waits) if plan is not None and plan.waits else None
        if dialog is None or not dialog.is_live:
            return
        taken = [leg.tag for leg in dialog.record().callees if leg.is_confirmed]
        if taken and dialog.state == DialogState.CONFIRMED_NA:  # a worker has died before its ACK
            self.joints.drop(dialog.key, taken[0])
        else:
            self.joints.end(dialog.key, EndReason.DOWNSTREAM_BYE)

    # -- inside -----------------------------------------------------------------------------------

    def dialog(self) -> Dialog | None:
        """The call in which it was asked for, as it is now."""
        return self.joints.open(self.key)

    def opened(self) -> tuple[Dialog | None, Plan | None]:
        """That call, and the plan in its record, if there is one."""
        dialog = self.dialog()
        return dialog, None if dialog is None or self.is_over else plan_in(dialog.payload)

    def revise(self, change: Change) -> bool:
        """Change the plan, and what else stands in its record, in one step."""
        dialog = self.dialog()

        def edit(record: DialogRecord) -> bool:
            if not record.plan:
                return False
            plan = Plan.decode(record.plan)
            return change(record, plan) and self.joints.keep(record, plan)

        return dialog is not None and not self.is_over and dialog.change(edit)

    def note(self, **values: bytes | int) -> bool:
        """Write something into the plan; nothing: that somebody is at it."""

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
        """Note that somebody is at it, and has been for a while; a session may need a refresh."""
        dialog, plan = self.opened()
        if dialog is None or plan is None:
            return
        self.note(tries=min(plan.tries, 1))
        if text := to_renew(dialog.record(), plan, self.worker.wall):
            self.interlude = self.interlude or Interlude(self, moved_end(dialog, plan))
            self.interlude.renew(plan, text)

    def close(self) -> None:
        """Nothing is left to do."""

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
        """This worker is at it from here on."""
        self.joints.transfers[self.key] = self
        self.start_timer(WATCH)

    def watch(self) -> None:
        """Retire if the record of the call has gone before the last answer has come."""
        if self.joints.transfers.get(self.key) is not self:
            return
        _, plan = self.opened()
        server = None if self.call is None else self.call.server
        if plan is None and (server is None or server.state > State.PROCEEDING):
            self.retire()
        else:
            self.start_timer(WATCH)

    def retire(self) -> None:
        """Only repetitions come from here on."""
        if self.is_over:
            return
        self.joints.transfers.pop(self.key, None)
        self.call, self.is_over = None, True
        self.start_timer(FORGET)

    def start_timer(self, timer: int) -> None:
        """Wait for as long as a transaction may last."""
        layer = self.worker.layer
        layer.timers.start(self.worker.now, layer.transaction_timeout, self, timer)

    def fire(self, timer: int, now: float) -> None:
        """A moment that was waited for."""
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
    """Who is moved: whoever talks to the one who has asked for it."""
    joint = joint_in(dialog.payload)
    if joint is not None and joint.partner is not None and joint.is_caller != plan.is_caller:
        return joint.partner.other
    return End(dialog.key, dialog.did, plan.tag, not plan.is_caller)


def leave_both(record: DialogRecord, plan: Plan) -> bool:
    """Who has transferred leaves the call with the new party as well, which gets its ACK."""
    left = Plan(JOINED, tag=plan.callee, is_caller=int(not plan.open_callee), silent=1)
    left.new, left.callee, left.open_callee = record.key, plan.callee, plan.open_callee
    left.answer, left.acked_as = plan.answer, plan.acked_as
    keep_plan(record, left)
    return True


def let_go(record: DialogRecord, tag: bytes, now_ms: int) -> bool:
    """Who has hung up needs no BYE."""
    leg = record.callee(tag)
    if leg is not None:
        leg.state, leg.ended_ms = DialogState.DELETED, now_ms
    return leg is not None


def hung_up_by(caller: bool) -> EndReason:
    """Why a call has ended, if one side is as good as gone."""
    return EndReason.DOWNSTREAM_BYE if caller else EndReason.UPSTREAM_BYE


def counted(dialog: Dialog, tag: bytes, is_caller: bool) -> tuple[int, int]:
    """The last CSeq that one side of a call has seen, and the last that it has sent."""
    leg = dialog.record().callee(tag) or Leg()
    return last_sent(leg, is_caller), heard(leg, is_caller)
