"""Attended transfer: the transferor has a consultation call with the transfer target.

That call has its own Call-ID and may belong to another worker. Each worker sends requests only in
its own calls. To ask something of the other, it writes a plan into that call's record and notifies
the owner, so nothing is lost if either worker crashes.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.dialog.bridge import ASKING, OFFERING, End, Plan, keep_plan, parked_in
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.record import find_leg, key_of
from proxy.dialog.route_set import target_of
from proxy.dialog.states import DialogState, EndReason
from proxy.features.b2bua.bridged_calls import MovedCalls
from proxy.features.b2bua.bridged_media import seen_by_engine
from proxy.features.b2bua.reinvite import Reinvite, nothing
from proxy.features.topology_hiding.b2bua_tags import call_replaced
from proxy.features.uac.dialog_requests import plan_byes
from proxy.sip.message import Message
from proxy.sip.sdp import description_of
from proxy.subscriptions.user_calls import place_of

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer

FORGET_AFTER: Final = 2  # in transaction timeouts
DIRECTION: Final = re.compile(rb"(?m)^a=(sendrecv|sendonly|recvonly|inactive)\r?\n")
# an m= section up to its attributes
MEDIUM: Final = re.compile(rb"(?m)^(m=[^\r\n]*(?:\r?\n[icbk]=[^\r\n]*)*)")


def consulted(
    joints: MovedCalls, replaces: bytes, refer: Message
) -> tuple[End, DialogRecord] | None:
    """Find the consultation call that a REFER's Replaces names.

    Return the transferor's side in it and its record, or None if it is unknown or unusable.
    """
    call_id, one, other = call_replaced(joints.worker.signer, replaces)
    own = place_of(target_of(refer))
    asked_in = joints.tracker.find(refer)
    for caller_tag, callee_tag in ((other, one), (one, other)):
        dialog = joints.open(key_of(call_id, caller_tag))
        if dialog is None or find_leg(dialog.payload, callee_tag) < 0:
            continue
        # a call cannot be bridged with itself
        if asked_in is not None and asked_in.key == dialog.key:
            return None
        record = dialog.record()
        leg = record.callee(callee_tag)
        if leg is None or leg.state == DialogState.DELETED or record.joined or record.plan:
            return None
        places = place_of(record.caller.contact), place_of(leg.contact)
        if own in places:
            return End(dialog.key, dialog.did, callee_tag, own == places[0]), record
    return None


def called_anew(joints: MovedCalls, end: End, record: DialogRecord) -> bytes:
    """Cancel a consultation call that is still ringing, and return its target's URI.

    The target is then called again on behalf of the transferee, because an early dialog can be
    neither bridged nor replaced at its UAS (RFC 3891 §3).
    """
    dialog = joints.open(end.key)
    if dialog is not None:
        dialog.change(partial(plan_byes, reason=EndReason.CANCELLED, now=joints.worker.wall))
        joints.tell(end.key)
    return record.to_uri


def want_offer(joints: MovedCalls, key: bytes, plan: Plan) -> bool:
    """Ask the consultation call's worker to get an SDP offer from the transfer target.

    Return False if that call has ended or is used by another transfer.
    """
    other = joints.open(plan.new)

    def ask(record: DialogRecord) -> bool:
        if record.joined or (record.plan and Plan.decode(record.plan).new != key):
            return False
        if not record.plan:
            asked = Plan(OFFERING, tag=plan.callee, is_caller=int(not plan.open_callee), silent=1)
            asked.new = key
            joints.keep(record, asked)
        return True

    if other is None or not other.is_live or not other.change(ask):
        return False
    joints.tell(plan.new)
    return True


class Question(Reinvite):
    """A re-INVITE without SDP that asks the transfer target for an offer in its existing call."""

    def __init__(self, transfer: Transfer, plan: Plan) -> None:
        self.joints = transfer.joints
        end = plan.leaver(transfer.key).other
        super().__init__(transfer, end, "moved_as", b"", nothing)
        layer = transfer.worker.layer
        layer.timers.start(transfer.worker.now, FORGET_AFTER * layer.transaction_timeout, self, 1)

    def begin(self) -> None:
        """Send the re-INVITE.

        The callback is set only now, to avoid a cycle if it is never sent.
        """
        self.then = self.answered
        super().begin()

    def fire(self, timer: int, now: float) -> None:
        """Retry the re-INVITE (timer 0), or forget it once no response can arrive."""
        if timer == 0:
            super().fire(timer, now)
        elif self.joints.questions.get(self.end.key) is self:
            del self.joints.questions[self.end.key]

    def answered(self, said: bytes, offer: bytes) -> None:
        """Pass the target's offer, via any media relay, or its failure on to the transfer."""
        dialog, reply, self.then = self.transfer.dialog(), self.reply, nothing
        if self.joints.questions.get(self.end.key) is not self:
            if said:  # the transfer has been abandoned
                self.acknowledge(on_hold(said))
        elif offer and dialog is not None and reply is not None:
            tell = self.tell
            seen_by_engine(
                self.transfer.worker, dialog, reply, lambda seen: tell(description_of(seen), b"")
            )
        elif reply is None:
            self.tell(b"", b"408 Refused")
        else:
            self.tell(b"", b"488 No Offer" if reply.status < 300 else b"%d Refused" % reply.status)

    def close(self, plan: Plan) -> None:
        """End the failed transfer in the consultation call, sending ACK for any open offer."""
        self.joints.questions.pop(self.end.key, None)
        dialog = self.transfer.dialog()
        if plan.answer:
            self.cseq = plan.moved_as
            self.acknowledge(plan.answer)
        if dialog is not None:
            dialog.change(partial(self.joints.keep, plan=None))
            let_wait(self.joints, dialog)

    def tell(self, offer: bytes, outcome: bytes) -> None:
        """Store the offer or failure in the transfer's plan and notify that call's worker."""
        _, plan = self.transfer.opened()
        asking = None if plan is None else self.joints.open(plan.new)
        if plan is None or asking is None:
            return

        def note(record: DialogRecord) -> bool:
            wanted = Plan.decode(record.plan) if record.plan else Plan()
            if wanted.step != ASKING:
                return False
            wanted.offer, wanted.outcome = offer, outcome
            keep_plan(record, wanted)
            return True

        if asking.change(note):
            self.joints.tell(plan.new)


def give_back(joints: MovedCalls, plan: Plan, status: bytes) -> None:
    """Return the transfer target to the consultation call after a failed transfer."""
    dialog = joints.open(plan.new)
    if dialog is None:
        return

    def close(record: DialogRecord) -> bool:
        asked = Plan.decode(record.plan) if record.plan else Plan()
        asked.outcome, asked.answer = status, on_hold(plan.offer)
        return asked.step == OFFERING and joints.keep(record, asked)

    if dialog.change(close):
        joints.tell(plan.new)
    else:
        let_wait(joints, dialog)


def let_wait(joints: MovedCalls, dialog: Dialog) -> None:
    """Leave the transfer target's call as it was; end it if it only came to retrieve a call."""
    parked = parked_in(dialog.payload)
    if parked is not None and parked.wanted:  # the server was its only peer
        joints.own.end(dialog, EndReason.UPSTREAM_BYE)


def on_hold(offer: bytes) -> bytes:
    """Return a copy of an SDP with all streams inactive, usable as a hold answer."""
    return MEDIUM.sub(rb"\1\r\na=inactive", DIRECTION.sub(b"", offer))
