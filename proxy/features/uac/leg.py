"""The one way in which this server speaks in a call, whether it has opened the dialog or only proxies it.

A feature calls `invite`, `modify` or `hang_up`, and gets one result. The leg takes care of the CSeq, the pending offer,
glare, challenges, the session timer, the ACK and late 2xx responses.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.core.client_request import AckRequest
from proxy.core.request import ServerRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_HAS_BRIDGE_STATE
from proxy.dialog.encoding.optional_fields import DEPENDENT_LEGS_FIELD, OWN_ACKS_FIELD, SOLICITED_OFFERS_FIELD
from proxy.dialog.feature_state.bridge import STEP_CALLS_BRIDGED, CallPartyReference
from proxy.dialog.feature_state.bridged import confirm_leg, find_other_dialog_of_bridge, mark_party_as_having_left
from proxy.dialog.feature_state.topology_hiding import read_hiding_state
from proxy.dialog.legs.cseq_shift import allocate_bye_cseq, allocate_cseq, last_sent_cseq, translate_cseq_for_forwarding
from proxy.dialog.legs.pending_byes import pending_bye_flag
from proxy.dialog.legs.route_set import remote_target
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.timer_negotiation import apply_granted_timer, store_sent_sdp
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.failover.virtual_ip import discard_invite_silently
from proxy.features.media.bridged_media import sdp_after_relay
from proxy.features.media.leg_sdp import PARTY_RESPONSE, continue_sdp
from proxy.features.media.sdp_origin import MAX_TAG_BYTES, keep_rewriting_sdp_origin
from proxy.features.uac.change import UNSTORED_STEP, Change, LegState, Outcome, Result, StoredStep
from proxy.features.uac.dialog_client import DialogRequest, OneShotCallback, via_branch_hash_input
from proxy.features.uac.exchange import Exchange, ignore_result
from proxy.features.uac.hooks import CallObserver
from proxy.features.uac.invitation import Invitation
from proxy.features.uac.loopback import InternalRequestInjector
from proxy.features.uac.remote_target import update_remote_target
from proxy.features.uac.sdp_path import SdpPath
from proxy.limits.bounds import MAX_DIALOG_SDP_BYTES
from proxy.shm.named_values import decode_pairs, encode_pairs
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.placeholder_sdp import build_hold_sdp
from proxy.sip.sdp import extract_sdp

if TYPE_CHECKING:
    from proxy.features.uac.dialog_requests import InDialogSender

_INITIAL_INVITE_ENTRY: Final = b"initial"  # in `SOLICITED_OFFERS_FIELD`, if the initial INVITE had no SDP
_OWN_CALL_ENTRY: Final = b"own"  # in that field, if `Leg.invite` has opened the call
_LegKey = tuple[bytes, bytes, bool]


class Legs(CallObserver):
    """One worker's state of all legs. A leg that is idle has none, so any worker can speak in any call."""

    def __init__(self, client: InDialogSender) -> None:
        self.client, self.worker, self.tracker = client, client.worker, client.tracker
        self.loopback = InternalRequestInjector(client.worker)
        self.invitations: dict[bytes, Invitation] = {}  # by dialog key
        self.exchanges: dict[_LegKey, list[Exchange]] = {}  # the current one, then those that wait
        self.acks: dict[tuple[_LegKey, int], AckRequest] = {}  # by CSeq, while the 2xx may be retransmitted

    def leg(self, party: CallPartyReference) -> Leg:
        """Return the leg to a party. For a call that has yet to be made, its tag is empty."""
        return Leg(self, party)

    def add_dependent_leg(self, call: Dialog, key: bytes) -> None:
        """Make the call under `key`, which `Leg.invite` opens, end with `call`. It must belong to the same worker."""
        keys = [each for _, each in decode_pairs(call.get_optional_field(DEPENDENT_LEGS_FIELD)) if each != key]
        live = [each for each in keys if (other := self.tracker.get_dialog(each)) is not None and other.is_live]
        encoded = encode_pairs([(b"key", each) for each in (*live, key)])
        call.update_or_retry(Dialog.put_optional_field, DEPENDENT_LEGS_FIELD, encoded)

    def on_call_ended(self, call: Dialog, reason: EndReason) -> None:
        """End the call's dependent legs."""
        for _, key in decode_pairs(call.get_optional_field(DEPENDENT_LEGS_FIELD)):
            self.end_own_call(key)

    def end_own_call(self, key: bytes) -> None:
        """Hang up or cancel a call that `Leg.invite` has opened, whichever callees it has."""
        call = self.tracker.get_dialog(key)
        for callee in [] if call is None or not call.is_live else [each for each in call.callees if each.is_confirmed]:
            self.leg(callee.reference).hang_up()
        if (call := self.tracker.get_dialog(key)) is not None and call.is_live:
            self.client.end_call(call, EndReason.DOWNSTREAM_BYE)

    def on_stray_initial_2xx(self, response: Message) -> bool:
        """Repeat the ACK that another worker or node has sent after `Leg.invite`. Return False if there was none."""
        if response.cseq_method != "INVITE" or response.status < 200:
            return False
        call = self.tracker.match_dialog(response)
        cseq = _read_stored_ack(call.recipient(), True)[0] if call is not None and call.has_bridge_state() else 0
        if call is None or not 0 < response.cseq <= cseq:
            return False
        return self.leg(call.recipient().reference).repeat_stored_ack(cseq)

    def on_stray_response(self, response: Message, dialog: Dialog) -> bool:
        """Handle the 2xx to a re-INVITE or UPDATE whose worker has crashed. Return False for any other response."""
        hiding_state, party, method = read_hiding_state(dialog.sender()), dialog.recipient(), response.cseq_method
        cseq = response.cseq + (0 if hiding_state is None else hiding_state.cseq_offset(dialog.from_caller))
        is_first = dialog.from_caller and cseq == dialog.invite_cseq
        if method not in ("INVITE", "UPDATE") or not 200 <= response.status < 300:
            return False
        leg = self.leg(party.reference)
        if method == "INVITE" and leg.repeat_stored_ack(cseq):
            return True
        if is_first or (method == "INVITE" and self._will_be_repeated(dialog, cseq)):
            return False
        latest = via_branch_hash_input(party, method, last_sent_cseq(party))
        if response.branch == self.worker.branch_and_route_signer.via_branch_for_own_request(latest):
            leg.apply_2xx(response, b"")  # any other is late or forged
        offer = extract_sdp(response) if cseq == _read_solicited_cseq(party) else b""
        return method == "UPDATE" or leg.send_ack(leg.party or party, cseq, offer and leg.hold_sdp(None, offer))

    def _will_be_repeated(self, dialog: Dialog, cseq: int) -> bool:
        """Return True if a transfer has stored this request, and so needs the party to retransmit its 2xx."""
        calls = (dialog, find_other_dialog_of_bridge(self.tracker, dialog))
        transfers = filter(None, (call.transfer for call in calls if call is not None and call.is_live))
        return any(each.step != STEP_CALLS_BRIDGED and cseq in each.reinvite_cseqs for each in transfers)


