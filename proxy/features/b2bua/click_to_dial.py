"""Click-to-call (third-party call control): the call to the first of the two parties.

In `STEP_TRANSFEREE_NOT_YET_CALLED`, the first party gets an INVITE (see `initial_offer`). In
`STEP_CALLING_TARGET`, the first party has answered and is on hold. From there on, the call is an
ordinary transfer to the second party. With `renegotiate`, the first party is not put on hold, and
the second party answers its SDP offer instead.

The dialog record exists before the INVITE is sent. While the call rings, the worker updates the
record every second. If the updates stop, another worker resends the same INVITE.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import create_invite_on_behalf_of_user
from proxy.core.user import User
from proxy.dialog.bridge import CallPartyReference, TransferState
from proxy.dialog.bridged import confirm_leg, mark_party_as_having_left, store_transfer_state
from proxy.dialog.cseq_shift import last_sent_cseq
from proxy.dialog.dialog import Dialog
from proxy.dialog.transitions import extract_sdp_to_store
from proxy.features.b2bua.bridged_media import copy_message_with_header_values
from proxy.features.b2bua.bridges import BridgeManager
from proxy.features.b2bua.initial_offer import offer_for_first_party
from proxy.features.b2bua.refer_handler import AcceptedTransfer
from proxy.features.b2bua.transfer import WATCHDOG_TIMER_ID, Transfer
from proxy.sip.address import parse_address
from proxy.sip.body import with_body
from proxy.sip.header_ids import VIA
from proxy.sip.message import Message, parse
from proxy.sip.sdp import SDP_CONTENT_TYPE, extract_sdp
from proxy.sip.uri import parse_uri, unescape_user

if TYPE_CHECKING:
    from proxy.core.proxy_core import ProxyCore

_HEARTBEAT_TIMER_ID: Final = WATCHDOG_TIMER_ID + 1  # timer ID, following those of `Transfer`
_WORKER_HEARTBEAT_INTERVAL_S: Final = 1.0


class _ClickToCall(Transfer):
    """The first stage of a click-to-call, in which the server calls the first of the two parties.

    Once that party has answered, it is connected to the second party by a transfer.
    """

    transfer_to_second_party: Transfer | None = None  # the transfer that calls the second party
    own_offer = b""  # the SDP in the INVITE to the first party

    def on_response(self, response: Message) -> None:
        """Handle a response to the first party's INVITE."""
        if response.status >= 300:
            if self.target_invite_server_request is not None:
                self.bridged_calls.channel_to_own_policy.ack_non_2xx_response(self.target_invite_server_request)
            self.close()
        elif response.status >= 200:
            self.on_2xx(response)

    def renew_dialog_ownership(self) -> None:
        """Update the dialog record to show that this worker is still handling the call.

        This repeats every second while the first party rings. If it stops, another worker resends
        the INVITE.
        """
        if self.bridged_calls.transfers.get(self.dialog_key) is self and self.set_transfer_state_fields():
            self.worker.transaction_layer.timers.start(
                self.worker.now, _WORKER_HEARTBEAT_INTERVAL_S, self, _HEARTBEAT_TIMER_ID
            )

    def on_timer(self, timer: int, now: float) -> None:
        """Handle a timer. The periodic heartbeat timer records that this worker still handles the
        call, and all others are passed to `Transfer`.
        """
        if timer == _HEARTBEAT_TIMER_ID:
            self.renew_worker_ownership()
            self.renew_dialog_ownership()
        else:
            super().on_timer(timer, now)

    def on_2xx(self, response: Message) -> None:
        """Handle the first party's 2xx: put it on hold until the second party answers."""
        tag, dialog = response.to_tag, self.load_dialog()
        if self.target_to_tag:
            offer_reinvite = (
                None
                if self.transfer_to_second_party is None
                else self.transfer_to_second_party.offerless_reinvite_to_transferee
            )
            if tag != self.target_to_tag:
                self.reject_late_2xx(response, self.target_invite)
            elif offer_reinvite is not None and offer_reinvite.cseq == response.cseq:
                offer_reinvite.on_response(response)
            elif self.ack_request is not None:
                self.ack_request.send()
            return
        self.target_to_tag = tag
        leg = None if dialog is None else dialog.find_party(tag)
        if dialog is None or leg is None or not (extract_sdp(response) or self.own_offer):
            self.ack_request = self.bridged_calls.send_ack_and_bye_for_unwanted_2xx(self.dialog_key, tag)
            self.close()
            return
        cseq, offer = last_sent_cseq(leg), extract_sdp_to_store(response)
        transfer_state = dialog.transfer
        if self.own_offer or (transfer_state is not None and transfer_state.needs_transferee_offer and offer):
            self._call_second_party(cseq, b"", offer)
            return
        party, answer = (
            CallPartyReference(self.dialog_key, b"", tag, False),
            self.bridged_calls.hold_sdp(extract_sdp(response)),
        )
        self.bridged_calls.produce_own_sdp(party, "ACK", answer, partial(self._call_second_party, cseq, offer=offer))

    def _call_second_party(self, cseq: int, sdp_answer: bytes, offer: bytes) -> None:
        """Start calling the second party of a click-to-call, after the first has answered.

        The first party's ACK is sent as part of this step. The second party gets the first one's
        SDP `offer`, because many carriers reject an INVITE without SDP.
        """
        dialog, tag = self.load_dialog(), self.target_to_tag
        if dialog is None:
            return

        def begin_transfer(record: Dialog) -> bool:
            leg = record.find_party(tag)
            if leg is None or not record.transfer_state:
                return False
            transfer_state = TransferState.decode(TransferState.decode(record.transfer_state).follow_up_transfer)
            transfer_state.callee_tag = tag
            if self.own_offer:
                transfer_state.first_party_ack_cseq = cseq
            else:
                transfer_state.interim_answer_sdp, transfer_state.interim_ack_cseq = sdp_answer, cseq
            leg.sdp = offer
            confirm_leg(leg)
            mark_party_as_having_left(record, CallPartyReference(record.key, b"", tag, True))
            store_transfer_state(record, transfer_state)
            record.next_check_at = self.worker.wall
            return True

        if dialog.update(begin_transfer):
            if sdp_answer or self.own_offer:
                end = CallPartyReference(self.dialog_key, b"", tag, False)
                self.ack_request = self.bridged_calls.build_ack(end, cseq, sdp_answer)
            self.remove_from_running_transfers()
            self.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(self.dialog_key)
            self.transfer_to_second_party = self.bridged_calls.transfers.get(self.dialog_key)


