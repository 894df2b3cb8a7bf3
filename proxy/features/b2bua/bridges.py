"""What a worker does in calls whose ends are moved, and where messages of theirs meet it.

The tracker of calls (dialogs/call_tracker.py) asks here about every message of such a call; its
record says so by a flag, and all others pay nothing for it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.relay import Relay
from proxy.dialog.bridge import (
    AGREEING,
    ASKING,
    CALLING,
    FAILED,
    JOINED,
    JOINING,
    MOVING,
    OFFERING,
    STARTING,
    End,
    Joint,
    Plan,
    is_joint,
    joint_in,
    last_sent,
    names_shown,
    parked_in,
    plan_in,
)
from proxy.dialog.cseq_shift import came_as
from proxy.dialog.decoded import Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import AT_INVITE_CSEQ
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.topology_hiding import hidden_in, hidden_with, nameless
from proxy.dialog.tracker import Tracker
from proxy.dialog.validation import other_side
from proxy.features.b2bua.attended_transfer import Question
from proxy.features.b2bua.bridged_calls import MovedCalls, find_tag
from proxy.features.b2bua.bridged_media import JoinedStreams, with_values
from proxy.features.b2bua.local_leg import is_ours
from proxy.features.b2bua.parking import call_for, look_after
from proxy.features.b2bua.reinvite import Refresh, note_answer
from proxy.features.b2bua.transfer import Transfer, hung_up_by
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.cseq import renumber
from proxy.features.media.anchoring import Anchoring
from proxy.features.topology_hiding.b2bua_tags import as_meant
from proxy.features.topology_hiding.call_ids import call_id_meant
from proxy.features.topology_hiding.session_timers import note_told
from proxy.features.uac.dialog_requests import Hear, OwnRequests, name_of, plan_byes
from proxy.shm.words import get_u32
from proxy.sip.header_ids import CALL_ID, CSEQ, FROM, TO
from proxy.sip.message import Message, parse
from proxy.sip.sdp import description_of

AS_EVER: Final = 1  # in the place of a status: a request goes on as in any call
GOES_ON: Final = 0
ANSWER: Final = b"SIP/2.0 "
TRIES: Final = 3  # to go on with a transfer that may be why its workers die
CHANGING: Final = ("INVITE", "UPDATE")
HARMLESS: Final = ("INFO", "OPTIONS")  # if nobody hears them
FORSAKEN_MS: Final = 5_000  # a dead worker's calls are taken up before
SETTLING: Final = (MOVING, AGREEING, JOINING)  # both sides hear where the other one is
Resume = Callable[[Dialog, Plan], None]


class Joints(MovedCalls):
    """The joints of one worker's calls. `resume` begins what stands in a record (resuming.py)."""

    def __init__(self, worker: WorkerContext, tracker: Tracker, own: OwnRequests) -> None:
        super().__init__(worker, tracker, own)
        self.resume: Resume | None = None

    def transfer(self, key: bytes) -> Transfer:
        """The transfer that was asked for in a call, which a dead worker may have begun."""
        found: Transfer = self.transfers.get(key) or Transfer(self, key)
        return found

    # -- requests of the sides --------------------------------------------------------------------

    def follow(self, relay: Relay, dialog: Dialog) -> int:
        """A request within such a call: AS_EVER, GOES_ON to the other call, or its answer."""
        joint, plan = joint_in(dialog.payload), plan_in(dialog.payload)
        method = relay.message.method
        if joint is not None and bool(joint.is_caller) == dialog.from_caller:
            return self.left(dialog, method)
        if joint is not None and joint.is_caller and joint.tag not in (b"", find_tag(dialog)):
            return in_vain(dialog, relay.message)
        if method == "BYE":
            return self.hangs_up(relay.message, dialog, plan)
        ours = self.ours(dialog)
        if ours is not None:
            return self.own_side.within(relay, dialog, ours)
        partner = self.partner(dialog)
        if partner is None:
            is_moving = plan is not None and (
                plan.step in SETTLING or plan.brought_as > 0 or plan.held_as > 0
            )
            transfers = list(self.transfers.values())
            if method in CHANGING and any(each.yields_to(dialog.key) for each in transfers):
                found = self.tracker.find(relay.message)
                return 481 if found is None else self.follow(relay, found)
            is_alone = joint is not None or (plan is not None and plan.left > 0)
            if dialog.is_live and (is_alone or (is_moving and method in CHANGING)):
                return 200 if method in HARMLESS else 491  # which ends no call (RFC 5057 §5.1)
            return AS_EVER
        if not partner.is_live:
            return 481
        dialog.requested(relay.message)
        self.cross(relay, partner)
        return GOES_ON

    def left(self, dialog: Dialog, method: str) -> int:
        """Somebody in whose place another one is says something more."""
        if method != "BYE":
            return 481
        self.transfer(dialog.key).has_left()
        return 200

    def hangs_up(self, bye: Message, dialog: Dialog, plan: Plan | None) -> int:
        """One side has hung up: so does the other, where there is one, or somebody else comes."""
        parked = None if plan is not None or dialog.from_caller else parked_in(dialog.payload)
        if parked is not None and not parked.tag and call_for(self, dialog, parked):
            self.transfer(dialog.key).has_left()
            return 200
        if plan is not None and plan.step in (CALLING, ASKING, *SETTLING):
            has_asked = bool(plan.is_caller) == dialog.from_caller
            if has_asked and not plan.cancels:
                self.transfer(dialog.key).has_left()
                return 200
            if has_asked:  # he does not want to hear how it has ended
                self.transfer(dialog.key).note(silent=1)
            self.transfer(dialog.key).cancel()
        elif plan is not None:
            self.transfer(dialog.key).end_interlude()
        is_open = joint_in(dialog.payload) is not None or is_ours(dialog)
        if not is_open and (plan is None or not plan.left):
            return AS_EVER
        partner = self.plan_end(dialog)
        dialog.hung_up(bye.cseq, 200)
        if partner is not None:
            self.tell(partner.key)
        return 200

    def end_partner(self, dialog: Dialog, reason: EndReason | None = None) -> None:
        """A call has ended: so does the one that it is joined with."""
        partner = self.plan_end(dialog, reason)
        if partner is not None:
            self.tell(partner.key)

    def plan_end(self, dialog: Dialog, reason: EndReason | None = None) -> Dialog | None:
        """Note in the other one of two joined calls that it ends; without a reason by a BYE."""
        partner = self.partner(dialog)
        if partner is None or not partner.is_live:
            return None
        why, wall = reason or hung_up_by(partner.from_caller), self.worker.wall
        partner.change(lambda record: plan_byes(record, why, wall))
        return partner

    def ours(self, dialog: Dialog) -> Dialog | None:
        """The call whose callee we are ourselves, if he gets what is said in this one."""
        found = (each for each in (dialog, self.partner(dialog)) if each and is_ours(each))
        return next(found, None)

    def takes(self, relay: Relay, dialog: Dialog) -> bool:
        """An ACK, or a CANCEL: whether it is for ourselves."""
        ours = self.ours(dialog)
        if ours is not None and relay.message.method == "ACK":
            self.own_side.acknowledged(relay.message, ours)
        return ours is not None

    def passes(self, relay: Relay, dialog: Dialog) -> bool:
        """An ACK, or a CANCEL, of a joined call: whether it goes to the other one."""
        partner = self.partner(dialog)
        joint = joint_in(dialog.payload)
        if partner is None or joint is None or bool(joint.is_caller) == dialog.from_caller:
            return False
        self.cross(relay, partner)
        return True

    def cross(self, relay: Relay, partner: Dialog) -> None:
        """Let a request go on in the other call, as if its open end had sent it."""
        record = partner.record()
        leg = record.callee(find_tag(partner)) or Leg()
        partner.requested(relay.message)
        sender, receiver = names_shown(record, leg, not partner.from_caller)
        relay.rename(FROM, sender)
        relay.rename(TO, receiver)
        if record.call_id != relay.message.call_id:
            relay.rename(CALL_ID, record.call_id)
        target, relay.left = other_side(partner)
        relay.request_uri = target or relay.request_uri
        relay.drop_last = True  # whatever stands there: it is written anew
        relay.loop = -1
        relay.tokens = b""
        side = record.caller if not partner.from_caller else leg
        relay.leave_by = self.worker.identity.sockets.get(side.socket, -1)
        relay.dialog = partner
        if relay.hiding is None and (hidden := hidden_with(record, leg)) is not None:
            relay.hiding = nameless(hidden)
        renumber(relay, partner)

    def as_asked(self, response: Message) -> Message | None:
        """An answer from the other call without a transaction, as who has asked has to see it.

        None: it belongs to no joined call.
        """
        dialog = self.tracker.find(response)
        if dialog is None or not is_joint(dialog.payload):
            return None
        if response.cseq == get_u32(dialog.payload, AT_INVITE_CSEQ) and dialog.from_caller:
            return None  # to the INVITE itself
        partner, joint = self.partner(dialog), joint_in(dialog.payload)
        if partner is None or joint is None or bool(joint.is_caller) != dialog.from_caller:
            return None
        record = partner.record()
        asked_by_caller = not partner.from_caller
        leg = record.callee(find_tag(partner)) or Leg()
        other, own = names_shown(record, leg, asked_by_caller)
        number = came_as(dialog.payload, dialog.leg, not dialog.from_caller, response.cseq)
        values = {FROM: own, TO: other, CSEQ: b"%d %b" % (number, response.cseq_method.encode())}
        if record.call_id == response.call_id:
            return with_values(response, values)
        message = with_values(response, {**values, CALL_ID: record.call_id})
        here, hand_over = self.worker.identity.listeners[0], self.worker.hand_over
        if hand_over is not None and hand_over(0, here.sockaddr, message.data):
            return response  # which nobody takes for ours: who has asked is with another worker
        return message

    def streams(self, dialog: Dialog) -> JoinedStreams | None:
        """The engines that a description passes which crosses a joint; None: there are none.

        `dialog` is that of who speaks, or the other one as if its open end had spoken.
        """
        media, joint, other = (
            self.worker.features.get(Anchoring),
            joint_in(dialog.payload),
            self.partner(dialog),
        )
        if media is None or joint is None or other is None:
            return None
        if bool(joint.is_caller) != dialog.from_caller:
            return JoinedStreams(media, dialog, other)
        other.from_caller = not other.from_caller
        return JoinedStreams(media, other, dialog)

    def refreshed(self, dialog: Dialog, contact: bytes, reached: bytes) -> None:
        """A side has moved, as who is in the other call has just heard."""
        partner = self.partner(dialog)
        if partner is not None:
            partner.from_caller = not partner.from_caller
            partner.refreshed(contact, reached, b"", b"")

    def described(self, dialog: Dialog, request: Message, answer: Message) -> None:
        """A request from the other call has its 2xx: either record keeps what its side has got."""
        partner = self.partner(dialog)
        if partner is not None:
            for call, is_caller, message in (
                (dialog, not dialog.from_caller, request),
                (partner, not partner.from_caller, answer),
            ):
                end = End(call.key, call.did, find_tag(call), is_caller)
                note_told(call, end, description_of(message))

    def is_being_moved(self, key: bytes) -> bool:
        """Whether a transfer in the other call has come to re-INVITEs for who is in this one."""
        dialog = self.open(key)
        partner = None if dialog is None else self.partner(dialog)
        plan = None if partner is None else plan_in(partner.payload)
        return plan is not None and plan.step in SETTLING

    # -- unasked ----------------------------------------------------------------------------------

    def hearer(self, end: End) -> Hear:
        """Who hears what a side of any call answers to a ping by re-INVITE or UPDATE."""
        return Refresh(self, end).hear

    def look(self, dialog: Dialog) -> None:
        """Something is due in such a call: go on with what a dead worker or a command has begun."""
        plan = plan_in(dialog.payload)
        transfer = self.transfers.get(dialog.key)
        if plan is None:
            parked = parked_in(dialog.payload)
            if parked is not None:
                look_after(self, dialog, parked)
            return
        if plan.step == OFFERING:
            question = self.questions.get(dialog.key) or Question(self.transfer(dialog.key), plan)
            if plan.outcome:
                question.close(plan)
            elif dialog.key not in self.questions:
                self.questions[dialog.key] = question
                question.begin()
            return
        has_to_call = self.has_to_call(plan)
        if plan.step in (ASKING, MOVING, AGREEING) and not has_to_call:
            if transfer is None:
                transfer = Transfer(self, dialog.key)
                transfer.take_up()
            transfer.note()
            transfer.go_on()
            return
        if transfer is not None:
            transfer.outlive()
            return
        if has_to_call and plan.tries < TRIES and self.resume is not None:
            self.transfer(dialog.key).note(tries=plan.tries + 1)
            self.resume(dialog, plan)
            return
        transfer = Transfer(self, dialog.key)
        transfer.take_up()
        if plan.step == JOINING:
            transfer.connect_both()
        elif plan.step == JOINED:
            question = self.questions.pop(dialog.key, None)
            transfer.finish()
            if question is not None:  # its answer may come again
                question.acknowledgement = transfer.acknowledgement
        elif plan.step == FAILED:
            transfer.tell(plan.outcome, transfer.end_failed)
        else:
            transfer.fail(self.outcome(plan.new) or b"500 Server Internal Error")

    def has_to_call(self, plan: Plan) -> bool:
        """Whether the new party is called, or again: nobody knows what it says, or will say."""
        if plan.step not in (STARTING, CALLING, MOVING) or plan.is_known or plan.acked_as:
            return False
        return not self.outcome(plan.new)

    def told(self, data: bytes) -> None:
        """Another worker wants us to look at a call, or has got an answer to what we have asked."""
        said = data.split(b"\r\n", 3)[3]
        if said.startswith(ANSWER):
            self.worker.layer.receive(parse(said), self.worker.now)
        else:
            self.own.look(said)

    def brings_on(self, response: Message) -> bool:
        """An answer to nothing that is known here: whether the worker of a joined call gets it.

        It has spoken in this call, for whoever is moved is in this one. Or somebody has taken a
        call that is not wanted any more, and the worker is dead that would have told him so.
        """
        answer = as_meant(self.worker.signer, response)
        call_id = call_id_meant(self.worker.signer, answer.call_id)
        if call_id != answer.call_id:
            answer = with_values(answer, {CALL_ID: call_id})
        dialog = self.tracker.find(answer)
        joint = None if dialog is None else joint_in(dialog.payload)
        if dialog is not None and joint is not None and self.is_forsaken(answer, dialog, joint):
            self.drop(dialog.key, answer.to_tag)
            return True
        if dialog is not None and joint is not None and is_too_late(answer, dialog, joint):
            self.turn_away(answer, dialog)
            return True
        if joint is not None and joint.key and self.bring(joint.key, response.data):
            return True
        return dialog is not None and self.acknowledges(answer, dialog)

    def turn_away(self, answer: Message, dialog: Dialog) -> None:
        """ACK and BYE for a second callee (RFC 3261 §13.2.2.4); from then on that ACK alone."""
        leg = dialog.record().callee(answer.to_tag)
        if leg is not None and leg.is_confirmed:
            self.drop(dialog.key, answer.to_tag)
        else:
            self.acknowledge(End(dialog.key, dialog.did, answer.to_tag, False), answer.cseq, b"")

    def acknowledges(self, answer: Message, dialog: Dialog) -> bool:
        """Send the ACK of a re-INVITE for whose answer nobody waits any more; False: it is another.

        The worker that has sent it may have died before the ACK left. An UPDATE needs none, but
        what its answer says of session and Contact is noted likewise.
        """
        hidden = hidden_in(dialog.payload, dialog.leg)
        number = answer.cseq + (0 if hidden is None else hidden.shift(dialog.from_caller))
        is_first = dialog.from_caller and number == get_u32(dialog.payload, AT_INVITE_CSEQ)
        method = answer.cseq_method
        if method not in CHANGING or not 200 <= answer.status < 300 or is_first:
            return False
        calls = [each for each in (dialog, self.partner(dialog)) if each is not None]
        plans = [plan_in(each.payload) for each in calls]
        if method == "INVITE" and any(plan is not None and plan.step != JOINED for plan in plans):
            return False
        end = End(dialog.key, dialog.did, find_tag(dialog), not dialog.from_caller)
        leg = dialog.record().callee(end.tag) or Leg()
        last = name_of(end, method, last_sent(leg, end.is_caller))
        if answer.branch == self.worker.signer.own_branch(last):  # else late, or made up
            note_answer(self, end, answer)
        return method == "UPDATE" or self.acknowledge(end, number, b"") is not None

    def is_forsaken(self, answer: Message, dialog: Dialog, joint: Joint) -> bool:
        """Whether nobody has gone on with a call since it was taken, or is going to."""
        if joint.key or not joint.is_caller or answer.cseq_method != "INVITE":
            return False
        if self.is_wanted(dialog.key, joint.asked_in):
            return False
        since_ms = self.worker.wall_ms - dialog.record().answered_ms
        is_waiting = dialog.state == DialogState.CONFIRMED_NA and since_ms > FORSAKEN_MS
        return is_waiting and 200 <= answer.status < 300

    def is_wanted(self, key: bytes, asked_in: bytes) -> bool:
        """Whether the transfer goes on for which a call was made."""
        asking = self.open(asked_in) if asked_in else None
        plan = None if asking is None or not asking.is_live else plan_in(asking.payload)
        if plan is None or plan.step in (JOINED, FAILED):
            return False
        return key in (asked_in, plan.new, plan.waits)

    def ended(self, dialog: Dialog, reason: EndReason) -> None:
        """A call has ended by us: so does the one that it is joined with, or was to be."""
        self.transfer(dialog.key).cancel()
        self.end_partner(dialog, reason)


def is_too_late(answer: Message, dialog: Dialog, joint: Joint) -> bool:
    """Whether another callee than who is talked to has taken a call of ours."""
    is_other = bool(joint.is_caller) and joint.tag not in (b"", find_tag(dialog))
    is_taken = answer.cseq_method == "INVITE" and 200 <= answer.status < 300
    return is_other and is_taken and dialog.from_caller


def in_vain(dialog: Dialog, request: Message) -> int:
    """Another callee than who is talked to says something: his BYE ends his own dialog alone."""
    if request.method != "BYE":
        return 481
    dialog.hung_up(request.cseq, 200)
    return 200


def join_calls(worker: WorkerContext, tracker: Tracker) -> Joints:
    """Let a worker that tracks calls move their ends."""
    joints = Joints(worker, tracker, OwnRequests(worker, tracker))
    if CallTracker in worker.features:
        worker.features[CallTracker].joints = joints
    return joints
