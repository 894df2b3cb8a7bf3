"""The timers of tracked calls: the maximum duration, keepalive pings and session refreshes.

Each step is written to the dialog record before it is taken: the requested end, the end itself, the
pending BYEs and their CSeq numbers. After a crash another worker continues from the record, and the
receiver sees any duplicate as a retransmission.
"""

from __future__ import annotations

from functools import partial
from math import ceil

from proxy.cluster.sharing_tags import NODE_ID_BITS_IN_TAG_EPOCH
from proxy.core.branch import STATUS_FLOW_FAILED
from proxy.core.client_request import STATUS_TIMEOUT
from proxy.core.context import WorkerContext
from proxy.core.next_hop.leg_route import find_closed_flow
from proxy.core.next_hop.moved_phones import find_moved_party
from proxy.dialog.billing.last_seen import counts_as_activity
from proxy.dialog.billing.outage import Outage
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import (
    BYE_PENDING_FLAGS,
    FLAG_END_REQUESTED,
    FLAG_GATEWAY_BYE_PENDING,
    FLAG_OPTIONS_PING_CALLEE,
    FLAG_OPTIONS_PING_CALLER,
    FLAG_USES_MEDIA_RELAY,
)
from proxy.dialog.encoding.optional_fields import DEPENDENT_LEGS_FIELD, UNREACHABLE_FIELD
from proxy.dialog.feature_state.bridge import STEP_CALLING_TARGET, CallPartyReference
from proxy.dialog.feature_state.bridged import is_being_transferred
from proxy.dialog.legs.cseq_shift import allocate_cseq
from proxy.dialog.legs.ping_support import may_lack_ping_support
from proxy.dialog.legs.reachability import put_unreachable_since
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.replication.replication_wait import RecentlySeenMessages
from proxy.dialog.states import EndReason
from proxy.dialog.timers.deadlines import (
    confirm_dialog_without_ack,
    due_keepalive_method,
    is_parked_call_check_due,
    is_renewal_due,
    next_dialog_timer_deadline,
    reason_to_end_call_now,
)
from proxy.dialog.timers.session_timers import restart_session_timer, session_timer_of
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import DialogView, Party
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.failover.ownership import may_anycast_peer_have_all_traffic
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.move_state import is_reinviting
from proxy.features.spending.renewal import renew_reservation
from proxy.features.uac.byes import STATUS_NO_SUCH_DIALOG, ByeSender
from proxy.features.uac.change import Change, LegState, Outcome, Result
from proxy.features.uac.dialog_client import DialogRequest, OneShotCallback
from proxy.features.uac.late_answers import LateAnswers
from proxy.features.uac.leg import Legs
from proxy.features.uac.missed_pings import (
    has_missed_pings_across_failovers,
    is_grace_period_over,
    is_heard_from_since,
    note_missed_ping,
)
from proxy.features.uac.outage_probe import OutageProbe
from proxy.features.uac.repeated_pings import PingRepeater
from proxy.limits.counters import DIALOG_PINGS
from proxy.transaction.layer import Transaction
from proxy.versions.hlc import version_timestamp_ms

DIALOG_GONE_STATUSES = frozenset({408, 481})
_PING_481_DELAY_S = 0.75  # enough for one retransmission of a BYE
_REFRESH_RECHECK_S = 5  # a refresh is due again until it has a result, because its worker may crash
# These come from a proxy or load balancer in front of the party, or from this server if it cannot send the ping.
_NO_EVIDENCE_STATUSES = (502, 503, 504)
_TARGET_GONE_STATUSES = (404, 410, 604)  # they end a dialog too (RFC 5057 §5.1)
_FLOW_FAILED_STATUSES = (STATUS_FLOW_FAILED, 480)  # from the proxy that held the connection to a phone
# a node that runs a transfer changes its record every two or three seconds
_PEER_TRANSFER_IDLE_TIMEOUT_MS = 5_000
TIMEOUT_END_REASONS = (EndReason.SETUP_TIMEOUT, EndReason.PING_TIMEOUT)


