"""Ends a tracked call according to the result of a party's BYE (rule R30)."""

from __future__ import annotations

from typing import cast

from proxy.core.branch import CHALLENGE_STATUSES, Branch
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.dialog.deadlines import KEEPALIVE_FLAGS
from proxy.dialog.dialog import Dialog
from proxy.dialog.header import has_bridge_state, has_flag, read_leg_answered_ms, read_leg_state
from proxy.dialog.layout import (
    FLAG_GATEWAY_BYE_PENDING,
)
from proxy.dialog.legs import has_gateway_party, is_gateway_party
from proxy.dialog.states import DialogState
from proxy.dialog.tracker import DialogTracker
from proxy.features.dialog_tracking.collaborators import BridgedCallHandler
from proxy.features.dialog_tracking.failover_hooks import FailoverHooks
from proxy.features.dialog_tracking.gateway_byes import (
    confirm_end,
    require_own_byes,
)
from proxy.features.dialog_tracking.gateway_legs import (
    has_reached_recipient,
)

_CONNECTED_STATES = (int(DialogState.CONFIRMED_NA), int(DialogState.CONFIRMED))
_MAX_PENDING_BYES = 4_096  # beyond this, the oldest no longer takes precedence over a failed ping


class ByeTracker(FailoverHooks):
    """Base class of `CallTracker` that follows each forwarded BYE until its final response."""

    def __init__(self, worker: WorkerContext, dialog_tracker: DialogTracker) -> None:
        super().__init__(worker, dialog_tracker)
        self.bridged_calls = cast("BridgedCallHandler", None)  # set by `enable_bridging`
        self._pending_byes: dict[bytes, float] = {}  # arrival times by dialog key, oldest first

    def _remember_pending_bye(self, dialog: Dialog) -> None:
        """Let a BYE take precedence over failed pings, unless its leg is not connected and so cannot end the call."""
        leg = dialog.callee_leg_offset
        if leg < 0 or read_leg_state(dialog.encoded_record, leg) not in _CONNECTED_STATES:
            return
        if len(self._pending_byes) >= _MAX_PENDING_BYES:
            del self._pending_byes[next(iter(self._pending_byes))]
        self._pending_byes[dialog.key] = self.worker.now

    def has_pending_bye(self, dialog: Dialog) -> bool:
        """Return True if a party's BYE has been forwarded and has no final response yet.

        This is tracked only for calls with keepalive pings or a session timer. If those fail
        meanwhile, the BYE must still determine the call's end time and reason.
        """
        received_at = self._pending_byes.get(dialog.key)
        timeout_s = self.worker.transaction_layer.transaction_timeout_s
        return received_at is not None and self.worker.now - received_at <= timeout_s

    def on_response_overdue(self, forwarding_state: ForwardingState) -> None:
        """End a call with a gateway whose BYE gets no response, because a faulty BYE may never get one."""
        dialog = forwarding_state.dialog
        if (
            dialog is not None
            and forwarding_state.message.method == "BYE"
            and has_gateway_party(dialog.encoded_record, dialog.callee_leg_offset)
        ):
            self._on_forwarded_bye_result(forwarding_state, 408, None)

    def _on_forwarded_bye_result(self, bye: ForwardingState, status: int, branch: Branch | None) -> None:
        dialog = bye.dialog
        assert dialog is not None
        has_gateway = has_gateway_party(dialog.encoded_record, dialog.callee_leg_offset)
        has_arrived = has_gateway and branch is not None and has_reached_recipient(bye, dialog, branch)
        self.on_bye_result(dialog, bye.message.cseq, status, bye.is_sender_unverified, has_arrived)

    def on_bye_result(
        self, dialog: Dialog, cseq: int, status: int, is_sender_unverified: bool, has_arrived: bool
    ) -> None:
        """Handle the final status of a party's BYE. `has_arrived` is True if the response is the recipient's.

        The two flags matter only in a call with a gateway (gateway_byes.py).
        """
        record, leg = dialog.encoded_record, dialog.callee_leg_offset
        if not has_gateway_party(record, leg):
            self._apply_bye_status(dialog, cseq, status)
            return
        if not read_leg_answered_ms(record, leg):
            dialog.reload()  # the 2xx may have crossed the BYE
        is_unconfirmed = is_gateway_party(record, leg, not dialog.from_caller) and not (has_arrived and status < 300)
        needs_own_bye = is_sender_unverified or is_unconfirmed
        if needs_own_bye:
            needs_own_bye = require_own_byes(dialog, cseq, is_sender_unverified, is_unconfirmed)
        if read_leg_answered_ms(dialog.encoded_record, dialog.callee_leg_offset):
            self._apply_bye_status(dialog, cseq, status if status == 408 else 200)
        elif not is_sender_unverified and (has_arrived or not is_unconfirmed):
            self._apply_bye_status(dialog, cseq, status)
        if has_arrived and status < 300 and has_flag(dialog.encoded_record, FLAG_GATEWAY_BYE_PENDING):
            confirm_end(dialog, not dialog.from_caller)
        # After a challenge, the sender has until the next sweep to repeat its BYE with credentials.
        if needs_own_bye and status not in CHALLENGE_STATUSES:
            self._send_pending_byes(dialog)

    def _send_pending_byes(self, dialog: Dialog) -> None:
        self.bridged_calls.in_dialog_sender.send_pending_byes(dialog.record())

    def _apply_bye_status(self, dialog: Dialog, cseq: int, status: int) -> None:
        """Record a BYE's final status, and end the other leg if the call is bridged."""
        if status >= 200 and has_flag(dialog.encoded_record, KEEPALIVE_FLAGS):
            self._pending_byes.pop(dialog.key, None)
        if dialog.on_bye_response(cseq, status) and has_bridge_state(dialog.encoded_record):
            self.bridged_calls.end_other_leg(dialog)
