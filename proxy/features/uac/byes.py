"""Ends calls with BYEs of this server, and repeats those to a gateway until it confirms the end (rules R30 and R32)."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.core.client_request import STATUS_TIMEOUT
from proxy.core.context import WorkerContext
from proxy.core.request import ServerRequest
from proxy.dialog.billing.last_seen import decides_billed_time, observe_lost_call
from proxy.dialog.billing.outage import Outage, mark_unattended
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.legs.local_requests import HEADER_LINES_PATTERN, HeadersAndBody
from proxy.dialog.legs.pending_byes import (
    list_pending_byes,
    mark_bye_as_completed,
    mark_byes_pending,
    pending_bye_flag,
    schedule_bye_retry,
)
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.states import PING_END_REASONS, DialogEvent, DialogState, EndReason
from proxy.dialog.timers.deadlines import ByeRetries, next_dialog_timer_deadline
from proxy.dialog.timers.intervals import TRANSFER_RECHECK_INTERVAL_S
from proxy.dialog.view import DialogView, Party
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.uac.dialog_client import DialogClient, DialogRequest
from proxy.features.uac.missed_pings import observe_first_missed_ping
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
            invites = find_initial_invites_of_dialog(self.worker, dialog.key)
            if not invites and self._is_about_to_be_resumed(dialog):
                dialog.update_or_retry(_request_end_after_resume, reason)
                return
            dialog.end(DialogEvent.ENDED_BY_SERVER, reason, _STATUS_REQUEST_TERMINATED)
            for invite in invites:
                invite.cancel(b"", self.worker.now)
            return
        event = DialogEvent.LIFETIME_EXPIRED if reason == EndReason.LIFETIME_TIMEOUT else DialogEvent.ENDED_BY_SERVER
        if dialog.end(event, reason, 0, sends_byes=True):
            self.send_pending_byes(dialog)
            for observer in self.observers:
                observer.on_call_ended(dialog, reason)
        elif dialog.commit_failed:
            dialog.store.queue_commit_retry(partial(self.end_call, dialog, reason))

    def _is_about_to_be_resumed(self, dialog: Dialog) -> bool:
        """Return True for the call to a transfer target whose worker has crashed. Only its INVITE can be cancelled."""
        bridge = None if dialog.has_flag(layout.FLAG_END_REQUESTED) else dialog.bridge
        parent = self.tracker.get_dialog(bridge.transfer_dialog_key) if bridge and bridge.transfer_dialog_key else None
        state = parent.transfer if parent is not None and parent.is_live and parent.key != dialog.key else None
        return state is not None and state.target_call_key == dialog.key

    def send_pending_byes(self, dialog: DialogView, may_be_duplicate: bool = False) -> None:
        """Send the BYEs that a dialog record marks as pending, except those that await a response or their time.

        With `may_be_duplicate`, a 481 shows that the call had already ended, and the record is removed without a CDR.
        """
        headers = dialog.variable(DIALOG_VARIABLE_FOR_BYE_HEADERS) or b""
        content = HeadersAndBody(headers if HEADER_LINES_PATTERN.fullmatch(headers) else b"")  # it may come from a peer
        retries = ByeRetries.decode(dialog.bye_retries)
        for party in list_pending_byes(dialog):
            report = partial(self._on_bye_result, party.reference, may_be_duplicate)
            request = DialogRequest(party, "BYE", party.own_cseq, report, content)
            if not party.is_gateway():
                request.on_undeliverable = lambda: None  # it stays pending, because the phone may reconnect
            elif retries.is_due(self.worker.wall):
                request.on_undeliverable, request.attempt = partial(report, STATUS_TIMEOUT), retries.failures
            else:
                continue
            self.send(request)

    def repeat_unconfirmed_bye(self, reference: CallPartyReference, status: int) -> None:
        """Keep sending BYEs to a gateway that has left a continuing call, unless `status` confirms its first BYE."""

        def mark(gateway: Party) -> bool:
            gateway.flags |= pending_bye_flag(gateway)
            gateway.dialog.flags |= layout.GATEWAY_BYE_PENDING_FLAGS
            return self._apply_bye_result(gateway, status)

        party = None if _confirms_end(status) else self.load_owned_party(reference)
        if party is not None and party.is_gateway():
            party.update_or_retry(mark)

    def _on_bye_result(self, reference: CallPartyReference, may_be_duplicate: bool, status: int) -> None:
        """Record the final status of a BYE to a party."""
        party = self.load_owned_party(reference)
        if party is None:
            return
        dialog = party.dialog
        if may_be_duplicate and status == STATUS_NO_SUCH_DIALOG:
            dialog.remove()
            return
        for observer in self.observers:
            observer.on_bye_status(party, status)
        was_unconfirmed = dialog.has_flag(layout.FLAG_END_UNCONFIRMED)
        party.update_or_retry(self._apply_bye_result, status)
        if dialog.has_flag(layout.FLAG_END_UNCONFIRMED) and not was_unconfirmed:
            self.worker.counters.add(UNCONFIRMED_CALL_ENDS, 1)
            self.worker.log.warning(
                "gateway did not confirm the end of a call",
                gateway=party.address,
                call_id=dialog.call_id,
                status=status,
            )

    def _apply_bye_result(self, party: Party, status: int) -> bool:
        dialog, now = party.dialog, self.worker.wall
        if not party.flags & pending_bye_flag(party):
            return False
        if party.is_gateway() and not _confirms_end(status):
            if schedule_bye_retry(party, status, now):
                dialog.next_check_at = next_dialog_timer_deadline(dialog, now, self.timer_settings)
                return True
            dialog.flags |= layout.FLAG_END_UNCONFIRMED
        if dialog.end_reason in _CUT_OFF_REASONS and self._uses_address_of_peer(party):
            mark_unattended(
                dialog, DialogReplicationTimestamps(dialog.store.table).peer_lost_at_ms(self.worker.wall_ms)
            )
        if decides_billed_time(party) and self._has_ended_unseen(party, status):
            observe_lost_call(party)
        elif status == STATUS_NO_SUCH_DIALOG and dialog.end_reason in PING_END_REASONS and not dialog.is_live:
            observe_first_missed_ping(party.other)
        return mark_bye_as_completed(party, now, self.timer_settings, status)

    def _uses_address_of_peer(self, party: Party) -> bool:
        """Return True if a party sends its requests to another node's own address, so that its BYE may be lost."""
        is_foreign = bool(party.socket) and party.socket not in self.worker.server_identity.listener_by_socket
        return is_foreign and party.dialog.store.rules.replicated

    def _has_ended_unseen(self, party: Party, bye_status: int) -> bool:
        """Return True if the gateway had lost the call before this server ended it."""
        dialog = party.dialog
        if (
            dialog.is_live
            or party.flags & layout.LEG_FLAG_BYE_SEEN
            or self.worker.features[CallTracker].byes.has_pending_bye(dialog)
        ):
            return False
        is_unverified = Outage(dialog.store.table).is_unverified(dialog)
        if is_unverified and dialog.end_reason in PING_END_REASONS:
            return True  # it has confirmed no ping since the outage, and some gateways accept any BYE
        if dialog.end_reason in PING_END_REASONS or (is_unverified and dialog.end_reason in _CUT_OFF_REASONS):
            return bye_status in (STATUS_NO_SUCH_DIALOG, STATUS_TIMEOUT)
        # Unless the callee has repeated its 2xx, a phone's ACK may have bypassed us to get a free call without pings.
        is_trusted = bool(dialog.last_seen) or dialog.caller.is_gateway()
        is_unacknowledged = dialog.end_reason == EndReason.SETUP_TIMEOUT and is_trusted
        is_cut_off = is_unacknowledged or dialog.end_reason in _CUT_OFF_REASONS
        # A repeated BYE also gets 481 if only the response to the first was lost.
        return is_cut_off and bye_status == STATUS_NO_SUCH_DIALOG and not dialog.bye_retries


def _request_end_after_resume(dialog: Dialog, reason: EndReason) -> bool:
    is_marked = mark_byes_pending(dialog, reason, dialog.store.wall)
    dialog.next_check_at += TRANSFER_RECHECK_INTERVAL_S + 1
    return is_marked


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