class Leg:
    """The side of a dialog in which this server sends requests to one party. It has one pending offer at a time."""

    def __init__(self, legs: Legs, reference: CallPartyReference) -> None:
        self.legs, self.client, self.worker, self.reference = legs, legs.client, legs.worker, reference
        self._key = reference.dialog_key, reference.callee_tag, reference.is_caller

    @property
    def party(self) -> Party | None:
        """The party in the current state of its call; None if that is gone."""
        return self.legs.tracker.find_party(self.reference)

    @property
    def _current(self) -> Exchange | None:
        for exchange in self.legs.exchanges.get(self._key, ()):
            if exchange.state is not LegState.IDLE:
                return exchange
        return None

    @property
    def state(self) -> LegState:
        """The state of the current exchange."""
        return LegState.IDLE if self._current is None else self._current.state

    @property
    def open_offer(self) -> Result | None:
        """The result with the party's offer, while that waits for `answer`."""
        return self._current.result if self._current and self.state is LegState.AWAITING_ANSWER else None

    @property
    def first_cseq(self) -> int:
        """The CSeq with which the party got this server's initial INVITE; 0 if the call is gone."""
        party = self.party
        return 0 if party is None else translate_cseq_for_forwarding(party, party.dialog.invite_cseq)

    @property
    def unconfirmed_cseq(self) -> int:
        """The CSeq of the INVITE whose 2xx waits for `confirm`, for a feature that stores that step."""
        party = self.party
        if party is None:
            return 0
        is_new = party.state == DialogState.CONFIRMED_NA and not party.is_caller
        return _read_solicited_cseq(party) or (self.first_cseq if is_new else last_sent_cseq(party))

    # -- for features -----------------------------------------------------------------------------

    def invite(
        self,
        request: ServerRequest,
        receiver: Address,
        parent_key: bytes,
        on_result: Callable[[Result], object],
        on_progress: Callable[[bytes], object] | None = None,
    ) -> Dialog | None:
        """Open the leg's dialog. The feature then runs a policy on the request, and confirms or hangs up an answer.

        Args:
            request: The INVITE, which this worker has built. After a crash, build the same one again.
            receiver: The address for which a media relay prepares the callee's SDP.
            parent_key: The key of the call for which this one is made.
            on_result: Gets the first answer or the final failure.
            on_progress: Gets the status code and reason phrase of each provisional response.

        Returns:
            The new call, whose caller is vacant. It is None if the table is full, and the result is then 503.
        """
        invitation = self.legs.invitations[self._key[0]] = Invitation(self, request, on_result, on_progress)
        self.legs.loopback.inject_request(request, receiver, invitation.on_response)
        calls, forwarding = self.worker.features[CallTracker], request.forwarding
        forwarding.adds_record_route = True
        dialog = forwarding.dialog if calls.create_dialog(forwarding, FLAG_HAS_BRIDGE_STATE, 0, b"") else None
        if dialog is None:
            request.reject(503)
            return None
        dialog.update_or_retry(_mark_as_own_call, parent_key, not extract_sdp(request.message))
        invitation.call = dialog.copy()
        if calls.failover.call_setup_takeover is not None:
            calls.failover.call_setup_takeover.attach_recovery_state_to_invite(request, dialog)
        return dialog

    def modify(self, change: Change) -> None:
        """Change or refresh the session, after the pending exchange and those of at least the same urgency."""
        party = self.party
        if party is None:
            change.on_result(Result(Outcome.NOT_SENT))
        else:
            self.legs.exchanges.setdefault(self._key, []).append(Exchange(self, party, change))
            self.start_next_exchange()

    def defer(self, callback: Callable[[], object]) -> bool:
        """Call `callback` once the pending request has its result. Return False if none is pending."""
        current = self._current
        if current is not None and current.state is not LegState.AWAITING_ANSWER:
            current.deferred.append(callback)
            return True
        return False

    def answer(self, sdp: bytes, path: SdpPath, step: StoredStep, on_done: Callable[[], object]) -> None:
        """Answer the offer that `step` has asked for, even by another worker. An empty `sdp` holds the party."""
        exchange, party, cseq = self._current, self.party, step.load()
        if exchange is not None and exchange.cseq == cseq and exchange.state is not LegState.AWAITING_ANSWER:
            exchange.deferred.append(lambda: self.answer(sdp, path, step, on_done) if self.open_offer else on_done())
        elif exchange is not None and exchange.cseq == cseq:
            exchange.answer(sdp, path, on_done)
        elif party is None or not cseq or (self._key, cseq) in self.legs.acks:
            on_done()
        else:
            exchange = Exchange(self, party, Change(b"", ignore_result, path, step))
            exchange.cseq = cseq
            self.legs.exchanges.setdefault(self._key, []).append(exchange)
            exchange.answer(sdp, path, on_done)

    def confirm(self, sdp: bytes = b"", step: StoredStep = UNSTORED_STEP) -> None:
        """Accept the party's 2xx to `invite` or to `step`. `sdp` answers its offer, and has passed any media relay."""
        party, cseq, current = self.party, step.load() or self.unconfirmed_cseq, self._current
        if party is not None and (self._key, cseq) not in self.legs.acks:
            self.send_ack(party, cseq, sdp)
        if party is not None and party.dialog.is_live and step is UNSTORED_STEP:  # otherwise bridging does that
            party.update_or_retry(confirm_leg)
        if current is not None and current.cseq == cseq:
            current.abandon()

    def hang_up(self, offer: bytes = b"") -> None:
        """End a leg that `invite` has opened, in any state. `offer` is the SDP of a 2xx that has no ACK yet."""
        party, invitation = self.party, self.legs.invitations.get(self._key[0])
        if party is None or not party.answered_at_ms:
            if invitation is not None and not self.reference.callee_tag:
                invitation.request.cancel(b"", self.worker.now)
            return
        if (self._key, self.first_cseq) not in self.legs.acks and (offer or party.state != DialogState.CONFIRMED):
            needs_answer = party.dialog.get_entry(SOLICITED_OFFERS_FIELD, _INITIAL_INVITE_ENTRY)
            self.send_ack(party, self.first_cseq, needs_answer and self.hold_sdp(None, offer or party.sdp))
        if not party.is_confirmed:
            return
        if not any(callee.is_confirmed and callee.tag != party.tag for callee in party.dialog.callees):
            self.client.end_call(party.dialog, EndReason.DOWNSTREAM_BYE)
        elif cseq := party.update(_end_forked_leg, self.worker.wall_ms):
            self._send_bye(party, cseq, ignore_result)
        elif party.dialog.commit_failed:
            party.dialog.store.queue_commit_retry(self.hang_up)

    def release(self, on_done: Callable[[], object]) -> None:
        """Hang up on a party whose call continues without it, and call `on_done` after the first response."""
        party = self.party
        if party is not None and (cseq := party.update(_mark_bye_pending)):
            self._send_bye(party, cseq, on_done)
        elif party is not None and party.dialog.commit_failed:
            party.dialog.store.queue_commit_retry(partial(self.release, on_done))
        else:
            on_done()

    def ping(self, on_status: Callable[[int], None]) -> int:
        """Send an OPTIONS, and return its CSeq; 0 if it is not sent.

        `on_status` gets the final status. That is 408 after a timeout, and 503 if the party's port is closed.
        """
        party = self.party
        if party is None or not party.dialog.is_live:
            return 0
        return self.client.send_probe(party, "OPTIONS", on_status)

    def abandon_ping(self, cseq: int) -> None:
        """Stop retransmitting the OPTIONS of `ping`, and ignore its response."""
        if (party := self.party) is None:
            return
        seed, layer = via_branch_hash_input(party, "OPTIONS", cseq), self.worker.transaction_layer
        branch = self.worker.branch_and_route_signer.via_branch_for_own_request(seed)
        if transaction := layer.find_client_transaction(branch, "OPTIONS"):
            layer.abandon_transaction(transaction)

    def suspend(self) -> None:
        """Drop the leg's requests without sending anything, because another node continues them (rule R23)."""
        for exchange in self.legs.exchanges.pop(self._key, ()):
            exchange.suspend()
        if (invitation := self.legs.invitations.get(self._key[0])) is not None:
            discard_invite_silently(invitation.request)
            invitation.forget()

    def hold_sdp(self, party: Party | None, sdp: bytes) -> bytes:
        """Return the offer or answer that holds the sender of `sdp`. With `party`, it is to pass that party's relay."""
        if party is not None:
            sdp = sdp_after_relay(party.dialog, self.reference) or sdp or party.sdp
        return build_hold_sdp(sdp, self.worker.server_identity.advertised_addresses[0])

    # -- for `Exchange` and `Invitation` ----------------------------------------------------------

    def start_next_exchange(self) -> None:
        """Start the most urgent waiting exchange, unless one is in progress."""
        if (waiting := self.legs.exchanges.get(self._key)) and self._current is None:
            max(waiting, key=lambda exchange: exchange.change.urgency).start()

    def remove_exchange(self, exchange: Exchange) -> None:
        """Forget an exchange that has ended."""
        if others := [each for each in self.legs.exchanges.pop(self._key, ()) if each is not exchange]:
            self.legs.exchanges[self._key] = others

    def allocate_cseq(self, party: Party, asks_for_offer: bool) -> int:
        """Store and return the CSeq of the next request; 0 if it is not stored."""
        return party.update(_allocate_solicited_cseq if asks_for_offer else allocate_cseq) or 0

    def continue_session(self, method: str, sdp: bytes) -> bytes:
        """Return an SDP as the next one of the party's session (RFC 3264 §8)."""
        party = self.party if sdp else None
        if party is None or party.is_local:
            return sdp
        return continue_sdp(self.legs.tracker, self.reference, sdp, PARTY_RESPONSE if method == "ACK" else b"")

    def apply_2xx(self, response: Message, offer: bytes) -> bool:
        """Store the session timer, the accepted offer and the Contact. Return True if the Contact has changed."""
        party = self.party
        if party is None or not party.dialog.is_live:
            return False
        apply_granted_timer(party, response)
        store_sent_sdp(party, offer)
        return bool(party.update(update_remote_target, remote_target(response)))

    def send_ack(self, party: Party, cseq: int, sdp: bytes) -> bool:
        """Send the ACK for a 2xx, with the answer to its offer if any. Return False if the party has no Contact."""
        if party.is_local:
            return self.client.send(DialogRequest(party, "ACK", cseq, ignore_result))
        if self.repeat_stored_ack(cseq):
            return True
        if sdp:
            keep_rewriting_sdp_origin(party.dialog, self.reference)  # the transfer may already be over
            sdp = self.continue_session("ACK", sdp)
            store_sent_sdp(party, sdp)
        is_initial = _is_callee_of_own_call(party) and not _read_stored_ack(party, True)[0]
        if (sdp or is_initial) and len(sdp) <= MAX_DIALOG_SDP_BYTES:
            party.dialog.update(Dialog.put_entry, OWN_ACKS_FIELD, _ack_name(party, is_initial), b"%d %b" % (cseq, sdp))
        return self.keep_ack(cseq, self.client.build_ack(party, cseq, sdp))

    def keep_ack(self, cseq: int, ack: AckRequest | None) -> bool:
        """Send an ACK, and keep it while its 2xx may be retransmitted. Return False if there is none."""
        if ack is None:
            return False
        self.legs.acks[self._key, cseq], layer = ack, self.worker.transaction_layer
        forget = OneShotCallback(partial(self.legs.acks.pop, (self._key, cseq)))
        layer.timers.start(self.worker.now, layer.transaction_timeout_s, forget, 0)
        return self.repeat_ack(cseq)

    def repeat_ack(self, cseq: int) -> bool:
        """Send the ACK for a retransmitted 2xx again. Return False if this worker has sent none."""
        if (ack := self.legs.acks.get((self._key, cseq))) is not None:
            ack.send()
        return ack is not None

    def repeat_stored_ack(self, cseq: int) -> bool:
        """Do as `repeat_ack` does, also for an ACK that another worker or node has stored."""
        if self.repeat_ack(cseq):
            return True
        if (party := self.party) is None:
            return False
        sdp = dict(_read_stored_ack(party, is_initial) for is_initial in (False, True)).get(cseq)
        return sdp is not None and cseq > 0 and self.keep_ack(cseq, self.client.build_ack(party, cseq, sdp))

    def _send_bye(self, party: Party, cseq: int, on_done: Callable[[], object]) -> None:
        def on_status(status: int) -> None:
            self.client.repeat_unconfirmed_bye(self.reference, status)
            on_done()

        self.client.send(DialogRequest(party, "BYE", cseq, on_status))


