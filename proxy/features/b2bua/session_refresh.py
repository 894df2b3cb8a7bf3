"""The session of who waits to be moved, if he knows no UPDATE and leaves the refreshes to us.

He gets a re-INVITE with what he has heard last, so that nothing changes for him (RFC 4028 §7.4).
The steps of the transfer wait for its answer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.dialog.bridge import CALLING, End, Plan
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.local_requests import Content
from proxy.dialog.session_timers import note_refresh, timers_of
from proxy.dialog.states import EndReason
from proxy.features.b2bua.refer import side_of
from proxy.features.b2bua.reinvite import Reinvite, Then
from proxy.features.topology_hiding.session_timers import own_lines
from proxy.features.uac.dialog_requests import AGAIN_S, CROSSED, DEAD

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer


def to_renew(record: DialogRecord, plan: Plan, now: int) -> bytes:
    """What he is told again; empty: it is not the time for that, or an offer is open."""
    timer = timers_of(record).get(not plan.is_caller)
    if timer is None or timer.method != b"INVITE" or timer.due > now:
        return b""
    if plan.step != CALLING or plan.hung_up:
        return b""
    if plan.brought_as or plan.held_as:
        return plan.held or plan.brought
    other = side_of(record, plan.leaver(record.key))
    return b"" if other is None else other.sdp


class Renewal(Reinvite):
    """That re-INVITE."""

    def __init__(self, transfer: Transfer, moved: End, plan: Plan, text: bytes, then: Then) -> None:
        super().__init__(transfer, moved, "renewed_as", text, then)
        self.cseq = plan.renewed_as
        self.passes_engine = not plan.held and plan.brought_as > 0  # the others are as they left it

    def begin(self) -> None:
        """Send it, or once more after a death."""
        if self.passes_engine:
            super().begin()
            return
        self.cseq = self.cseq or self.take()
        found, to_caller = self.transfer.joints.found(self.end), self.end.is_caller
        if found is None or not self.cseq:
            self.then(b"", b"")
            return
        what = "INVITE", self.cseq, self.report
        content = Content(own_lines(found.record, to_caller), self.offer)
        self.transfer.own.send(found.record, found.leg, to_caller, *what, content, None, self.hear)

    def report(self, status: int) -> None:
        """It is over. If it has crossed another the next one comes soon, and holds nothing up."""
        transfer = self.transfer

        def note(record: DialogRecord, plan: Plan) -> bool:
            plan.renewed_as, soon = 0, AGAIN_S if status in CROSSED else 0
            note_refresh(record, self.end.is_caller, transfer.worker.wall, soon)
            return True

        transfer.revise(note)
        if status in DEAD:
            transfer.joints.end(self.end.key, EndReason.REINVITE_PING_TIMEOUT)
        if self.passes_engine and status not in CROSSED:
            super().report(status)
        else:
            self.then(b"", b"")
