"""Basic operations on calls that the B2BUA transfers, parks or bridges: finding their dialogs,
notifying the owning worker, and sending ACK and BYE.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from proxy.constants import BRIDGED_LEG_ACTION_DUE_IPC_TYPE, LISTENER_ID_FOR_IPC_MESSAGES, reason_phrase
from proxy.core.client_request import AckRequest
from proxy.core.context import WorkerContext
from proxy.dialog.bridge import CallPartyReference, TransferState
from proxy.dialog.bridged import find_other_dialog_of_bridge, store_transfer_state
from proxy.dialog.cseq_shift import allocate_cseq, translate_cseq_for_forwarding
from proxy.dialog.deadlines import next_dialog_timer_deadline
from proxy.dialog.dialog import Dialog
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party
from proxy.features.b2bua.bridged_media import hops_to_party, party_address
from proxy.features.b2bua.leg_sdp import session_of
from proxy.features.b2bua.local_leg import CallParkingUas
from proxy.features.b2bua.loopback import InternalRequestInjector
from proxy.features.b2bua.messages import wrap_sdp_in_synthetic_request
from proxy.features.media.receiving_leg import ReceivingLeg, produce_sdp
from proxy.features.topology_hiding.session_timers import store_sent_sdp
from proxy.features.uac.dialog_client import DialogRequest, OneShotCallback
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.sip.placeholder_sdp import build_hold_sdp
from proxy.sip.sdp import extract_sdp

# A notification is useless until the changed record has reached the peer, so it is delayed and repeated.
_PEER_NOTIFICATION_DELAYS_S: Final = (0.05, 0.5, 2.5)


class BridgedCalls:
    """The basic operations on calls that are transferred, parked or bridged, for one worker.

    They find the parties, notify other workers, send ACKs and hang up. `BridgeManager` derives from
    this class, and transfers use it too.
    """

    def __init__(self, worker: WorkerContext, dialog_tracker: DialogTracker, in_dialog_sender: InDialogSender) -> None:
        self.worker = worker
        self.dialog_tracker = dialog_tracker
        self.in_dialog_sender = in_dialog_sender
        self.channel_to_own_policy = InternalRequestInjector(worker)
        self.uas_for_call_parking = CallParkingUas(self)
        self.transfers: dict[bytes, Any] = {}  # running transfers, by the REFER's dialog key
        # pending offer requests, by consultation dialog key
        self.reinvites_for_target_sdp_offer: dict[bytes, Any] = {}

    def load_dialog(self, key: bytes) -> Dialog | None:
        """Return the current state of the dialog under `key`, or None."""
        return self.dialog_tracker.get_dialog(key)

    def find_party(self, call_party: CallPartyReference) -> Party | None:
        """Return a party in the current state of its call, or None if it no longer exists."""
        return self.dialog_tracker.find_party(call_party)

    def store_transfer_and_update_timers(self, record: Dialog, transfer_state: TransferState | None) -> bool:
        """Store the state of a transfer in a dialog record, and recompute when the dialog's timers
        are next due. Always return True, meaning that the record has changed.
        """
        store_transfer_state(record, transfer_state)
        record.next_check_at = next_dialog_timer_deadline(
            record, self.worker.wall, self.in_dialog_sender.timer_settings
        )
        return True

    def final_status_of_ended_call(self, dialog_key: bytes) -> bytes:
        """Return the final status and reason phrase of an ended call. The result is empty if the
        call is still live or unknown.
        """
        dialog = self.load_dialog(dialog_key)
        if dialog is None or dialog.is_live:
            return b""
        if dialog.end_reason != EndReason.FAILED or dialog.end_code < 300:
            return b"487 Request Terminated"
        return b"%d %b" % (dialog.end_code, dialog.rejection_phrase or reason_phrase(dialog.end_code))

    def find_dialog_bridged_to(self, dialog: Dialog) -> Dialog | None:
        """Return the dialog that `dialog` is bridged to, or None if there is none.

        The `from_caller` of the result is set as if the current message had arrived in that other
        dialog.
        """
        return find_other_dialog_of_bridge(self.dialog_tracker, dialog)

    def notify_owning_worker(self, dialog_key: bytes) -> None:
        """Tell the worker that owns the dialog `dialog_key` to carry out the pending actions that
        are stored in the dialog record.

        Examples are the next transfer step or a BYE. If this worker is the owner, it runs them at
        once.
        """
        if not self.send_to_owning_worker(dialog_key, dialog_key):
            self.in_dialog_sender.send_due_requests_for_dialog(dialog_key)
        self._notify_owning_node(dialog_key)

    def _notify_owning_node(self, dialog_key: bytes) -> None:
        """Notify the anycast peers if one of them owns the dialog. Its sweep would take seconds to find the change."""
        broadcast = self.worker.send_to_anycast_peers
        if broadcast is not None and self.in_dialog_sender.load_owned_dialog(dialog_key) is None:
            notify = partial(broadcast, _encode_worker_message(dialog_key, dialog_key))
            for delay_s in _PEER_NOTIFICATION_DELAYS_S:
                self.worker.transaction_layer.timers.start(self.worker.now, delay_s, OneShotCallback(notify), 0)

    def send_to_owning_worker(self, dialog_key: bytes, internal_message: bytes) -> bool:
        """Send an internal message to the worker that handles the Call-ID of the dialog `dialog_key`.

        `internal_message` is a dialog key or a SIP response; see `BridgeManager.on_worker_message`.
        Return False, without sending, if this worker handles that Call-ID itself.
        """
        data, hand_over = _encode_worker_message(dialog_key, internal_message), self.worker.hand_over_to_call_id_owner
        return hand_over is not None and hand_over(LISTENER_ID_FOR_IPC_MESSAGES, b"", data)

    def end_call(self, key: bytes, reason: EndReason) -> None:
        """End the call with the dialog key `key`, unless it has already ended."""
        dialog = self.load_dialog(key)
        if dialog is not None and dialog.is_live:
            self.in_dialog_sender.end_call(dialog, reason)

    def allocate_cseq(self, reference: CallPartyReference) -> int:
        """Reserve the CSeq for this server's next request to a party; return 0 if its call has ended."""
        party = self.find_party(reference)
        return party.update(allocate_cseq) or 0 if party is not None and party.dialog.is_live else 0

    def produce_own_sdp(
        self,
        party: CallPartyReference,
        method: str,
        sdp: bytes,
        on_sdp: Callable[[bytes], None],
        *,
        uses_link: bool = True,
        has_passed_relay: bool = False,
    ) -> None:
        """Call `on_sdp` with `sdp` as this server's next request to `party` must carry it; see `produce_sdp`."""
        found = self.find_party(party)
        if found is None:
            on_sdp(sdp)
            return
        dialog, request = found.dialog, wrap_sdp_in_synthetic_request(found, method, 1, sdp)
        hops = [] if has_passed_relay else hops_to_party(self.worker, dialog, request.from_tag, uses_link)
        session = None if found.is_local else session_of(self.dialog_tracker, party)
        receiver = ReceivingLeg(hops, party_address(dialog, request.to_tag), session)
        produce_sdp(self.worker, receiver, request, lambda produced: on_sdp(extract_sdp(produced or request)))

    def sdp_to_send(self, party: CallPartyReference, method: str, sdp: bytes) -> bytes:
        """Return the SDP for a request that leaves at once, from a stored one that needs no relay any more."""
        produced: list[bytes] = []
        self.produce_own_sdp(party, method, sdp, produced.append, has_passed_relay=True)
        return produced[0]

    def hold_sdp(self, party_sdp: bytes) -> bytes:
        """Return this server's own offer or answer that puts the sender of `party_sdp` on hold."""
        return build_hold_sdp(party_sdp, self.worker.server_identity.advertised_addresses[0])

    # -- the transfer target ----------------------------------------------------------------------

    def build_ack_for_transfer_target(self, transfer_state: TransferState) -> AckRequest | None:
        """Build the ACK for the transfer target's 2xx, with the SDP answer to its offer."""
        return self.build_ack(
            transfer_state.target_endpoint, transfer_state.target_ack_cseq, transfer_state.transferee_sdp
        )

    def build_ack(self, call_party: CallPartyReference, cseq: int, body: bytes) -> AckRequest | None:
        """Build the ACK for the 2xx of `call_party`, with the SDP `body`. Return None if no ACK has
        to be sent, for example because the call is gone or the party is this server itself.
        """
        party = self.find_party(call_party)
        if party is None:
            return None
        store_sent_sdp(party, body)
        if party.is_local:
            self.uas_for_call_parking.on_server_generated_request(party, "ACK", cseq, body)
            return None
        body = body and self.sdp_to_send(call_party, "ACK", body)
        return self.in_dialog_sender.build_ack(party, cseq, body)

    def send_ack(self, call_party: CallPartyReference, cseq: int, body: bytes) -> AckRequest | None:
        """Send an ACK for a 2xx to the caller or callee that `call_party` identifies. Return the
        ACK, so that it can be sent again if the 2xx is retransmitted, or None if none was sent.
        """
        ack = self.build_ack(call_party, cseq, body)
        if ack is not None:
            ack.send()
        return ack

    def send_ack_and_bye_for_unwanted_2xx(
        self, dialog_key: bytes, callee_tag: bytes, sdp_answer: bytes = b""
    ) -> AckRequest | None:
        """Send ACK and BYE to a callee whose 2xx is not wanted; return the ACK.

        If the 2xx has an offer, the ACK must still carry an `sdp_answer` (RFC 3261 §13.2.2.4).
        """
        end = CallPartyReference(dialog_key, b"", callee_tag, False)
        party = self.find_party(end)
        if party is None:
            return None
        ack = self.send_ack(end, initial_invite_cseq(party), sdp_answer)

        def end_leg(callee: Party) -> int:
            callee.state, callee.ended_at_ms = DialogState.DELETED, self.worker.wall_ms
            callee.end_reason = EndReason.DOWNSTREAM_BYE
            return allocate_cseq(callee)

        if not any(callee.is_confirmed and callee.tag != callee_tag for callee in party.dialog.callees):
            self.in_dialog_sender.end_call(party.dialog, EndReason.DOWNSTREAM_BYE)
        elif cseq := party.update(end_leg):
            on_status = partial(self.in_dialog_sender.repeat_unconfirmed_bye, end)
            self.in_dialog_sender.send(DialogRequest(party, "BYE", cseq, on_status))
        elif party.dialog.commit_failed:
            retry = partial(self.send_ack_and_bye_for_unwanted_2xx, dialog_key, callee_tag, sdp_answer)
            party.dialog.store.queue_commit_retry(retry)
        return ack


def initial_invite_cseq(callee: Party) -> int:
    """Return the CSeq with which a callee got this server's INVITE. A BYE or NOTIFY may have overtaken its ACK."""
    return translate_cseq_for_forwarding(callee, callee.dialog.invite_cseq)


def _encode_worker_message(dialog_key: bytes, body: bytes) -> bytes:
    """Return an internal message that is routed by the dialog's Call-ID, like a datagram."""
    call_id = dialog_key.partition(b"\0")[0]
    return b"%c\r\nCall-ID: %b\r\n\r\n%b" % (BRIDGED_LEG_ACTION_DUE_IPC_TYPE, call_id, body)
