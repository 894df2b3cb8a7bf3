"""Ends calls with BYEs of this server, and repeats those to a gateway until it confirms the end (rules R30 and R32)."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.core.client_request import STATUS_TIMEOUT
from proxy.core.context import WorkerContext
from proxy.core.request import ServerRequest
from proxy.dialog import layout
from proxy.dialog.bridge import CallPartyReference
from proxy.dialog.deadlines import ByeRetries, next_dialog_timer_deadline
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.last_seen import is_witness, move_end_to_last_seen
from proxy.dialog.local_requests import HEADER_LINES_PATTERN, HeadersAndBody
from proxy.dialog.outage import Outage
from proxy.dialog.pending_byes import (
    PING_END_REASONS,
    list_pending_byes,
    mark_bye_as_completed,
    mark_byes_pending,
    pending_bye_flag,
    schedule_bye_retry,
)
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.uac.dialog_client import DialogClient, DialogRequest
from proxy.limits.counters import UNCONFIRMED_CALL_ENDS

DIALOG_VARIABLE_FOR_BYE_HEADERS: Final = b"end_headers"  # holds extra headers for operator-requested BYEs
STATUS_NO_SUCH_DIALOG: Final = 481
_STATUS_REQUEST_TERMINATED: Final = 487
_CUT_OFF_REASONS: Final = (EndReason.LIFETIME_TIMEOUT, EndReason.MI_TERMINATION)


class ByeSender(DialogClient):
    """Ends the calls that one worker owns."""

    def end_call(self, dialog: Dialog, reason: EndReason) -> None:
        """End a call: send BYE to both parties, or cancel it if it is not yet answered."""
        if dialog.state in (DialogState.UNCONFIRMED, DialogState.EARLY):
            dialog.end(DialogEvent.ENDED_BY_SERVER, reason, _STATUS_REQUEST_TERMINATED)
            for invite in find_initial_invites_of_dialog(self.worker, dialog.key):
                invite.cancel(b"", self.worker.now)
            return
        dialog.modify_record(partial(mark_byes_pending, reason=reason, now=self.worker.wall))
        event = DialogEvent.LIFETIME_EXPIRED if reason == EndReason.LIFETIME_TIMEOUT else DialogEvent.ENDED_BY_SERVER
        if dialog.end(event, reason, 0, layout.BYE_PENDING_FLAGS):
            record = dialog.record()
            self.send_pending_byes(record)
            if record.bridge_state or record.transfer_state:
                self.bridged_calls.on_call_ended(dialog, reason)

    def send_pending_byes(self, record: DialogRecord, may_be_duplicate: bool = False) -> None:
        """Send the BYEs that a dialog record marks as pending, except those that await a response or their time.

        With `may_be_duplicate`, a 481 shows that the call had already ended, and the record is removed without a CDR.
        """
        headers = record.variables.get(DIALOG_VARIABLE_FOR_BYE_HEADERS, b"")
        content = HeadersAndBody(headers if HEADER_LINES_PATTERN.fullmatch(headers) else b"")  # it may come from a peer
        retries = ByeRetries.decode(record.bye_retries)
        for leg, to_caller in list_pending_byes(record):
            cseq = leg.proxy_cseq_to_caller if to_caller else leg.proxy_cseq_to_callee
            report = partial(self._on_bye_result, record.key, leg.tag, to_caller, may_be_duplicate)
            request = DialogRequest(record, leg, to_caller, "BYE", cseq, report, content)
            if not record.is_gateway(leg, to_caller):
                request.on_undeliverable = lambda: None  # it stays pending, because the phone may reconnect
            elif retries.is_due(self.worker.wall):
                request.on_undeliverable, request.attempt = partial(report, STATUS_TIMEOUT), retries.failures
            else:
                continue
            self.send(request)

    def repeat_unconfirmed_bye(self, party: CallPartyReference, status: int) -> None:
        """Keep sending BYEs to a gateway that has left a continuing call, unless `status` confirms its first BYE."""

        def mark(record: DialogRecord) -> bool:
            leg = record.find_callee(party.callee_tag)
            if leg is None or not record.is_gateway(leg, party.is_caller):
                return False
            leg.flags |= pending_bye_flag(party.is_caller)
            record.flags |= layout.GATEWAY_BYE_PENDING_FLAGS
            return True

        dialog = None if _confirms_end(status) else self.load_owned_dialog(party.dialog_key)
        if dialog is not None and dialog.modify_record(mark):
            self._on_bye_result(party.dialog_key, party.callee_tag, party.is_caller, False, status)

    def _on_bye_result(self, key: bytes, tag: bytes, to_caller: bool, may_be_duplicate: bool, status: int) -> None:
        """Record the final status of a BYE to the caller, or to the callee with this tag."""
        dialog = self.load_owned_dialog(key)
        if dialog is None:
            return
        if may_be_duplicate and status == STATUS_NO_SUCH_DIALOG:
            dialog.store.remove_ended_dialog(key, dialog.cas_token, dialog.encoded_record)
            return
        was_unconfirmed = dialog.record().flags & layout.FLAG_END_UNCONFIRMED
        dialog.modify_record(partial(self._apply_bye_result, dialog, tag, to_caller, status))
        record = dialog.record()
        if record.flags & layout.FLAG_END_UNCONFIRMED and not was_unconfirmed:
            address = record.source if to_caller else (record.find_callee(tag) or Leg()).destination
            self.worker.counters.add(UNCONFIRMED_CALL_ENDS, 1)
            self.worker.log.warning(
                "gateway did not confirm the end of a call", gateway=address, call_id=record.call_id, status=status
            )

    def _apply_bye_result(self, dialog: Dialog, tag: bytes, to_caller: bool, status: int, record: DialogRecord) -> bool:
        leg, flag, now = record.find_callee(tag), pending_bye_flag(to_caller), self.worker.wall
        if leg is None or not leg.flags & flag:
            return False
        if record.is_gateway(leg, to_caller) and not _confirms_end(status):
            if schedule_bye_retry(record, leg, to_caller, status, now):
                record.next_check_at = next_dialog_timer_deadline(record, now, self.timer_settings)
                return True
            record.flags |= layout.FLAG_END_UNCONFIRMED
        outage = Outage(dialog.store.table)
        if is_witness(record, leg, to_caller, outage) and self._has_ended_unseen(dialog, record, leg, status):
            move_end_to_last_seen(record, leg, to_caller, outage)
        return mark_bye_as_completed(record, tag, flag, now, self.timer_settings, status)

    def _has_ended_unseen(self, dialog: Dialog, record: DialogRecord, leg: Leg, bye_status: int) -> bool:
        """Return True if the gateway had lost the call before this server ended it."""
        if (
            dialog.is_live
            or leg.flags & layout.LEG_FLAG_BYE_SEEN
            or self.worker.features[CallTracker].has_pending_bye(dialog)
        ):
            return False
        is_unverified = Outage(dialog.store.table).is_unverified(record)
        if is_unverified and record.end_reason in PING_END_REASONS:
            return True  # it has confirmed no ping since the outage, and some gateways accept any BYE
        if record.end_reason in PING_END_REASONS or (is_unverified and record.end_reason in _CUT_OFF_REASONS):
            return bye_status in (STATUS_NO_SUCH_DIALOG, STATUS_TIMEOUT)
        # Unless the callee has repeated its 2xx, a phone's ACK may have bypassed us to get a free call without pings.
        is_trusted = bool(record.last_seen) or record.is_gateway(leg, True)
        is_unacknowledged = record.end_reason == EndReason.SETUP_TIMEOUT and is_trusted
        is_cut_off = is_unacknowledged or record.end_reason in _CUT_OFF_REASONS
        # A repeated BYE also gets 481 if only the response to the first was lost.
        return is_cut_off and bye_status == STATUS_NO_SUCH_DIALOG and not record.bye_retries


def _confirms_end(bye_status: int) -> bool:
    return 200 <= bye_status < 300 or bye_status == STATUS_NO_SUCH_DIALOG


def find_initial_invites_of_dialog(worker: WorkerContext, dialog_key: bytes) -> list[ServerRequest]:
    """Return this worker's initial INVITE requests that belong to a dialog. `dialog_key` is the
    dialog's key in the dialog table.
    """
    users = [
        server.transaction_user for server in worker.transaction_layer.server_transactions.list_by_method("INVITE")
    ]
    return [user for user in users if isinstance(user, ServerRequest) and _is_initial_invite_of(user, dialog_key)]


def _is_initial_invite_of(incoming: ServerRequest, key: bytes) -> bool:
    """Return True if a request is the initial INVITE of the dialog under `key`."""
    dialog = incoming.forwarding.dialog
    return dialog is not None and dialog.key == key and not incoming.message.to_tag
