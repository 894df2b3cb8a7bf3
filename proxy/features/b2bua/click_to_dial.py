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
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import CallPartyReference, TransferState
from proxy.dialog.feature_state.bridged import confirm_leg, mark_party_as_having_left, store_transfer_state
from proxy.features.b2bua.bridges import BridgeManager
from proxy.features.b2bua.initial_offer import offer_for_first_party
from proxy.features.b2bua.refer_handler import AcceptedTransfer
from proxy.features.b2bua.transfer import WATCHDOG_TIMER_ID, Transfer
from proxy.features.media.bridged_media import copy_message_with_header_values
from proxy.features.uac.change import Outcome, Result
from proxy.features.uac.leg import Leg
from proxy.features.uac.sdp_path import RelayPath
from proxy.limits.bounds import MAX_DIALOG_SDP_BYTES
from proxy.sip.address import parse_address
from proxy.sip.body import with_body
from proxy.sip.header_ids import VIA
from proxy.sip.message import Message, parse
from proxy.sip.sdp import SDP_CONTENT_TYPE
from proxy.sip.uri import parse_uri, unescape_user

if TYPE_CHECKING:
    from proxy.core.proxy_core import ProxyCore

_HEARTBEAT_TIMER_ID: Final = WATCHDOG_TIMER_ID + 1  # timer ID, following those of `Transfer`
_WORKER_HEARTBEAT_INTERVAL_S: Final = 1.0


class _ClickToCall(Transfer):
    """The first stage of a click-to-call, in which the server calls the first of the two parties.

    Once that party has answered, it is connected to the second party by a transfer.
    """

    own_offer = b""  # the SDP in the INVITE to the first party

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

    def on_target_result(self, result: Result) -> None:
        """Put a first party that has answered on hold, until the second party answers."""
        leg, (_, state) = self.leg(result.callee), self.load_dialog_and_state()
        offer = result.sdp if len(result.sdp) <= MAX_DIALOG_SDP_BYTES else b""
        if result.outcome is not Outcome.ACCEPTED:
            self.close()
        elif state is None or (party := leg.party) is None or not (result.sdp or self.own_offer):
            leg.hang_up(result.sdp)
            self.close()
        elif self.own_offer or (state.needs_transferee_offer and offer):
            self._call_second_party(leg, offer, b"")
        else:
            answer = self.bridged_calls.hold_sdp(result.sdp)
            RelayPath(self.worker).to_party(party, "ACK", answer, partial(self._call_second_party, leg, offer))

    def _call_second_party(self, first_leg: Leg, offer: bytes, sdp_answer: bytes) -> None:
        """Start calling the second party of a click-to-call, after the first has answered.

        The first party's ACK is sent as part of this step. The second party gets the first one's
        SDP `offer`, because many carriers reject an INVITE without SDP.
        """
        dialog, tag, cseq = self.load_dialog(), first_leg.reference.callee_tag, first_leg.first_cseq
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
            self.remove_from_running_transfers()
            self.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(self.dialog_key)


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
