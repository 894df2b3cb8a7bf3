"""Basic operations on one worker's bridged calls: lookup, notification, ACK and hang-up."""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

from proxy.constants import INTERNAL_LISTENER, LOOK_MESSAGE, reason_phrase
from proxy.core.client_request import ignore
from proxy.core.context import WorkerContext
from proxy.dialog.bridge import End, Plan, is_own_leg, keep_plan, last_sent
from proxy.dialog.bridged import bridged_dialog
from proxy.dialog.cseq_shift import take_number
from proxy.dialog.deadlines import next_due
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG
from proxy.dialog.local_requests import Content, request_within
from proxy.dialog.record import leg_string
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.tracker import Tracker
from proxy.errors import BadMessage
from proxy.features.b2bua.local_leg import OwnSide
from proxy.features.b2bua.loopback import Home
from proxy.features.b2bua.messages import Acknowledgement
from proxy.features.toll_fraud.destinations import own_request_may_reach
from proxy.features.topology_hiding.b2bua_tags import from_us
from proxy.features.topology_hiding.session_timers import note_told
from proxy.features.uac.dialog_requests import OwnRequests, way_now


class Found(NamedTuple):
    """A dialog with its decoded record and one callee leg."""

    dialog: Dialog
    record: DialogRecord
    leg: Leg


class MovedCalls:
    """Base class of `Joints` with the state and operations that transfers also need."""

    def __init__(self, worker: WorkerContext, tracker: Tracker, own: OwnRequests) -> None:
        self.worker = worker
        self.tracker = tracker
        self.own = own
        self.home = Home(worker)
        self.own_side = OwnSide(self)
        self.transfers: dict[bytes, Any] = {}  # running transfers, by the REFER's dialog key
        self.questions: dict[bytes, Any] = {}  # pending offer requests, by consultation dialog key

    def open(self, key: bytes) -> Dialog | None:
        """Return the current state of the dialog under `key`, or None."""
        return self.tracker.open(key)

    def found(self, end: End) -> Found | None:
        """Return the dialog, record and leg of a party, or None if they no longer exist."""
        dialog = self.open(end.key)
        record = None if dialog is None else dialog.record()
        leg = None if record is None else record.callee(end.tag)
        if dialog is None or record is None or leg is None:
            return None
        return Found(dialog, record, leg)

    def keep(self, record: DialogRecord, plan: Plan | None) -> bool:
        """Store a transfer plan in a dialog record and update the record's due time."""
        keep_plan(record, plan)
        record.due = next_due(record, self.worker.wall, self.own.intervals)
        return True

    def outcome(self, key: bytes) -> bytes:
        """Return the final status and reason phrase of an ended call; empty if live or unknown."""
        dialog = self.open(key)
        if dialog is None or dialog.is_live:
            return b""
        record = dialog.record()
        if record.end_reason != EndReason.FAILED or record.end_code < 300:
            return b"487 Request Terminated"
        return b"%d %b" % (record.end_code, record.phrase or reason_phrase(record.end_code))

    def partner(self, dialog: Dialog) -> Dialog | None:
        """Return the dialog bridged with `dialog`, or None.

        Its direction is set as if the current message's sender had sent it in that dialog.
        """
        return bridged_dialog(self.tracker, dialog)

    def tell(self, key: bytes) -> None:
        """Make the worker that owns a dialog run the dialog's due actions."""
        if not self.bring(key, key):
            self.own.look(key)

    def bring(self, key: bytes, text: bytes) -> bool:
        """Send `text` to the worker that owns a dialog; return False if that is this worker."""
        call_id, hand_over = key.partition(b"\0")[0], self.worker.hand_over
        data = b"\r\n".join([b"", b"Call-ID: " + call_id, b"", text])
        kind = LOOK_MESSAGE.to_bytes(1, "little")
        return hand_over is not None and hand_over(INTERNAL_LISTENER, b"", kind + data)

    def end(self, key: bytes, reason: EndReason) -> None:
        """End the call under `key` if it is still live."""
        dialog = self.open(key)
        if dialog is not None and dialog.is_live:
            self.own.end(dialog, reason)

    # -- the transfer target ----------------------------------------------------------------------

    def ack_for(self, plan: Plan) -> Acknowledgement | None:
        """Build the ACK for the transfer target's 2xx, with the SDP answer to its offer."""
        return self.acknowledgement(plan.newcomer, plan.acked_as, plan.answer)

    def acknowledgement(self, end: End, number: int, body: bytes) -> Acknowledgement | None:
        """Build the ACK for a party's 2xx; return None if there is nothing to send."""
        found, to_caller = self.found(end), end.is_caller
        if found is None:
            return None
        dialog, record, leg = found
        note_told(dialog, end, body)
        if not to_caller and is_own_leg(record, leg):
            self.own_side.hear(record, leg, "ACK", number, body)
            return None
        try:
            way = way_now(self.worker, record, leg, to_caller)
        except BadMessage:
            return None

        def build(method: str, via: bytes, here: bytes) -> bytes:
            content = Content(b"", body)
            made = request_within(record, leg, to_caller, method, number, way, via, content)
            return from_us(self.worker.signer, record, leg, to_caller, made)

        name = b"%b %b ACK %d" % (end.key, end.tag, number)
        made = Acknowledgement(self.worker, "ACK", name, build, ignore)
        made.way = way
        made.may_reach = partial(own_request_may_reach, self.worker, record, leg, to_caller, "ACK")
        return made

    def acknowledge(self, end: End, number: int, body: bytes) -> Acknowledgement | None:
        """Send the ACK for a party's 2xx, and return it for 2xx retransmissions."""
        ack = self.acknowledgement(end, number, body)
        if ack is not None:
            ack.send()
        return ack

    def drop(self, key: bytes, tag: bytes, answer: bytes = b"") -> Acknowledgement | None:
        """Send ACK and BYE to a callee whose 2xx is not wanted; return the ACK.

        If the 2xx has an offer, the ACK must still carry an `answer` (RFC 3261 §13.2.2.4).
        """
        end = End(key, b"", tag, False)
        found = self.found(end)
        if found is None:
            return None
        dialog, record, leg = found
        ack = self.acknowledge(end, last_sent(leg, False), answer)
        others = [each for each in record.callees if each.is_confirmed and each is not leg]
        if not others:
            self.own.end(dialog, EndReason.DOWNSTREAM_BYE)
            return ack
        taken = [0]

        def close(record: DialogRecord) -> bool:
            leg = record.callee(tag)
            if leg is None:
                return False
            taken[0] = take_number(leg, False)
            leg.state, leg.ended_ms = DialogState.DELETED, self.worker.wall_ms
            leg.end_reason = EndReason.DOWNSTREAM_BYE
            return True

        if dialog.change(close):
            self.own.send(record, leg, False, "BYE", taken[0], ignore, Content())
        return ack


def find_tag(dialog: Dialog) -> bytes:
    """Return the callee's tag of the dialog's selected leg."""
    return leg_string(dialog.payload, dialog.leg, LEG_TAG)