def _entry_name(party: Party) -> bytes:
    return b"%d %b" % (party.is_caller, party.callee_tag[:MAX_TAG_BYTES])


def _ack_name(party: Party, is_initial: bool) -> bytes:
    return b"%d %b" % (is_initial, _entry_name(party))


def _read_stored_ack(party: Party, is_initial: bool) -> tuple[int, bytes]:
    """Return the CSeq and SDP of a party's initial ACK, or of the last later one with SDP. The CSeq is 0 if none."""
    cseq, _, sdp = party.dialog.get_entry(OWN_ACKS_FIELD, _ack_name(party, is_initial)).partition(b" ")
    return int(cseq) if cseq.isdigit() else 0, sdp


def _is_callee_of_own_call(party: Party) -> bool:
    return not party.is_caller and party.dialog.get_entry(SOLICITED_OFFERS_FIELD, _OWN_CALL_ENTRY) != b""


def _read_solicited_cseq(party: Party) -> int:
    stored = party.dialog.get_entry(SOLICITED_OFFERS_FIELD, _entry_name(party))
    return int(stored) if stored.isdigit() else 0


def _allocate_solicited_cseq(party: Party) -> int:
    cseq = allocate_cseq(party)
    party.dialog.put_entry(SOLICITED_OFFERS_FIELD, _entry_name(party), b"%d" % cseq)
    return cseq


def _mark_as_own_call(call: Dialog, parent_key: bytes, asks_for_offer: bool) -> bool:
    mark_party_as_having_left(call, CallPartyReference(call.key, call.did, b"", True), transfer_call_key=parent_key)
    call.put_entry(SOLICITED_OFFERS_FIELD, _INITIAL_INVITE_ENTRY, b"1" * asks_for_offer)
    call.put_entry(SOLICITED_OFFERS_FIELD, _OWN_CALL_ENTRY, b"1")
    return True


def _mark_bye_pending(party: Party) -> int:
    if not party.flags & pending_bye_flag(party):
        allocate_bye_cseq(party)
    party.flags |= pending_bye_flag(party)
    return party.own_cseq


def _end_forked_leg(callee: Party, now_ms: int) -> int:
    callee.state, callee.ended_at_ms, callee.end_reason = DialogState.DELETED, now_ms, EndReason.DOWNSTREAM_BYE
    return allocate_bye_cseq(callee)
