"""Session refresh by re-INVITE for a waiting transferee that does not support UPDATE.

It applies if the server is the refresher. The re-INVITE repeats the SDP that the transferee last
received, so nothing changes (RFC 4028 §7.4). The transfer's steps wait for its response.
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
    """Return the SDP for a due session refresh; empty if none is due or an offer is open."""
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
    """The re-INVITE that refreshes a waiting transferee's session."""

    def __init__(self, transfer: Transfer, moved: End, plan: Plan, text: bytes, then: Then) -> None:
        super().__init__(transfer, moved, "renewed_as", text, then)
        self.cseq = plan.renewed_as
        # other SDPs are stored as the media relay rewrote them
        self.passes_engine = not plan.held and plan.brought_as > 0

    def begin(self) -> None:
        """Send the refresh; after a worker crash, resend it with the stored CSeq."""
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
        """Handle the final status; after glare, schedule a retry without blocking the transfer."""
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
