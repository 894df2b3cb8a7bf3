"""Message handling for bridged calls: those that are transferred, in transfer or parked.

`CallTracker` delegates every message of such a call here. A flag in the dialog record marks these
calls, so all others have no overhead.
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

AS_EVER: Final = 1  # instead of a status: forward the request normally
GOES_ON: Final = 0
ANSWER: Final = b"SIP/2.0 "
TRIES: Final = 3  # limit on resuming a transfer, which may itself be crashing the workers
CHANGING: Final = ("INVITE", "UPDATE")
HARMLESS: Final = ("INFO", "OPTIONS")  # safe to acknowledge without forwarding
FORSAKEN_MS: Final = 5_000  # a crashed worker's calls are resumed sooner than this
SETTLING: Final = (MOVING, AGREEING, JOINING)  # steps that exchange SDP between the parties
Resume = Callable[[Dialog, Plan], None]


class Joints(MovedCalls):
    """One worker's bridged calls. `resume` restarts a transfer from its stored plan."""

    def __init__(self, worker: WorkerContext, tracker: Tracker, own: OwnRequests) -> None:
        super().__init__(worker, tracker, own)
        self.resume: Resume | None = None

    def transfer(self, key: bytes) -> Transfer:
        """Return a dialog's running transfer, or a new `Transfer` object for its stored plan."""
        found: Transfer = self.transfers.get(key) or Transfer(self, key)
        return found

    # -- requests from the parties ----------------------------------------------------------------

    def follow(self, relay: Relay, dialog: Dialog) -> int:
        """Handle an in-dialog request of a bridged call.

        Return AS_EVER to forward it normally, GOES_ON if it was redirected to the other leg, or a
        status to reply with.
        """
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
                # 491 does not end the dialog (RFC 5057 §5.1)
                return 200 if method in HARMLESS else 491
            return AS_EVER
        if not partner.is_live:
            return 481
        dialog.requested(relay.message)
        self.cross(relay, partner)
        return GOES_ON

    def left(self, dialog: Dialog, method: str) -> int:
        """Return the status for a request from a party that was replaced: 200 for BYE, else 481."""
        if method != "BYE":
            return 481
        self.transfer(dialog.key).has_left()
        return 200

    def hangs_up(self, bye: Message, dialog: Dialog, plan: Plan | None) -> int:
        """Handle a BYE: end the other leg, or let a pending transfer or parking continue."""
        parked = None if plan is not None or dialog.from_caller else parked_in(dialog.payload)
        if parked is not None and not parked.tag and call_for(self, dialog, parked):
            self.transfer(dialog.key).has_left()
            return 200
        if plan is not None and plan.step in (CALLING, ASKING, *SETTLING):
            has_asked = bool(plan.is_caller) == dialog.from_caller
            if has_asked and not plan.cancels:
                self.transfer(dialog.key).has_left()
                return 200
            if has_asked:  # the transferor needs no final NOTIFY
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
        """End the dialog that is bridged with `dialog`, if there is one."""
        partner = self.plan_end(dialog, reason)
        if partner is not None:
            self.tell(partner.key)

    def plan_end(self, dialog: Dialog, reason: EndReason | None = None) -> Dialog | None:
        """Mark the other leg for termination and return it; the default reason is a BYE."""
        partner = self.partner(dialog)
        if partner is None or not partner.is_live:
            return None
        why, wall = reason or hung_up_by(partner.from_caller), self.worker.wall
        partner.change(lambda record: plan_byes(record, why, wall))
        return partner

    def ours(self, dialog: Dialog) -> Dialog | None:
        """Return this dialog or its other leg if the server itself is the callee there, else
        None.
        """
        found = (each for each in (dialog, self.partner(dialog)) if each and is_ours(each))
        return next(found, None)

    def takes(self, relay: Relay, dialog: Dialog) -> bool:
        """Consume an ACK or CANCEL and return True if the server itself is the callee."""
        ours = self.ours(dialog)
        if ours is not None and relay.message.method == "ACK":
            self.own_side.acknowledged(relay.message, ours)
        return ours is not None

    def passes(self, relay: Relay, dialog: Dialog) -> bool:
        """Redirect an ACK or CANCEL to the other leg; return False if it does not go there."""
        partner = self.partner(dialog)
        joint = joint_in(dialog.payload)
        if partner is None or joint is None or bool(joint.is_caller) == dialog.from_caller:
            return False
        self.cross(relay, partner)
        return True

    def cross(self, relay: Relay, partner: Dialog) -> None:
        """Rewrite a request so that it is forwarded in the other leg's dialog."""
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
        relay.drop_last = True  # the existing Route headers are replaced
        relay.loop = -1
        relay.tokens = b""
        side = record.caller if not partner.from_caller else leg
        relay.leave_by = self.worker.identity.sockets.get(side.socket, -1)
        relay.dialog = partner
        if relay.hiding is None and (hidden := hidden_with(record, leg)) is not None:
            relay.hiding = nameless(hidden)
        renumber(relay, partner)

    def as_asked(self, response: Message) -> Message | None:
        """Translate a stateless response from the other leg to the requester's dialog.

        Return None if the response does not belong to a bridged call.
        """
        dialog = self.tracker.find(response)
        if dialog is None or not is_joint(dialog.payload):
            return None
        if response.cseq == get_u32(dialog.payload, AT_INVITE_CSEQ) and dialog.from_caller:
            return None  # a response to the initial INVITE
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
            return response  # another worker has the requester; this untranslated copy is dropped
        return message

    def streams(self, dialog: Dialog) -> JoinedStreams | None:
        """Return the media relay sessions that an SDP passes between two legs, or None.

        `dialog` is the sender's leg, or the receiving leg as returned by `partner`.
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
        """Apply a party's target refresh, seen on the other leg, to that party's own dialog."""
        partner = self.partner(dialog)
        if partner is not None:
            partner.from_caller = not partner.from_caller
            partner.refreshed(contact, reached, b"", b"")

    def described(self, dialog: Dialog, request: Message, answer: Message) -> None:
        """Store the SDP that each party received in a bridged request and its 2xx."""
        partner = self.partner(dialog)
        if partner is not None:
            for call, is_caller, message in (
                (dialog, not dialog.from_caller, request),
                (partner, not partner.from_caller, answer),
            ):
                end = End(call.key, call.did, find_tag(call), is_caller)
                note_told(call, end, description_of(message))

    def is_being_moved(self, key: bytes) -> bool:
        """Return True if a transfer on the other leg is re-INVITEing this leg's party."""
        dialog = self.open(key)
        partner = None if dialog is None else self.partner(dialog)
        plan = None if partner is None else plan_in(partner.payload)
        return plan is not None and plan.step in SETTLING

    # -- server-initiated actions -----------------------------------------------------------------

    def hearer(self, end: End) -> Hear:
        """Return the response handler for a re-INVITE or UPDATE ping to one party."""
        return Refresh(self, end).hear

    def look(self, dialog: Dialog) -> None:
        """Run a call's due transfer or parking step, e.g. after a command or a worker crash."""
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
            if question is not None:  # its 2xx may be retransmitted
                question.acknowledgement = transfer.acknowledgement
        elif plan.step == FAILED:
            transfer.tell(plan.outcome, transfer.end_failed)
        else:
            transfer.fail(self.outcome(plan.new) or b"500 Server Internal Error")

    def has_to_call(self, plan: Plan) -> bool:
        """Return True if the transfer target's INVITE must be sent, or resent after a crash."""
        if plan.step not in (STARTING, CALLING, MOVING) or plan.is_known or plan.acked_as:
            return False
        return not self.outcome(plan.new)

    def told(self, data: bytes) -> None:
        """Handle another worker's message: a dialog key to check, or a response to our request."""
        said = data.split(b"\r\n", 3)[3]
        if said.startswith(ANSWER):
            self.worker.layer.receive(parse(said), self.worker.now)
        else:
            self.own.look(said)

    def brings_on(self, response: Message) -> bool:
        """Handle an unmatched response in a bridged call; return True if it was consumed.

        It may belong to a request that the other leg's worker sent in this dialog, and is then
        passed to that worker. Or it is an unwanted 2xx that a crashed worker would have ended.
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
        """Send ACK and BYE for a second callee's 2xx (RFC 3261 §13.2.2.4); later only the ACK."""
        leg = dialog.record().callee(answer.to_tag)
        if leg is not None and leg.is_confirmed:
            self.drop(dialog.key, answer.to_tag)
        else:
            self.acknowledge(End(dialog.key, dialog.did, answer.to_tag, False), answer.cseq, b"")

    def acknowledges(self, answer: Message, dialog: Dialog) -> bool:
        """Send the ACK for an orphaned 2xx to a server re-INVITE; False for other responses.

        The sending worker may have crashed before the ACK left. An UPDATE needs no ACK, but the
        session timer and Contact of its 2xx are stored too.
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
        if answer.branch == self.worker.signer.own_branch(last):  # otherwise it is late or forged
            note_answer(self, end, answer)
        return method == "UPDATE" or self.acknowledge(end, number, b"") is not None

    def is_forsaken(self, answer: Message, dialog: Dialog, joint: Joint) -> bool:
        """Return True for a 2xx of a transfer call that no transfer is going to acknowledge."""
        if joint.key or not joint.is_caller or answer.cseq_method != "INVITE":
            return False
        if self.is_wanted(dialog.key, joint.asked_in):
            return False
        since_ms = self.worker.wall_ms - dialog.record().answered_ms
        is_waiting = dialog.state == DialogState.CONFIRMED_NA and since_ms > FORSAKEN_MS
        return is_waiting and 200 <= answer.status < 300

    def is_wanted(self, key: bytes, asked_in: bytes) -> bool:
        """Return True if the transfer for which the call `key` was made is still in progress."""
        asking = self.open(asked_in) if asked_in else None
        plan = None if asking is None or not asking.is_live else plan_in(asking.payload)
        if plan is None or plan.step in (JOINED, FAILED):
            return False
        return key in (asked_in, plan.new, plan.waits)

    def ended(self, dialog: Dialog, reason: EndReason) -> None:
        """After the server ended a call, cancel its transfer and end its other leg."""
        self.transfer(dialog.key).cancel()
        self.end_partner(dialog, reason)


def is_too_late(answer: Message, dialog: Dialog, joint: Joint) -> bool:
    """Return True for a 2xx to a server INVITE from a callee other than the bridged one."""
    is_other = bool(joint.is_caller) and joint.tag not in (b"", find_tag(dialog))
    is_taken = answer.cseq_method == "INVITE" and 200 <= answer.status < 300
    return is_other and is_taken and dialog.from_caller


def in_vain(dialog: Dialog, request: Message) -> int:
    """Return the status for a surplus callee's request; its BYE ends only its own dialog."""
    if request.method != "BYE":
        return 481
    dialog.hung_up(request.cseq, 200)
    return 200


def join_calls(worker: WorkerContext, tracker: Tracker) -> Joints:
    """Enable transfers and parking on a worker that tracks dialogs."""
    joints = Joints(worker, tracker, OwnRequests(worker, tracker))
    if CallTracker in worker.features:
        worker.features[CallTracker].joints = joints
    return joints