class InDialogSender(ByeSender):
    """Carries out the actions that are due in the dialogs that one worker owns."""

    def __init__(self, worker: WorkerContext, tracker: DialogTracker) -> None:
        super().__init__(worker, tracker)
        self.late_answers = LateAnswers(ByeSender(worker, tracker))  # `self` would make a reference cycle
        # 481 responses, by dialog key and `to_caller`
        self.recent_481_responses = RecentlySeenMessages()
        self._repeater = PingRepeater(worker, tracker, self._send_uncounted_ping, self._on_repeated_ping_status)

    def send_due_requests_for_dialog(self, dialog_key: bytes, is_triggered_by_message: bool = False) -> None:
        """Carry out the actions that are due according to the record of the dialog `dialog_key`.

        An action may be a BYE, a keepalive ping, the release of the media relay, or the next step
        of a transfer. Other processes request this when the dialog's timer expires.

        `is_triggered_by_message` means that a SIP message of the call just arrived. A transfer then
        continues on this node even if a cluster peer still seems to be handling it.
        """
        dialog = self.load_owned_dialog(dialog_key)
        if dialog is None:
            return
        # The record may lack the CSeq of a BYE that awaits its response, so a ping would use the same one.
        is_hanging_up = self.worker.features[CallTracker].byes.has_pending_bye(dialog)
        if not is_hanging_up and self._repeater.repeat_round(dialog):
            return
        if not dialog.is_live:
            self._clean_up_ended_call(dialog)
            return
        if is_renewal_due(dialog, self.worker.wall) and not renew_reservation(self.worker, dialog):
            self.end_call(dialog, EndReason.LIFETIME_TIMEOUT)  # unlike a timeout, whatever a peer may have seen
            return
        call: DialogView = dialog
        if dialog.owner_node != self.tracker.store.rules.node_id:
            if dialog.transfer_state and not is_triggered_by_message and self._is_peer_still_handling_call(dialog):
                return
            call = dialog.copy()
            confirm_dialog_without_ack(call)
        if dialog.has_flag(FLAG_GATEWAY_BYE_PENDING) and not dialog.has_flag(FLAG_END_REQUESTED):
            self.send_pending_byes(dialog)  # for one leg of a forked call
        reason = reason_to_end_call_now(call, self.worker.wall, self.timer_settings)
        is_unresponsive = reason in TIMEOUT_END_REASONS and not dialog.has_flag(FLAG_END_REQUESTED)
        if is_unresponsive and not self.tracker.store.may_trust_silence(dialog.sharing_tag, dialog.created_ms):
            return  # the peer may have received the ACK or the session refresh
        if is_unresponsive and is_hanging_up:
            return
        if reason or (dialog.bridge_state and self._has_bridged_call_ended(dialog)):
            self.end_call(dialog, reason or EndReason.PING_TIMEOUT)
        elif dialog.transfer_state or is_parked_call_check_due(call, self.worker.wall):
            self._refresh_sessions_during_transfer(dialog)
            for observer in self.observers:
                observer.on_step_due(dialog)
        elif dialog.next_check_at <= self.worker.wall:
            # A ping would skip CSeq numbers, so that the parties would reject the serving peer's requests.
            if not (is_hanging_up or may_anycast_peer_have_all_traffic(dialog)):
                self._send_due_pings(dialog)
        elif not dialog.bridge_state and self.tracker.store.is_split_brain():
            self.probe_dialog(dialog_key)  # requested by `SplitBrainCallProber`

    def _has_bridged_call_ended(self, dialog: Dialog) -> bool:
        """Return True if `dialog` is still live although the call that it is bridged with has ended.

        That happens if a node saw the BYE before it learned of the transfer. A late heartbeat is no reason to wait,
        because a peer's changes arrive in order: a new bridge comes before the end of the call that it replaces.
        """
        store, bridge = self.tracker.store, dialog.bridge
        if not store.rules.replicated or store.has_lost_peer():
            return False
        if bridge is None or bridge.bridged_call_reference is None or dialog.transfer:
            return False
        partner = self.tracker.get_dialog(bridge.bridged_dialog_key)
        return partner is None or not partner.is_live

    def _is_peer_still_handling_call(self, dialog: Dialog) -> bool:
        """Return True if a cluster peer seems to be handling a call, although this node has become responsible for it.

        This happens at the end of a split brain. Both nodes then have the virtual IP, but the
        call's messages arrive at the peer. The peer stops handling the call once it learns that
        this node has become active. With anycast, it happens if all traffic has gone to the peer since the link failed.
        """
        store = self.tracker.store
        if store.rules.is_anycast_cluster and store.is_isolated():
            return True
        changed_ms = version_timestamp_ms(dialog.version)
        activated_ms = dialog.sharing_tag_epoch() >> NODE_ID_BITS_IN_TAG_EPOCH
        is_recent = 0 < activated_ms < changed_ms and abs(store.wall_ms - changed_ms) < _PEER_TRANSFER_IDLE_TIMEOUT_MS
        return is_recent and store.may_lack_peer_changes()

    def _clean_up_ended_call(self, dialog: Dialog) -> None:
        """Send an ended call's pending BYEs, release its media and notify its bridged call."""
        if dialog.has_flag(BYE_PENDING_FLAGS):
            self.send_pending_byes(dialog)
        if dialog.has_flag(FLAG_USES_MEDIA_RELAY) and MediaAnchor in self.worker.features:
            self.worker.features[MediaAnchor].release_relay_sessions(dialog)
        if dialog.bridge_state or dialog.get_optional_field(DEPENDENT_LEGS_FIELD):
            for observer in self.observers:
                observer.on_call_ended(dialog, EndReason(dialog.end_reason))

    # -- pings --------------------------------------------------------------------------------

    def _send_due_pings(self, dialog: Dialog, allowed: list[tuple[bool, str]] | None = None) -> None:
        """Send the keepalive requests that are due, once their CSeq numbers and the next deadline are stored.

        `allowed` limits them to these pairs of `Party.is_caller` and method.
        """
        pings: list[tuple[Party, str, int]] = []
        if dialog.update(self._allocate_pings, allowed, pings):
            if allowed is None:
                self._repeater.on_round_stored(dialog, pings)
            for party, method, cseq in pings:
                if method == "OPTIONS":
                    self._send_ping(party, cseq, EndReason.PING_TIMEOUT)
                else:
                    self._refresh_session(party, method)

    def _allocate_pings(
        self, dialog: Dialog, allowed: list[tuple[bool, str]] | None, pings: list[tuple[Party, str, int]]
    ) -> bool:
        now, intervals = self.worker.wall, self.timer_settings
        pings.clear()
        if dialog.owner_node != dialog.store.rules.node_id:
            confirm_dialog_without_ack(dialog)
        for callee in dialog.callees:
            for party in (callee.other, callee):
                method = due_keepalive_method(party, now, intervals)
                if not method or (allowed is not None and (party.is_caller, method) not in allowed):
                    continue
                if method != "OPTIONS":
                    pings.append((party, method, 0))
                    restart_session_timer(party, now, _REFRESH_RECHECK_S)
                elif cseq := allocate_cseq(party):
                    pings.append((party, method, cseq))
        dialog.next_check_at = next_dialog_timer_deadline(dialog, now, intervals)
        return allowed is None or bool(pings)

    def _refresh_sessions_during_transfer(self, dialog: Dialog) -> None:
        """Send the session refreshes (RFC 4028) that fall due while a transfer target rings, which may take minutes."""
        state = dialog.transfer
        if state is None:
            return
        transferor = dialog.party(state.transferor_endpoint(dialog.key))
        methods = ("UPDATE", "INVITE") if state.step == STEP_CALLING_TARGET else ("UPDATE",)
        allowed = [(transferor.other.is_caller, "OPTIONS")] * transferor.other.is_billing_gateway()  # for rule R32
        for party in (transferor.other,) if state.has_transferor_left else (transferor, transferor.other):
            timer = session_timer_of(party)
            if timer is not None and timer.refresh_or_bye_due_at <= self.worker.wall and not state.is_call_ending:
                allowed += [(party.is_caller, method) for method in methods]
        self._send_due_pings(dialog, allowed)

    def _send_ping(self, party: Party, cseq: int, reason: EndReason) -> None:
        self.worker.counters.add(DIALOG_PINGS, 1)
        self._send_uncounted_ping(party, cseq, reason)

    def _send_uncounted_ping(self, party: Party, cseq: int, reason: EndReason = EndReason.PING_TIMEOUT) -> None:
        ping = _Ping(self, party, reason, cseq)
        request = DialogRequest(party, "OPTIONS", cseq, ping.on_status)
        request.on_undeliverable, request.on_no_response = ping.on_undeliverable, ping.on_no_response
        request.on_accepted = ping.on_accepted
        self.send(request)

    def _confirm_failed_ping(self, party: Party | None, reason: EndReason) -> bool:
        """Send an empty INFO (RFC 2976 §2.2) to a party whose failed ping may only mean that it lacks OPTIONS.

        Return False if the failed ping needs no confirmation.
        """
        if party is None or not party.dialog.is_live or not may_lack_ping_support(party):
            return False
        is_hanging_up = self.worker.features[CallTracker].byes.has_pending_bye(party.dialog)
        if party.is_in_call and not is_hanging_up and (cseq := party.update(allocate_cseq)):
            ping = _Ping(self, party, reason)
            request = DialogRequest(party, "INFO", cseq, ping.on_confirmation_status)
            request.on_undeliverable, request.on_no_response = ping.on_undeliverable, ping.on_no_response
            self.send(request)
        return True

    def _on_repeated_ping_status(self, party: Party, status: int) -> None:
        self._on_party_status(party, EndReason.PING_TIMEOUT, party.dialog.sharing_tag_epoch(), status)

    def _refresh_session(self, party: Party, method: str) -> None:
        """Send a session refresh, or a ping by re-INVITE."""
        dialog, has_timer = party.dialog, session_timer_of(party) is not None
        reason = EndReason.REINVITE_PING_TIMEOUT if method == "INVITE" else EndReason.PING_TIMEOUT
        # In bridged calls the last SDP is known only for legs with a session timer (`store_sent_sdp`).
        may_reinvite = method == "INVITE" and (has_timer or not dialog.bridge_state)
        leg = self.worker.features[Legs].leg(party.reference)
        is_changing = may_reinvite and (is_reinviting(dialog) or is_being_transferred(self.tracker, dialog))
        if is_changing or leg.state is not LegState.IDLE:  # that request, perhaps by another worker, refreshes too
            return
        if has_timer or (may_reinvite and party.other.sdp):
            ping = _Ping(self, party, reason)
            change = Change(None, ping.on_result, on_overdue=ping.on_overdue)
            change.prefers_update, change.waits_out_glare = not (may_reinvite and party.other.sdp), False
            self.worker.counters.add(DIALOG_PINGS, 1)
            leg.modify(change)
        elif cseq := party.update(allocate_cseq):
            self._send_ping(party, cseq, reason)

    def on_ping_status(self, reference: CallPartyReference, reason: EndReason, sent_epoch: int, status: int) -> None:
        """Handle the final status of a ping or a session refresh. See `_on_ping_result` for `sent_epoch`."""
        self._on_party_status(self.load_owned_party(reference), reason, sent_epoch, status)

    def _on_party_status(self, party: Party | None, reason: EndReason, sent_epoch: int, status: int) -> None:
        if party is None:  # an ended call is not excluded, because the response is evidence for its CDR
            return
        if status >= 300 and not party.is_gateway() and self._has_missed_phone(party, status):
            self.on_ping_undeliverable(party.reference, reason, sent_epoch)
        elif status == STATUS_NO_SUCH_DIALOG:
            # A party that has just hung up responds 481. Its BYE may be late, and should still determine the end.
            end_call = OneShotCallback(partial(self._on_ping_result, party.reference, reason, sent_epoch, status))
            self.worker.transaction_layer.timers.start(self.worker.now, _PING_481_DELAY_S, end_call, 0)
        elif status == STATUS_TIMEOUT:
            self._on_ping_result(party.reference, reason, sent_epoch, status)
        elif status and status not in _NO_EVIDENCE_STATUSES:
            if party.dialog.get_optional_field(UNREACHABLE_FIELD):
                party.update_or_retry(put_unreachable_since, 0)
            if counts_as_activity(party):
                self._repeater.store_last_seen(party.dialog)

    def _has_missed_phone(self, phone: Party, status: int) -> bool:
        """Return True if the status of a ping may only mean that the phone has yet to reconnect."""
        if phone.route_set:
            return status in _FLOW_FAILED_STATUSES
        # The ping may have gone to another device of the same user, or into a connection that was already dead.
        is_closed = status in DIALOG_GONE_STATUSES and find_closed_flow(self.worker, phone.nat_address) is not None
        return is_closed and find_moved_party(self.worker, phone) is None

    def on_ping_undeliverable(self, reference: CallPartyReference, reason: EndReason, sent_epoch: int) -> None:
        """End a call whose party has been unreachable for `[dialog] reconnect_grace`."""
        party = self.load_owned_party(reference)
        if party is not None and party.dialog.is_live:
            note_missed_ping(party, self.worker.wall)
            if is_grace_period_over(party):
                self._on_ping_result(reference, reason, sent_epoch, STATUS_TIMEOUT)

    def _on_ping_unanswered(
        self, reference: CallPartyReference, reason: EndReason, sent_epoch: int, sent_at_ms: int, has_timed_out: bool
    ) -> None:
        """Handle a ping whose response is overdue, and later its timeout (rule R35)."""
        party = self.load_owned_party(reference)
        if party is None or not party.dialog.is_live or party.dialog.sharing_tag_epoch() != sent_epoch:
            return
        if not has_timed_out:
            note_missed_ping(party, sent_at_ms // 1_000)
            if has_missed_pings_across_failovers(self.worker, party):
                self._on_ping_result(reference, reason, sent_epoch, STATUS_TIMEOUT, sent_at_ms)
        elif not party.is_in_call or is_heard_from_since(self.worker, party, sent_at_ms):
            return
        elif is_grace_period_over(party):
            self._on_ping_result(reference, reason, sent_epoch, STATUS_TIMEOUT)
        elif not self._is_pinged_continuously(party) and (cseq := party.update(allocate_cseq)):
            self._send_ping(party, cseq, reason)

    def _is_pinged_continuously(self, party: Party) -> bool:
        """Return True if each ping to a party is followed by another before it times out."""
        flag = FLAG_OPTIONS_PING_CALLER if party.is_caller else FLAG_OPTIONS_PING_CALLEE
        is_frequent = self.timer_settings.options_ping_interval_s <= self.worker.transaction_layer.transaction_timeout_s
        return is_frequent and party.dialog.has_flag(flag) and not party.dialog.transfer_state

    def _schedule_refresh(self, party: Party, delay_s: int) -> None:
        """Store when the next refresh is due; 0 means after half the session interval."""

        def schedule_retry(party: Party) -> bool:
            is_recorded = restart_session_timer(party, self.worker.wall, delay_s)
            party.dialog.next_check_at = next_dialog_timer_deadline(party.dialog, self.worker.wall, self.timer_settings)
            return is_recorded and party.dialog.is_live

        party.update_or_retry(schedule_retry)

    def _on_ping_result(
        self, party: CallPartyReference, reason: EndReason, sent_epoch: int, status: int, sent_at_ms: int = 0
    ) -> None:
        """Handle the result of an in-dialog keepalive ping: end the call on 408 or 481.

        `sent_epoch` detects a failover since the ping was sent. It is the value that the epoch of
        the call's sharing tag had then; the epoch changes whenever another node becomes active for
        the call. After a failover the result is ignored, because that node may have received the
        response. `sent_at_ms` is 0 for a ping that was sent one transaction timeout ago.
        """
        key, to_caller = party.dialog_key, party.is_caller
        dialog = self.load_owned_dialog(key) if status in DIALOG_GONE_STATUSES else None
        if (
            dialog is None
            or not dialog.is_live
            or not dialog.party(party).is_in_call
            or self.worker.features[CallTracker].byes.has_pending_bye(dialog)
        ):
            return
        store = self.tracker.store
        if dialog.sharing_tag_epoch() != sent_epoch:
            return
        if status != STATUS_NO_SUCH_DIALOG:
            timeout_ms = int(self.worker.transaction_layer.transaction_timeout_s * 1_000)
            if not store.may_trust_silence(dialog.sharing_tag, sent_at_ms or store.wall_ms - timeout_ms):
                return  # the peer may have received the response
        elif store.may_lack_peer_changes() and not self._on_481_while_peer_unreachable(dialog, to_caller):
            return  # the peer may know why the dialog is gone
        if not [observer for observer in self.observers if observer.on_party_lost(dialog.party(party))]:
            self.end_call(dialog, reason)

    def _on_481_while_peer_unreachable(self, dialog: Dialog, to_caller: bool) -> bool:
        """Handle a 481 to an in-dialog keepalive ping while a cluster peer is unreachable.

        Return True if the call may be ended because of the 481.

        In a split brain, the peer may have seen the BYE and recorded the true end time. The call is
        therefore not ended here, and only stops counting against limits.

        If the policy transfers calls, the peer may have replaced one party by a transfer. That
        party responds 481 although the call continues. The call is then ended only once both
        parties have responded 481, unless this node has been the only one to serve since it lost the peer.
        """
        store = self.tracker.store
        if store.is_split_brain():
            dialog.release_profiles()
            return False
        if not self.worker.features[CallTracker].forks.stores_sdp or dialog.bridge_state:
            return True
        if store.may_trust_silence(dialog.sharing_tag, DialogReplicationTimestamps(store.table).failover_deadline_ms()):
            return True
        self.recent_481_responses.add((dialog.key, b"%d" % to_caller), self.worker.now)
        return self.recent_481_responses.contains((dialog.key, b"%d" % (not to_caller)), self.worker.now)

    def probe_dialog(self, key: bytes, to_caller: bool = False) -> None:
        """Check with OPTIONS whether a call is still up, in case all nodes missed its BYE.

        The callee is probed first. After a 481 the caller is probed too, because some gateways send
        481 for a live call. After an outage, both are probed at once.
        """
        dialog = self.load_owned_dialog(key)
        callee = None if dialog is None else next((leg for leg in dialog.callees if leg.is_confirmed), None)
        if callee is None:
            return
        if not to_caller and Outage(self.tracker.store.table).is_unverified(callee.dialog):
            epoch, reason = callee.dialog.sharing_tag_epoch(), EndReason.PING_TIMEOUT
            end_call = partial(self._on_ping_result, reason=reason, sent_epoch=epoch, status=STATUS_NO_SUCH_DIALOG)
            OutageProbe(self, self._has_missed_phone, end_call).start(callee)
            return
        party = callee.other if (to_caller and callee.other.is_in_call) or not callee.is_in_call else callee
        report = partial(self._on_probe_result, party.reference, party.dialog.sharing_tag_epoch())
        self.send_probe(party, "OPTIONS", report)

    def _on_probe_result(self, party: CallPartyReference, sent_epoch: int, status: int) -> None:
        if status != STATUS_NO_SUCH_DIALOG:
            return
        key = party.dialog_key
        dialog = self.load_owned_dialog(key)
        if party.is_caller or (dialog is not None and not dialog.caller.is_in_call):
            self._on_ping_result(party, EndReason.PING_TIMEOUT, sent_epoch, status)
        else:
            self.recent_481_responses.add((key, b"0"), self.worker.now)
            self.probe_dialog(key, to_caller=True)


class _Ping:
    """The callbacks of one ping or session refresh. `cseq` is 0 unless it is an OPTIONS."""

    def __init__(self, sender: InDialogSender, party: Party, reason: EndReason, cseq: int = 0) -> None:
        self.sender, self.party, self.reason, self.cseq = sender, party, reason, cseq
        self.sent_epoch, self.sent_at_ms = party.dialog.sharing_tag_epoch(), sender.worker.wall_ms
        self.is_overdue = False

    def on_accepted(self, client: Transaction) -> None:
        self.sender._repeater.on_ping_accepted(self.party, self.cseq, client)

    def on_status(self, status: int) -> None:
        dialog = self.sender.load_owned_dialog(self.party.dialog.key)
        party = None if dialog is None else dialog.find_party(self.party.callee_tag, self.party.is_caller)
        if self.cseq and party is not None:
            if status in DIALOG_GONE_STATUSES and self.sender._confirm_failed_ping(party, self.reason):
                return
            if 200 <= status < 300 and party.dialog.is_live and may_lack_ping_support(party):
                self.sender._repeater.store_ping_support(party)
        self.sender._on_party_status(party, self.reason, self.sent_epoch, status)

    def on_confirmation_status(self, status: int) -> None:
        self.on_status(STATUS_NO_SUCH_DIALOG if status in _TARGET_GONE_STATUSES else status)

    def on_undeliverable(self) -> None:
        self.sender.on_ping_undeliverable(self.party.reference, self.reason, self.sent_epoch)

    def on_no_response(self, has_timed_out: bool) -> None:
        self.sender._on_ping_unanswered(
            self.party.reference, self.reason, self.sent_epoch, self.sent_at_ms, has_timed_out
        )
        if self.cseq and not has_timed_out:
            self.sender._confirm_failed_ping(self.sender.load_owned_party(self.party.reference), self.reason)

    def on_overdue(self) -> None:
        self.is_overdue = True
        self.on_no_response(False)

    def on_result(self, result: Result) -> None:
        if result.outcome is not Outcome.ACCEPTED and (party := self.sender.load_owned_party(self.party.reference)):
            self.sender._schedule_refresh(party, ceil(result.retry_after_s))
        if result.outcome is Outcome.UNDELIVERABLE:
            self.on_undeliverable()
        elif result.outcome is Outcome.TIMED_OUT and self.is_overdue:
            self.on_no_response(True)
        else:
            self.on_status(result.status)
