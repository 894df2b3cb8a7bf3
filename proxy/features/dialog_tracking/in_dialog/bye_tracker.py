"""Ends a tracked call according to the result of a party's BYE (rule R30)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import cython

from proxy.core.branch import CHALLENGE_STATUSES, Branch
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.dialog.billing.call_end import CallEnd, observe_end
from proxy.dialog.billing.last_seen import is_billed_until_last_seen, is_lost_in_outage, observe_lost_call
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import (
    FLAG_END_REQUESTED,
    FLAG_GATEWAY_BYE_PENDING,
)
from proxy.dialog.encoding.optional_fields import PENDING_BYE_FIELD, STRAY_BYE_FIELD
from proxy.dialog.legs.cseq_shift import note_received_cseq
from proxy.dialog.states import PING_END_REASONS
from proxy.dialog.timers.deadlines import KEEPALIVE_FLAGS
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.collaborators import OwnRequestSender
from proxy.features.dialog_tracking.in_dialog.gateway_byes import (
    confirm_end,
    require_own_byes,
)
from proxy.features.dialog_tracking.in_dialog.gateway_legs import (
    has_reached_recipient,
)

_FLAG_END_REQUESTED = cython.declare(cython.uint, FLAG_END_REQUESTED)
_COMPLETED_MARK = b" completed"  # a merge would bring a removed time back
_MAX_STRAY_TAG_BYTES = 255
_MAX_PENDING_BYES = 4_096  # beyond this, the oldest no longer takes precedence over a failed ping


class ByeTracker:
    """The part of dialog tracking that follows each forwarded BYE until its final response."""

    # set by `CallTracker.connect`
    sender: OwnRequestSender
    on_bridged_call_ended: Callable[[Dialog], None]

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker
        self._pending_byes: dict[bytes, float] = {}  # arrival times by dialog key, oldest first
        self._gateway_bye_times: dict[bytes, int] = {}  # the Unix ms of the gateways' pending BYEs, likewise

    def date_bye(self, dialog: Dialog, is_sender_verified: bool) -> None:
        """Give a BYE that crosses the gateway's the time of that one, because the gateway has stopped billing then."""
        gateway_bye_ms = self._gateway_bye_times.get(dialog.key, 0)
        if gateway_bye_ms and gateway_bye_ms > dialog.answered_ms > 0 and len(dialog.callees) == 1:
            dialog.bye_received_ms = min(dialog.bye_received_ms, gateway_bye_ms)
        elif is_sender_verified and dialog.sender().is_gateway() and dialog.sender().is_confirmed:
            if len(self._gateway_bye_times) >= _MAX_PENDING_BYES:
                del self._gateway_bye_times[next(iter(self._gateway_bye_times))]
            self._gateway_bye_times[dialog.key] = dialog.bye_received_ms

    def remember_pending_bye(self, dialog: Dialog) -> None:
        """Give a BYE precedence over failed pings, unless its leg is not connected and so cannot end the call."""
        if not dialog.sender().is_confirmed:
            return
        if len(self._pending_byes) >= _MAX_PENDING_BYES:
            del self._pending_byes[next(iter(self._pending_byes))]
        self._pending_byes[dialog.key] = self.worker.now

    def replicate_pending_bye(self, dialog: Dialog, cseq: int) -> None:
        """Store a forwarded BYE and its CSeq.

        Otherwise a peer or cold standby that takes the call over would first move its media, and an anycast node would
        take a retransmission for a new BYE.
        """
        if dialog.has_leg() and dialog.is_live and dialog.sender().is_confirmed:
            dialog.sender().update_or_retry(_note_pending_bye, cseq, self.worker.wall)

    def on_unmatched_bye(self, dialog: Dialog | None, tag: bytes) -> None:
        """Store a callee's BYE that has overtaken its first response with a To tag, so that its 2xx ends the call."""
        if dialog is not None and dialog.is_live and not dialog.answered_ms and len(tag) <= _MAX_STRAY_TAG_BYTES:
            dialog.set_optional_field(STRAY_BYE_FIELD, tag)

    def has_pending_bye(self, dialog: Dialog) -> bool:
        """Return True if a party's BYE has been forwarded and has no final response yet.

        This is tracked only for calls with keepalive pings, a session timer or a media relay, and is replicated only
        for the last kind and with anycast. If a ping fails meanwhile, the BYE must still determine the call's end time
        and reason, and no move may overtake it.
        """
        received_at = self._pending_byes.get(dialog.key)
        timeout_s = self.worker.transaction_layer.transaction_timeout_s
        if received_at is not None:
            return self.worker.now - received_at <= timeout_s
        stored_at = dialog.get_optional_field(PENDING_BYE_FIELD)
        return dialog.is_live and stored_at.isdigit() and 0 <= self.worker.wall - int(stored_at) <= timeout_s

    def on_response_overdue(self, forwarding_state: ForwardingState) -> None:
        """End a call with a gateway whose BYE gets no response, because a faulty BYE may never get one."""
        dialog = forwarding_state.dialog
        if dialog is not None and forwarding_state.message.method == "BYE" and dialog.has_gateway():
            self.on_forwarded_bye_result(forwarding_state, 408, None)

    def on_forwarded_bye_result(self, bye: ForwardingState, status: int, branch: Branch | None) -> None:
        """Handle the final status of a BYE that was forwarded statefully, on `branch` if it got a response."""
        dialog = bye.dialog
        assert dialog is not None
        has_gateway = dialog.has_gateway()
        has_arrived = has_gateway and branch is not None and has_reached_recipient(bye, dialog, branch)
        self.on_bye_result(dialog, bye.message.cseq, status, bye.is_sender_unverified, has_arrived)

    def on_bye_result(
        self, dialog: Dialog, cseq: int, status: int, is_sender_unverified: bool, has_arrived: bool
    ) -> None:
        """Handle the final status of a party's BYE. `has_arrived` is True if the response is the recipient's.

        The two flags matter only in a call with a gateway (gateway_byes.py).
        """
        if (status == 408 or dialog.has_flag(_FLAG_END_REQUESTED)) and not is_sender_unverified:
            _correct_failed_ping(dialog, status, has_arrived)
        if not dialog.has_gateway():
            if status == 481 and dialog.has_leg() and is_lost_in_outage(dialog.recipient()):
                self._end_lost_call(dialog, cseq)
            else:
                self._apply_bye_status(dialog, cseq, status)
            return
        self._gateway_bye_times.pop(dialog.key, None)
        recipient = dialog.recipient()
        if not recipient.answered_at_ms:
            dialog.reload()  # the 2xx may have crossed the BYE
        is_unconfirmed = recipient.is_gateway() and not (has_arrived and status < 300)
        needs_own_bye = is_sender_unverified or is_unconfirmed
        if needs_own_bye:
            needs_own_bye = require_own_byes(dialog, cseq, is_sender_unverified, is_unconfirmed)
            if dialog.commit_failed:  # the call must not end without these BYEs
                result = cseq, status, is_sender_unverified, has_arrived
                dialog.store.queue_commit_retry(partial(self.on_bye_result, dialog, *result))
                return
        if needs_own_bye and status == 481 and has_arrived and is_lost_in_outage(recipient):
            self._end_lost_call(dialog, cseq)
        elif recipient.answered_at_ms:
            self._apply_bye_status(dialog, cseq, status if status == 408 else 200)
        elif not is_sender_unverified and (has_arrived or not is_unconfirmed):
            self._apply_bye_status(dialog, cseq, status)
        if has_arrived and status < 300 and dialog.has_flag(FLAG_GATEWAY_BYE_PENDING):
            confirm_end(recipient)
        # After a challenge, the sender has until the next sweep to repeat its BYE with credentials.
        if needs_own_bye and status not in CHALLENGE_STATUSES:
            self.sender.send_pending_byes(dialog)

    def _end_lost_call(self, dialog: Dialog, cseq: int) -> None:
        """End a call at the outage in which it was lost. The BYE counts as unconfirmed, so that it ranks below that."""
        self._apply_bye_status(dialog, cseq, 408)
        dialog.recipient().update_or_retry(observe_lost_call)

    def _apply_bye_status(self, dialog: Dialog, cseq: int, status: int) -> None:
        """Record a BYE's final status, and end the other leg if the call is bridged."""
        if status >= 200 and (dialog.has_flag(KEEPALIVE_FLAGS) or self._pending_byes):
            self._pending_byes.pop(dialog.key, None)
        if dialog.on_bye_response(cseq, status) and dialog.has_bridge_state():
            self.on_bridged_call_ended(dialog)
        if status >= 200 and dialog.is_live and (stored_at := dialog.get_optional_field(PENDING_BYE_FIELD)).isdigit():
            dialog.set_optional_field(PENDING_BYE_FIELD, stored_at + _COMPLETED_MARK)


