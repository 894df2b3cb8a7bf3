"""The timers of tracked calls: the maximum duration, keepalive pings and session refreshes.

Each step is written to the dialog record before it is taken: the requested end, the end itself, the
pending BYEs and their CSeq numbers. After a crash another worker continues from the record, and the
receiver sees any duplicate as a retransmission.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from proxy.cluster.sharing_tags import NODE_ID_BITS_IN_TAG_EPOCH
from proxy.core.branch import STATUS_FLOW_FAILED
from proxy.core.client_request import STATUS_TIMEOUT, noop_status_callback
from proxy.core.context import WorkerContext
from proxy.core.next_hop.leg_route import find_closed_flow
from proxy.dialog import layout
from proxy.dialog.bridge import (
    STEP_CALLING_TARGET,
    CallPartyReference,
    has_caller_left_call,
    is_leg_answered_locally,
    is_party_still_in_call,
    read_bridge_state,
    read_transfer_state,
)
from proxy.dialog.cseq_shift import allocate_cseq
from proxy.dialog.deadlines import (
    DialogKeepalivePing,
    confirm_dialog_without_ack,
    is_parked_call_check_due,
    list_due_keepalive_requests,
    next_dialog_timer_deadline,
    reason_to_end_call_now,
)
from proxy.dialog.decoded import DialogRecord, Leg, decode_numbers
from proxy.dialog.dialog import Dialog
from proxy.dialog.fields import list_profile_keys, read_optional_field_value
from proxy.dialog.header import read_end_reason, read_flags
from proxy.dialog.last_seen import is_witness, store_last_seen
from proxy.dialog.local_requests import (
    HeadersAndBody,
)
from proxy.dialog.outage import Outage
from proxy.dialog.record import read_dialog_id
from proxy.dialog.replication_wait import RecentlySeenMessages
from proxy.dialog.session_timers import active_session_timers, restart_session_timer
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.store import dialog_record_version
from proxy.dialog.tracker import DialogTracker
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.uac.byes import STATUS_NO_SUCH_DIALOG, ByeSender
from proxy.features.uac.dialog_client import DialogRequest, OneShotCallback
from proxy.features.uac.fast_pings import send_routine_pings
from proxy.features.uac.late_answers import LateAnswers
from proxy.limits.counters import DIALOG_PINGS
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC
from proxy.versions.hlc import version_timestamp_ms

DIALOG_GONE_STATUSES = frozenset({408, 481})
_PING_481_DELAY_S = 0.75  # enough for one retransmission of a BYE
STATUS_REQUEST_PENDING = 491
GLARE_STATUSES = frozenset({STATUS_REQUEST_PENDING, 500})  # glare, RFC 3261 §14.2
GLARE_RETRY_S = 5
_FLOW_FAILED_STATUSES = (STATUS_FLOW_FAILED, 480)  # from the proxy that held the connection to a phone
# a node that runs a transfer changes its record every two or three seconds
_PEER_TRANSFER_IDLE_TIMEOUT_MS = 5_000
_END_REASON_BY_PING_METHOD = {
    "OPTIONS": EndReason.PING_TIMEOUT,
    "UPDATE": EndReason.PING_TIMEOUT,
    "INVITE": EndReason.REINVITE_PING_TIMEOUT,
}
TIMEOUT_END_REASONS = (EndReason.SETUP_TIMEOUT, EndReason.PING_TIMEOUT)


class InDialogSender(ByeSender):
    """Carries out the actions that are due in the dialogs that one worker owns."""

    def __init__(self, worker: WorkerContext, tracker: DialogTracker) -> None:
        super().__init__(worker, tracker)
        self.late_answers = LateAnswers(ByeSender(worker, tracker))  # `self` would make a reference cycle
        # 481 responses, by dialog key and `to_caller`
        self.recent_481_responses = RecentlySeenMessages()

    def send_due_requests_for_dialog(self, dialog_key: bytes, is_triggered_by_message: bool = False) -> None:
        """Carry out the actions that are due according to the record of the dialog `dialog_key`.

        An action may be a BYE, a keepalive ping, the release of the media relay, or the next step
        of a transfer. Other processes request this when the dialog's timer expires.

        `is_triggered_by_message` means that a SIP message of the call just arrived. A transfer then
        continues on this node even if a cluster peer still seems to be handling it.
        """
        dialog = self.load_owned_dialog(dialog_key)
        if dialog is None or send_routine_pings(self.worker, dialog, self):
            return
        if not dialog.is_live:
            self._clean_up_ended_call(dialog)
            return
        record = dialog.record()
        if record.owner_node != self.tracker.store.rules.node_id:
            if record.transfer_state and not is_triggered_by_message and self._is_peer_still_handling_call(dialog):
                return
            confirm_dialog_without_ack(record)
        if record.flags & layout.FLAG_GATEWAY_BYE_PENDING and not record.flags & layout.FLAG_END_REQUESTED:
            self.send_pending_byes(record)  # for one leg of a forked call
        reason = reason_to_end_call_now(record, self.worker.wall, self.timer_settings)
        is_unresponsive = reason in TIMEOUT_END_REASONS and not record.flags & layout.FLAG_END_REQUESTED
        if is_unresponsive and self.tracker.store.peer_replication_state() != PEERS_IN_SYNC:
            return  # the peer may have received the ACK or the session refresh
        if is_unresponsive and self.worker.features[CallTracker].has_pending_bye(dialog):
            return
        if reason or (record.bridge_state and self._has_bridged_call_ended(dialog)):
            self.end_call(dialog, reason or EndReason.PING_TIMEOUT)
        elif record.transfer_state or is_parked_call_check_due(record, self.worker.wall):
            self._refresh_sessions_during_transfer(
                dialog, list_due_keepalive_requests(record, self.worker.wall, self.timer_settings)
            )
            self.bridged_calls.continue_transfer_or_parking(dialog)
        elif record.next_check_at <= self.worker.wall:
            self._send_due_pings(dialog, list_due_keepalive_requests(record, self.worker.wall, self.timer_settings))
        elif not record.bridge_state and self.tracker.store.is_split_brain():
            self.probe_dialog(dialog_key)  # requested by `SplitBrainCallProber`

    def _has_bridged_call_ended(self, dialog: Dialog) -> bool:
        """Return True if `dialog` is still live although the call that it is bridged with has ended.

        That happens if a node saw the BYE before it learned of the transfer.
        """
        store, bridge = self.tracker.store, read_bridge_state(dialog.encoded_record)
        if not store.rules.replicated or store.peer_replication_state() != PEERS_IN_SYNC:
            return False
        if bridge is None or bridge.bridged_call_reference is None or read_transfer_state(dialog.encoded_record):
            return False
        partner = self.tracker.get_dialog(bridge.bridged_dialog_key)
        return partner is None or not partner.is_live

    def _is_peer_still_handling_call(self, dialog: Dialog) -> bool:
        """Return True if a cluster peer has recently changed a call's dialog record, although this
        node has already become the active node for that call.

        This happens at the end of a split brain. Both nodes then have the virtual IP, but the
        call's messages arrive at the peer. The peer stops handling the call once it learns that
        this node has become active.
        """
        store, payload = self.tracker.store, dialog.encoded_record
        changed_ms = version_timestamp_ms(dialog_record_version(payload))
        activated_ms = store.sharing_tag_epoch(payload) >> NODE_ID_BITS_IN_TAG_EPOCH
        is_recent = 0 < activated_ms < changed_ms and abs(store.wall_ms - changed_ms) < _PEER_TRANSFER_IDLE_TIMEOUT_MS
        return is_recent and store.peer_replication_state() != PEERS_IN_SYNC

    def _clean_up_ended_call(self, dialog: Dialog) -> None:
        """Send an ended call's pending BYEs, release its media and notify its bridged call."""
        payload = dialog.encoded_record
        flags = read_flags(payload)
        if flags & layout.BYE_PENDING_FLAGS:
            self.send_pending_byes(dialog.record())
        if flags & layout.FLAG_USES_MEDIA_RELAY and MediaAnchor in self.worker.features:
            self.worker.features[MediaAnchor].release_relay_sessions(dialog)
        if read_optional_field_value(payload, b"joined"):
            self.bridged_calls.on_call_ended(dialog, EndReason(read_end_reason(payload)))

    # -- pings --------------------------------------------------------------------------------

    def _send_due_pings(self, dialog: Dialog, pings: list[DialogKeepalivePing]) -> None:
        """Send the in-dialog keepalive requests in `pings`, and schedule the next ones.

        Their CSeq numbers are written to the dialog record first. A ping other than OPTIONS also
        restarts the session timer.
        """
        allocated: list[tuple[DialogKeepalivePing, bytes, int]] = []

        def allocate(record: DialogRecord) -> bool:
            allocated.clear()
            if record.owner_node != self.tracker.store.rules.node_id:
                confirm_dialog_without_ack(record)
            for ping in pings:
                for leg in record.callees:
                    if leg.state == DialogState.CONFIRMED and (cseq := allocate_cseq(leg, ping.to_caller)):
                        allocated.append((ping, leg.tag, cseq))
                if ping.method != "OPTIONS":
                    restart_session_timer(record, ping.to_caller, self.worker.wall)
            record.next_check_at = next_dialog_timer_deadline(record, self.worker.wall, self.timer_settings)
            return True

        if not dialog.modify_record(allocate):
            return
        record = dialog.record()
        tag_epoch = self.tracker.store.sharing_tag_epoch(dialog.encoded_record)
        for ping, tag, cseq in allocated:
            leg = record.find_callee(tag)
            if leg is not None:
                self._send_ping(record, leg, ping, cseq, tag_epoch)

    def _refresh_sessions_during_transfer(self, dialog: Dialog, pings: list[DialogKeepalivePing]) -> None:
        """Send the session refreshes (RFC 4028) that fall due while a call is being transferred.

        They are needed because the transfer target may ring for minutes. A refresh by UPDATE can go
        to either party. A refresh by re-INVITE could collide with the transfer's own re-INVITEs or
        undo them. This method therefore never re-INVITEs the transferee, and leaves that to the
        transfer. It re-INVITEs the transferor only while no other re-INVITE is pending.
        """
        transfer_state = read_transfer_state(dialog.encoded_record)
        if transfer_state is None or not pings:
            return
        dialog_pings = [DialogKeepalivePing(not transfer_state.transferor_is_caller, "UPDATE")]
        transferor_is_caller = bool(transfer_state.transferor_is_caller)
        record = dialog.record()
        if record.is_billing_gateway(record.find_callee(transfer_state.callee_tag) or Leg(), not transferor_is_caller):
            dialog_pings.append(DialogKeepalivePing(not transferor_is_caller, "OPTIONS"))  # the evidence for rule R32
        timer = active_session_timers(record).get(transferor_is_caller)
        if (
            timer is not None
            and transfer_state.has_transferor_and_transferee
            and timer.refresh_or_bye_due_at <= self.worker.wall
        ):
            dialog_pings.append(DialogKeepalivePing(transferor_is_caller, "UPDATE"))
            if (
                transfer_state.step == STEP_CALLING_TARGET
                and not self.bridged_calls.get_or_create_transfer(dialog.key).is_hold_reinvite_pending
            ):
                dialog_pings.append(DialogKeepalivePing(transferor_is_caller, "INVITE"))
        if due := [ping for ping in pings if ping in dialog_pings]:
            self._send_due_pings(dialog, due)

    def _send_ping(self, record: DialogRecord, leg: Leg, ping: DialogKeepalivePing, cseq: int, sent_epoch: int) -> None:
        method, timer = ping.method, active_session_timers(record).get(ping.to_caller)
        headers = sdp = b""
        if method != "OPTIONS" and timer is not None:
            headers = b"Supported: timer\r\n" + timer.session_expires_line(b"uac", b"uas")
        # In bridged calls the last SDP is known only for legs with a session timer
        # (`store_sent_sdp`).
        if method == "INVITE" and (timer is not None or not record.bridge_state):
            # a refresh would undo the transfer
            if record.bridge_state and self.bridged_calls.is_being_transferred(record.key):
                self._on_refresh_result(record.key, ping.to_caller, noop_status_callback, STATUS_REQUEST_PENDING)
                return
            sdp = leg.sdp if ping.to_caller else record.caller.sdp
        # a re-INVITE without SDP would solicit an unwanted offer
        if method == "INVITE" and not sdp:
            method = "UPDATE" if headers else "OPTIONS"
        content = HeadersAndBody(headers, sdp)
        self.worker.counters.add(DIALOG_PINGS, 1)
        party = CallPartyReference(record.key, b"", leg.tag, ping.to_caller)
        reason = _END_REASON_BY_PING_METHOD[ping.method]
        report = partial(self.on_ping_status, party, reason, sent_epoch)
        if timer is not None and headers:
            report = partial(self._on_refresh_result, record.key, ping.to_caller, report)
        result = None
        if method != "OPTIONS" and (ping.to_caller or not is_leg_answered_locally(record, leg)):
            result = self.bridged_calls.make_session_refresh_callback(party)
        on_undeliverable = partial(self.on_ping_undeliverable, party, reason, sent_epoch)
        self.send(
            DialogRequest(record, leg, ping.to_caller, method, cseq, report, content, None, result, on_undeliverable)
        )

    def on_ping_status(self, party: CallPartyReference, reason: EndReason, sent_epoch: int, status: int) -> None:
        """Handle the final status of a ping or a session refresh. See `_on_ping_result` for `sent_epoch`."""
        dialog = self.load_owned_dialog(party.dialog_key)
        if dialog is None:  # in an ended call, the response still counts as a sign of life
            return
        record, to_caller = dialog.record(), party.is_caller
        leg = record.find_callee(party.callee_tag) or Leg()
        end_call = partial(self._on_ping_result, party.dialog_key, to_caller, reason, sent_epoch, status)
        if not record.is_gateway(leg, to_caller) and self._has_missed_phone(
            record.caller if to_caller else leg, status
        ):
            self.on_ping_undeliverable(party, reason, sent_epoch)
        elif status == STATUS_NO_SUCH_DIALOG:
            # A party that has just hung up responds 481. Its BYE may be late, and should still determine the end.
            self.worker.transaction_layer.timers.start(self.worker.now, _PING_481_DELAY_S, OneShotCallback(end_call), 0)
        elif status == STATUS_TIMEOUT:
            end_call()
        elif status:
            _store_unreachable_since(dialog, to_caller, 0)
            if is_witness(record, leg, to_caller, Outage(dialog.store.table)):
                store_last_seen(dialog)

    def _has_missed_phone(self, phone: Leg, status: int) -> bool:
        """Return True if the status of a ping may only mean that the phone has yet to reconnect."""
        if phone.route_set:
            return status in _FLOW_FAILED_STATUSES
        # The ping may have gone to another device of the same user, or into a connection that was already dead.
        return status in DIALOG_GONE_STATUSES and find_closed_flow(self.worker, phone.nat_address) is not None

    def on_ping_undeliverable(self, party: CallPartyReference, reason: EndReason, sent_epoch: int) -> None:
        """End a call whose party has been unreachable for `[dialog] reconnect_grace`."""
        dialog, now = self.load_owned_dialog(party.dialog_key), self.worker.wall
        if dialog is None or not dialog.is_live:
            return
        since = decode_numbers(dialog.get_optional_field(b"unreachable"), 2)[party.is_caller] or now
        if now - since + 1 < self.timer_settings.reconnect_grace_s:  # the first ping may have been a second late
            _store_unreachable_since(dialog, party.is_caller, since)
        else:
            self._on_ping_result(party.dialog_key, party.is_caller, reason, sent_epoch, STATUS_TIMEOUT)

    def _on_refresh_result(self, key: bytes, to_caller: bool, on_status: Callable[[int], None], status: int) -> None:
        """Handle the final status of a session refresh (RFC 4028), and pass it to `on_status`.

        A 491 or 500 means that the refresh collided with another request (glare), so a retry is
        scheduled.
        """
        dialog = self.load_owned_dialog(key) if status in GLARE_STATUSES else None

        def schedule_retry(record: DialogRecord) -> bool:
            is_recorded = restart_session_timer(record, to_caller, self.worker.wall, GLARE_RETRY_S)
            record.next_check_at = next_dialog_timer_deadline(record, self.worker.wall, self.timer_settings)
            return is_recorded

        if dialog is not None and dialog.is_live:
            dialog.modify_record(schedule_retry)
        on_status(status)

    def _on_ping_result(self, key: bytes, to_caller: bool, reason: EndReason, sent_epoch: int, status: int) -> None:
        """Handle the result of an in-dialog keepalive ping: end the call on 408 or 481.

        If the pinged party is a transferor, the call continues without that party.

        `sent_epoch` detects a failover since the ping was sent. It is the value that the epoch of
        the call's sharing tag had then; the epoch changes whenever another node becomes active for
        the call. After a failover the result is ignored, because that node may have received the
        response.
        """
        dialog = self.load_owned_dialog(key) if status in DIALOG_GONE_STATUSES else None
        if (
            dialog is None
            or not dialog.is_live
            or not is_party_still_in_call(dialog.record(), to_caller)
            or self.worker.features[CallTracker].has_pending_bye(dialog)
        ):
            return
        store = self.tracker.store
        if store.sharing_tag_epoch(dialog.encoded_record) != sent_epoch:
            return
        if store.peer_replication_state() != PEERS_IN_SYNC and (
            status != STATUS_NO_SUCH_DIALOG or not self._on_481_while_peer_unreachable(dialog, to_caller)
        ):
            return  # the peer may have received the response, or may know why the dialog is gone
        transfer_state = read_transfer_state(dialog.encoded_record)
        if (
            transfer_state is not None
            and bool(transfer_state.transferor_is_caller) == to_caller
            and not transfer_state.cancels_on_transferor_hangup
        ):
            self.bridged_calls.get_or_create_transfer(key).on_transferor_hung_up()
        else:
            self.end_call(dialog, reason)

    def _on_481_while_peer_unreachable(self, dialog: Dialog, to_caller: bool) -> bool:
        """Handle a 481 to an in-dialog keepalive ping while a cluster peer is unreachable.

        Return True if the call may be ended because of the 481.

        In a split brain, the peer may have seen the BYE and recorded the true end time. The call is
        therefore not ended here, and only stops counting against limits.

        If the policy transfers calls, the peer may have replaced one party by a transfer. That
        party responds 481 although the call continues. The call is then ended only once both
        parties have responded 481.
        """
        store, payload = self.tracker.store, dialog.encoded_record
        if store.is_split_brain():
            for profile in list_profile_keys(payload):
                store.profiles.remove_dialog(profile, read_dialog_id(payload), store.wall)
            return False
        if not self.worker.features[CallTracker].stores_sdp or dialog.record().bridge_state:
            return True
        self.recent_481_responses.add((dialog.key, b"%d" % to_caller), self.worker.now)
        return self.recent_481_responses.contains((dialog.key, b"%d" % (not to_caller)), self.worker.now)

    def probe_dialog(self, key: bytes, to_caller: bool = False) -> None:
        """Check with OPTIONS whether a call is still up, in case all nodes missed its BYE.

        The callee is probed first. After a 481 the caller is probed too, because some gateways send
        481 for a live call.
        """
        dialog = self.load_owned_dialog(key)
        if dialog is None or dialog.state not in (DialogState.CONFIRMED_NA, DialogState.CONFIRMED):
            return
        if has_caller_left_call(dialog.record()) is to_caller:
            to_caller = not to_caller
        allocated: list[tuple[bytes, int]] = []

        def allocate(record: DialogRecord) -> bool:
            confirmed_legs = [leg for leg in record.callees if leg.is_confirmed]
            allocated[:] = [(leg.tag, allocate_cseq(leg, to_caller)) for leg in confirmed_legs[:1]]
            return bool(allocated)

        if not dialog.modify_record(allocate):
            return
        record, (tag, cseq) = dialog.record(), allocated[0]
        leg = record.find_callee(tag)
        if leg is not None and cseq:
            tag_epoch = self.tracker.store.sharing_tag_epoch(dialog.encoded_record)
            report = partial(self._on_probe_result, key, to_caller, tag_epoch)
            self.send_in_dialog_request(record, leg, to_caller, "OPTIONS", cseq, report, HeadersAndBody())

    def _on_probe_result(self, key: bytes, to_caller: bool, sent_epoch: int, status: int) -> None:
        dialog = self.load_owned_dialog(key)
        if status != STATUS_NO_SUCH_DIALOG:
            is_up = 200 <= status < 500 and status != STATUS_TIMEOUT
            if is_up and dialog is not None and Outage(dialog.store.table).is_unverified(dialog.record()):
                store_last_seen(dialog)
        elif to_caller or (dialog is not None and has_caller_left_call(dialog.record())):
            self._on_ping_result(key, to_caller, EndReason.PING_TIMEOUT, sent_epoch, status)
        else:
            self.recent_481_responses.add((key, b"0"), self.worker.now)
            self.probe_dialog(key, to_caller=True)


def _store_unreachable_since(dialog: Dialog, is_caller: bool, since: int) -> None:
    """Record when the first undeliverable ping to a party was sent; 0 means that it is reachable."""
    times = decode_numbers(dialog.get_optional_field(b"unreachable"), 2)
    times[is_caller] = since
    dialog.set_optional_field(b"unreachable", b"%d %d" % tuple(times) if any(times) else b"")
