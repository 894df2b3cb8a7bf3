"""Basic operations on calls that the B2BUA transfers, parks or bridges: finding their dialogs,
notifying the owning worker, and sending ACK and BYE.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from proxy.constants import BRIDGED_LEG_ACTION_DUE_IPC_TYPE, LISTENER_ID_FOR_IPC_MESSAGES, reason_phrase
from proxy.core.client_request import AckRequest
from proxy.core.context import WorkerContext
from proxy.dialog.bridge import (
    CallPartyReference,
    TransferState,
    is_leg_answered_locally,
    last_sent_cseq,
    store_transfer_state,
)
from proxy.dialog.bridged import find_other_dialog_of_bridge
from proxy.dialog.cseq_shift import allocate_cseq
from proxy.dialog.deadlines import next_dialog_timer_deadline
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG_INDEX
from proxy.dialog.local_requests import HeadersAndBody
from proxy.dialog.record import read_leg_field
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.tracker import DialogTracker
from proxy.features.b2bua.bridged_media import hops_to_party, party_address
from proxy.features.b2bua.leg_sdp import session_of
from proxy.features.b2bua.local_leg import CallParkingUas
from proxy.features.b2bua.loopback import InternalRequestInjector
from proxy.features.b2bua.messages import wrap_sdp_in_synthetic_request
from proxy.features.media.receiving_leg import ReceivingLeg, produce_sdp
from proxy.features.topology_hiding.session_timers import store_sent_sdp
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.sip.placeholder_sdp import build_hold_sdp
from proxy.sip.sdp import extract_sdp


class DialogAndCalleeLeg(NamedTuple):
    """A dialog with its decoded record and one callee leg."""

    dialog: Dialog
    record: DialogRecord
    leg: Leg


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

    def find_party(self, call_party: CallPartyReference) -> DialogAndCalleeLeg | None:
        """Return the dialog, record and leg of a party, or None if they no longer exist."""
        dialog = self.load_dialog(call_party.dialog_key)
        record = None if dialog is None else dialog.record()
        leg = None if record is None else record.find_callee(call_party.callee_tag)
        if dialog is None or record is None or leg is None:
            return None
        return DialogAndCalleeLeg(dialog, record, leg)

    def store_transfer_and_update_timers(self, record: DialogRecord, transfer_state: TransferState | None) -> bool:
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
        record = dialog.record()
        if record.end_reason != EndReason.FAILED or record.end_code < 300:
            return b"487 Request Terminated"
        return b"%d %b" % (record.end_code, record.rejection_phrase or reason_phrase(record.end_code))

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

    def send_to_owning_worker(self, dialog_key: bytes, internal_message: bytes) -> bool:
        """Send an internal message to the worker that handles the Call-ID of the dialog `dialog_key`.

        `internal_message` is a dialog key or a SIP response; see `BridgeManager.on_worker_message`.
        Return False, without sending, if this worker handles that Call-ID itself.
        """
        call_id, hand_over = dialog_key.partition(b"\0")[0], self.worker.hand_over_to_call_id_owner
        data = b"\r\n".join([b"", b"Call-ID: " + call_id, b"", internal_message])
        kind = BRIDGED_LEG_ACTION_DUE_IPC_TYPE.to_bytes(1, "little")
        return hand_over is not None and hand_over(LISTENER_ID_FOR_IPC_MESSAGES, b"", kind + data)

    def end_call(self, key: bytes, reason: EndReason) -> None:
        """End the call with the dialog key `key`, unless it has already ended."""
        dialog = self.load_dialog(key)
        if dialog is not None and dialog.is_live:
            self.in_dialog_sender.end_call(dialog, reason)

    def allocate_cseq(self, party: CallPartyReference) -> int:
        """Reserve the CSeq for this server's next request to a party; return 0 if its call has ended."""
        allocated_cseq = [0]

        def allocate(record: DialogRecord) -> bool:
            leg = record.find_callee(party.callee_tag)
            allocated_cseq[0] = 0 if leg is None else allocate_cseq(leg, party.is_caller)
            return allocated_cseq[0] > 0

        dialog = self.load_dialog(party.dialog_key)
        if dialog is None or not dialog.is_live or not dialog.modify_record(allocate):
            return 0
        return allocated_cseq[0]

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
        dialog, record, leg = found
        request = wrap_sdp_in_synthetic_request(record, leg, party.is_caller, method, 1, sdp)
        hops = [] if has_passed_relay else hops_to_party(self.worker, dialog, request.from_tag, uses_link)
        is_local = not party.is_caller and is_leg_answered_locally(record, leg)
        session = None if is_local else session_of(self.dialog_tracker, party)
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
        party, to_caller = self.find_party(call_party), call_party.is_caller
        if party is None:
            return None
        dialog, record, leg = party
        store_sent_sdp(dialog, call_party, body)
        if not to_caller and is_leg_answered_locally(record, leg):
            self.uas_for_call_parking.on_server_generated_request(record, leg, "ACK", cseq, body)
            return None
        body = body and self.sdp_to_send(call_party, "ACK", body)
        return self.in_dialog_sender.build_ack(record, leg, to_caller, cseq, body)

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
        dialog, record, leg = party
        ack = self.send_ack(end, last_sent_cseq(leg, False), sdp_answer)
        legs = [callee for callee in record.callees if callee.is_confirmed and callee is not leg]
        if not legs:
            self.in_dialog_sender.end_call(dialog, EndReason.DOWNSTREAM_BYE)
            return ack
        allocated_cseq = [0]

        def end_leg(record: DialogRecord) -> bool:
            leg = record.find_callee(callee_tag)
            if leg is None:
                return False
            allocated_cseq[0] = allocate_cseq(leg, False)
            leg.state, leg.ended_at_ms = DialogState.DELETED, self.worker.wall_ms
            leg.end_reason = EndReason.DOWNSTREAM_BYE
            return True

        if dialog.modify_record(end_leg):
            on_status = partial(self.in_dialog_sender.repeat_unconfirmed_bye, end)
            self.in_dialog_sender.send_in_dialog_request(
                record, leg, False, "BYE", allocated_cseq[0], on_status, HeadersAndBody()
            )
        return ack


def current_callee_tag(dialog: Dialog) -> bytes:
    """Return the To tag of the callee leg that `dialog` refers to. A forked call can have several
    legs, and a `Dialog` object refers to one of them.
    """
    return read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_TAG_INDEX)