def _note_pending_bye(sender: Party, cseq: int, now: int) -> bool:
    is_new = note_received_cseq(sender, cseq)
    return sender.dialog.put_optional_field(PENDING_BYE_FIELD, b"%d" % now) or is_new


def _correct_failed_ping(dialog: Dialog, status: int, has_arrived: bool) -> None:
    """Give a BYE precedence over a ping that it has made fail, if the worker that sent the ping did not know of it.

    `dialog` shows the record as it was when the BYE arrived. If the call had ended by then, the BYE may be a
    retransmission. It counts if the gateway has sent or accepted it, because the gateway then had not lost the call.
    """
    if not dialog.has_leg() or not dialog.bye_received_ms:
        return
    sender = dialog.sender()
    if sender.is_confirmed:
        is_true_end = dialog.reload()
    else:
        is_accepted = has_arrived and status < 300 and sender.other.is_billing_gateway()
        is_true_end = (
            (is_accepted or sender.is_billing_gateway()) and dialog.reload() and is_billed_until_last_seen(dialog)
        )
    if is_true_end:
        end = CallEnd.from_bye(dialog.bye_received_ms, dialog.store.clock_step_ms(), sender.is_caller, status != 408)
        sender.update_or_retry(_observe_bye_after_ping, end)


def _observe_bye_after_ping(sender: Party, end: CallEnd) -> bool:
    call = sender.dialog
    is_only_leg = [leg.tag for leg in call.callees if leg.answered_at_ms] == [sender.callee_tag]
    is_failed_ping = call.end_reason in PING_END_REASONS
    return is_failed_ping and is_only_leg and sender.is_in_call and observe_end(call, end, [sender])
