"""Click-to-call (third-party call control): the call to the first of the two parties.

In step STARTING the first party gets an INVITE without SDP. In step CALLING it has answered and is
on hold, and the rest is an ordinary transfer. With `renegotiate`, the second party answers the
first party's offer instead.

The dialog record exists before the INVITE is sent. While the call rings, the worker updates the
record every second; if that stops, another worker resends the same INVITE.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import call_from
from proxy.core.user import User
from proxy.dialog.bridge import End, Plan, confirm, keep_plan, last_sent, leave_open, plan_in
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.transitions import description_kept
from proxy.features.b2bua.attended_transfer import on_hold
from proxy.features.b2bua.bridged_media import seen_by_engine, with_values
from proxy.features.b2bua.bridges import Joints
from proxy.features.b2bua.messages import within
from proxy.features.b2bua.refer_handler import Accepted
from proxy.features.b2bua.transfer import WATCH, Transfer
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.sip.address import address_of
from proxy.sip.header_ids import VIA
from proxy.sip.message import Message, parse
from proxy.sip.sdp import description_of
from proxy.sip.uri import parse_uri, unescape_user

if TYPE_CHECKING:
    from proxy.core.proxy_core import ProxyCore

ALIVE: Final = WATCH + 1  # timer ID, following those of `Transfer`
ALIVE_S: Final = 1.0


class Start(Transfer):
    """The click-to-call INVITE to the first party."""

    follower: Transfer | None = None  # the transfer that calls the second party

    def hear(self, response: Message) -> None:
        """Handle a response to the first party's INVITE."""
        if response.status >= 300:
            if self.call is not None:
                self.joints.home.acknowledge(self.call)
            self.close()
        elif response.status >= 200:
            self.answered(response)

    def stay(self) -> None:
        """Mark the plan as being worked on, and schedule the next heartbeat."""
        if self.joints.transfers.get(self.key) is self and self.note():
            self.worker.layer.timers.start(self.worker.now, ALIVE_S, self, ALIVE)

    def fire(self, timer: int, now: float) -> None:
        """Handle the heartbeat timer or one of the transfer's timers."""
        if timer == ALIVE:
            self.outlive()
            self.stay()
        else:
            super().fire(timer, now)

    def answered(self, response: Message) -> None:
        """Handle the first party's 2xx: put it on hold until the second party answers."""
        tag, dialog = response.to_tag, self.dialog()
        if self.taker:
            demand = None if self.follower is None else self.follower.demand
            if tag != self.taker:
                self.turn_away(response, self.invite)
            elif demand is not None and demand.cseq == response.cseq:
                demand.hear(response)
            elif self.acknowledgement is not None:
                self.acknowledgement.send()
            return
        self.taker = tag
        record = None if dialog is None else dialog.record()
        leg = None if record is None else record.callee(tag)
        if dialog is None or record is None or leg is None or not description_of(response):
            self.acknowledgement = self.joints.drop(self.key, tag)
            self.close()
            return
        number, offer = last_sent(leg, False), description_kept(response)
        plan = plan_in(dialog.payload)
        if plan is not None and plan.asks and offer:
            self.go_over(number, b"", offer)
            return
        ack = within(record, leg, False, "ACK", number, on_hold(description_of(response)))
        seen_by_engine(
            self.worker, dialog, ack, lambda seen: self.go_over(number, description_of(seen), offer)
        )

    def go_over(self, number: int, answer: bytes, offer: bytes) -> None:
        """Switch the plan to calling the second party; the first party's ACK is sent with that.

        The second party gets the first one's `offer`, because many carriers reject an INVITE
        without SDP.
        """
        dialog, tag = self.dialog(), self.taker
        if dialog is None:
            return

        def follow(record: DialogRecord) -> bool:
            leg = record.callee(tag)
            if leg is None or not record.plan:
                return False
            plan = Plan.decode(Plan.decode(record.plan).then)
            plan.tag, plan.held, plan.held_as = tag, answer, number
            leg.sdp = offer
            confirm(leg, record)
            leave_open(record, End(record.key, b"", tag, True))
            keep_plan(record, plan)
            record.due = self.worker.wall
            return True

        if dialog.change(follow):
            if answer:
                end = End(self.key, b"", tag, False)
                self.acknowledgement = self.joints.acknowledgement(end, number, answer)
            self.retire()
            self.joints.own.look(self.key)
            self.follower = self.joints.transfers.get(self.key)


def start(core: ProxyCore, dialog: Dialog, plan: Plan) -> None:
    """Call the first party, billing the call to whichever party is a local user."""
    worker = core.worker
    joints: Joints = worker.features[CallTracker].joints
    wanted, here = parse(plan.refer), worker.identity.named(0, b"").partition(b";")[0]
    invite = with_values(wanted, {VIA: b"SIP/2.0/UDP %b;branch=%b" % (here, wanted.branch)})
    user, nowhere = payer(worker, wanted), address_of(b"127.0.0.1", 0)
    started = Start(joints, dialog.key)
    started.take_up()
    call = call_from(worker, invite, nowhere, 0, user)
    Accepted(started, plan, invite, user, nowhere).begin(call)
    call.run(core.policy)
    started.stay()


def payer(worker: WorkerContext, invite: Message) -> User | None:
    """Return the first local user among an INVITE's Request-URI and From, or None."""
    for each in (invite.request_uri, invite.from_uri):
        uri = parse_uri(each)
        home = worker.registrar.rules.domains.home_of(uri.host)
        if home is not None and uri.user:
            return User(unescape_user(uri.user), home, home)
    return None