def start_click_to_call(core: ProxyCore, dialog: Dialog, transfer_state: TransferState) -> None:
    """Start a click-to-call by calling the first of its two parties. The call is billed to
    whichever party is a local user.
    """
    worker = core.worker
    bridged_calls = worker.features[BridgeManager]
    message = parse(transfer_state.refer_request)
    local_address = worker.server_identity.contact_address(0, b"").partition(b";")[0]
    invite = copy_message_with_header_values(
        message, {VIA: b"SIP/2.0/UDP %b;branch=%b" % (local_address, message.branch)}
    )
    user, address = _local_user_in_ruri_or_from(worker, message), parse_address(b"127.0.0.1", 0)
    click_to_call = _ClickToCall(bridged_calls, dialog.key)
    click_to_call.own_offer = offer_for_first_party(
        worker, message.request_uri, bool(transfer_state.needs_transferee_offer)
    )
    if click_to_call.own_offer:
        invite = with_body(invite, click_to_call.own_offer, SDP_CONTENT_TYPE)
    click_to_call.add_to_running_transfers()
    call = create_invite_on_behalf_of_user(worker, invite, address, 0, user)
    transfer = AcceptedTransfer(click_to_call, transfer_state, invite, user, address, invite.from_uri)
    transfer.prepare_invite_to_target(call)
    call.run(core.policy)
    click_to_call.renew_dialog_ownership()


def _local_user_in_ruri_or_from(worker: WorkerContext, invite: Message) -> User | None:
    """Return the local user in an INVITE's Request-URI, or else the one in its From; None if neither is local."""
    for item in (invite.request_uri, invite.from_uri):
        uri = parse_uri(item)
        domain = worker.registrar.rules.domains.local_domain_for_host(uri.host)
        if domain is not None and uri.user:
            return User(unescape_user(uri.user), domain, domain)
    return None
